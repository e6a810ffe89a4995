"""The parsers of the link accept any bytes, split anywhere: they handle valid frames, and close the link at an invalid one."""

import asyncio
import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from _docs import page, rows
from framework.http.peers.link_world import End, frame, settle, world_of
from framework.http.peers.peer_world import SECRET, echo
from synod.framework.http.peers import PortSecret, _link
from synod.framework.http.peers._link import (
    BODY_BYTES_MAX,
    END,
    FRAME,
    HEAD_BYTES_MAX,
    HELLO,
    LINK_VERSION,
    PART,
    PING,
    REQUEST,
    START,
    WINDOW_BYTES,
    LinkProtocol,
    decode_request,
    encode_request,
)
from synod.framework.http.peers._link_owner import HELLO_S, LinkServer

HEAD = encode_request({"method": "POST", "path": "/", "headers": []}, b"", [])
GREETING = frame(HELLO, LINK_VERSION, SECRET.encode())

heads = (
    st.sampled_from([b"", b"0", b"-1", b"200", b"200\na", b"421\nsynod-applied\nno", HEAD, HEAD + b"\na"]) | st.binary()
)
frames = st.tuples(st.integers(0, PING + 1), st.integers(0, 3), heads, st.binary(max_size=9))
streams = st.lists(frames.map(lambda fields: frame(*fields)) | st.binary(), max_size=8).map(b"".join)
sizes = st.lists(st.integers(1, 60), min_size=1, max_size=5)


def split(data: bytes, lengths: list[int]) -> list[bytes]:
    starts = list(itertools.takewhile(len(data).__gt__, itertools.accumulate(itertools.cycle(lengths), initial=0)))
    return [data[start:end] for start, end in itertools.pairwise([*starts, len(data)])]


def test_the_manual_has_the_kinds_of_frames():
    kinds = {name.strip("`"): int(kind) for kind, name, *_ in rows(page("internals/protocol"), "frames")}
    assert kinds == {name: getattr(_link, name) for name in kinds}
    assert list(kinds.values()) == list(range(PING + 1))


class Recorder(LinkProtocol):
    def __init__(self, parts: list[bytes]) -> None:
        super().__init__()
        self.seen: list[object] = []
        for part in parts:
            self.data_received(part)

    def frame_received(self, *fields) -> None:
        self.seen.append(fields)

    def violated(self, _failure) -> None:
        self.seen.append("violated")


@given(st.lists(frames, max_size=6), st.binary(), sizes)
def test_frames_arrive_however_their_bytes_are_split(sent, tail, lengths):
    async def main():
        data = b"".join(frame(*fields) for fields in sent)
        assert Recorder(split(data, lengths)).seen == sent
        assert Recorder(split(data + tail, lengths)).seen == Recorder([data + tail]).seen

    asyncio.run(main())


@pytest.mark.parametrize("lengths", [(HEAD_BYTES_MAX + 1, 0), (0, BODY_BYTES_MAX + 1)])
async def test_a_frame_that_is_too_large_is_refused_before_it_is_read(lengths):
    """Its content is not taken for frames."""
    assert Recorder([FRAME.pack(REQUEST, 1, *lengths), frame(PING, 0)]).seen == ["violated"]
    largest = (REQUEST, 1, bytes(HEAD_BYTES_MAX), bytes(BODY_BYTES_MAX))
    assert Recorder([frame(*largest)]).seen == [largest]


texts = st.text("a/é%\ud800\0\n", max_size=2) | st.text("ab/é% ", max_size=4)
octets = st.binary(max_size=4) | st.sampled_from([b"\n", b"a\nb\nc"])
addresses = st.none() | st.tuples(texts.filter(bool), st.none() | st.integers(0, 65535))
scopes = st.fixed_dictionaries(
    {
        **dict.fromkeys(("method", "path", "scheme", "root_path"), texts),
        "raw_path": octets.filter(bool),
        "query_string": octets,
        "client": addresses,
        "server": addresses,
        "headers": st.lists(st.tuples(st.sampled_from([b"a", b"b"]), octets), max_size=3),
    }
)
PLAIN = {"method": "POST", "path": "/", "raw_path": b"/", "headers": [(b"a", b"b")], "client": ("h", 0)}


@given(scopes)
def test_a_request_arrives_unchanged_or_does_not_take_the_link(unusual):
    for scope in [unusual, *(PLAIN | {name: value} for name, value in unusual.items())]:
        if (head := encode_request(scope, b"", [])) is not None:
            decoded = decode_request(head, {})
            assert {name: decoded[name] for name in scope} == scope


@pytest.mark.parametrize(
    "unusual",
    [{"headers": [(b"a", b"b\nsynod-chain\nc")]}, {"path": "/\0"}, {"headers": [(b"a", bytes(HEAD_BYTES_MAX))]}],
    ids=["line feed", "zero", "long"],
)
def test_a_request_that_the_owner_would_misread_does_not_take_the_link(unusual):
    """It could add a header that the owner trusts, or break the link for all other requests."""
    assert encode_request(PLAIN, b"", []) is not None
    assert encode_request(PLAIN | unusual, b"", []) is None


async def owner_after(parts: list[bytes], seconds: float = 0.0) -> tuple[int, bool]:
    """Send bytes to an owner. Return how many requests ran, and whether it has closed the connection."""
    runs = []

    async def app(scope, receive, send):
        runs.append(scope)
        if (await receive())["type"] == "http.request":
            await send({"type": "http.response.start", "status": 200})
            await send({"type": "http.response.body"})

    async with world_of(app) as world:
        end = End(LinkServer(app, PortSecret(SECRET), {}, world.tasks, lambda _: None))
        end.peer, end.is_held = end, True
        end.protocol.connection_made(end)
        for part in parts:
            end.protocol.data_received(part)
        await world.advance(seconds, step_s=1)
        assert world.tasks == set()
        return len(runs), end.is_closing()


@given(streams, sizes)
def test_an_owner_survives_any_bytes(data, lengths):
    """Without the secret, nothing runs."""
    whole = asyncio.run(owner_after([GREETING + data]))
    assert asyncio.run(owner_after(split(GREETING + data, lengths))) == whole
    assert asyncio.run(owner_after([data]))[0] == 0


@pytest.mark.parametrize(
    ("data", "runs"),
    [
        (b"", 0),
        (frame(HELLO, LINK_VERSION, b"a guess"), 0),
        (frame(HELLO, LINK_VERSION + 1, SECRET.encode()), 0),
        (GREETING + frame(REQUEST, 1, HEAD), 1),
        (GREETING + frame(START, 1), 0),
    ],
    ids=["no hello", "secret", "version", "repeated number", "kind"],
)
async def test_an_owner_closes_a_link_that_violates_the_protocol(data, runs):
    assert await owner_after([data + frame(REQUEST, 1, HEAD)]) == (runs, True)


async def test_an_owner_closes_a_connection_that_does_not_finish_its_hello():
    assert await owner_after([GREETING[:-1]], HELLO_S + 1) == (0, True)
    assert await owner_after([GREETING], HELLO_S + 1) == (0, False)


async def sender_after(parts: list[bytes]) -> list[tuple[str, bool]]:
    """Respond to two requests with these bytes, and break the link. Return each outcome, and whether the link was open."""
    async with world_of(echo) as world:
        await world.ask()
        world.up.is_held = True
        callers = [await world.ask() for _ in range(2)]  # the requests 2 and 3
        for part in parts:
            world.up.protocol.data_received(part)
        was_open = not world.up.is_closing()
        world.up.abort()
        await settle()
        return [(caller.outcome, was_open) for caller in callers]


@given(streams, sizes)
def test_a_sender_survives_any_bytes(data, lengths):
    """Every request ends. It is "not applied" only if the owner has said so."""

    async def main():
        outcomes = await sender_after(split(data, lengths))
        assert outcomes == await sender_after([data])
        said = [fields for fields in Recorder([data]).seen if fields != "violated"]
        is_denied = any(kind in (_link.REFUSED, _link.FAREWELL) or b"applied" in head for kind, _, head, _ in said)
        for outcome, _ in outcomes:
            assert outcome != "waiting"
            assert outcome != "not applied" or is_denied

    asyncio.run(main())


@pytest.mark.parametrize(
    ("data", "outcome"),
    [
        (frame(START, 2, b"0"), "perhaps"),
        (frame(START, 2, b"200\nname"), "perhaps"),
        (frame(END, 2), "perhaps"),
        (frame(REQUEST, 2), "perhaps"),
        (frame(START, 2, b"200") + frame(PART, 2, b"", bytes(1024)) * (2 * WINDOW_BYTES // 1024), "cut short"),
    ],
    ids=["status", "header", "no start", "kind", "window"],
)
async def test_a_sender_closes_a_link_that_violates_the_protocol(data, outcome):
    assert await sender_after([data]) == [(outcome, False), ("perhaps", False)]

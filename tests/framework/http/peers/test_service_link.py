"""The link between two instances: what arrives, what memory it takes, and what a caller is told when it fails."""

import asyncio
import contextvars
import itertools
import sys

import pytest

from framework.http.peers.link_world import BUFFER_BYTES, OWNER, START, part, settle, world_of
from framework.http.peers.peer_world import body_of, echo, respond
from synod.formats.services import Table
from synod.framework.http.asgi import LOAD_HEADER, UNAPPLIED, Problem
from synod.framework.http.peers import RESENT, _link_owner
from synod.framework.http.peers._client import CONNECT_S, KEPT_S
from synod.framework.http.peers._link import BODY_BYTES_MAX, PART_COST_BYTES, WINDOW_BYTES
from synod.framework.http.peers._link_owner import FAREWELL_S, UNUSED_S
from synod.framework.http.peers._link_sender import SILENT_S

LOOKS_S = 0.2
"""Time after which a waiting request watches its caller."""

LARGE = bytes(range(251)) * 8000


class App:
    """Responds with the request's body, unless the path names another behavior."""

    def __init__(self) -> None:
        self.runs: list[str] = []
        self.ended: list[str] = []
        self.gate = asyncio.Event()
        self.parts = 0

    async def __call__(self, scope, receive, send) -> None:
        path = scope["path"]
        self.runs.append(path)
        body = await body_of(receive)
        if path == "/gate":
            await self.gate.wait()
        if path == "/stream":
            await send(START)
            for _ in range(len(LARGE) // (len(body) + PART_COST_BYTES)):
                await send(part(body))
                self.parts += 1
            await send({"type": "http.response.body"})
        elif path.startswith("/listen"):
            if path == "/listen/begun":
                await send(START)
                await send(part(b"first"))
            assert await receive() == {"type": "http.disconnect"}
        else:
            await respond(send, 200, LARGE if path == "/large" else body)
        self.ended.append(path)


@pytest.fixture
async def world():
    async with world_of(App()) as made:
        yield made


# -- what arrives -------------------------------------------------------------------------------------


async def test_the_owner_sees_the_request_as_it_was_sent():
    """Only the headers of the connection are missing, and those with which a caller could pose as an instance."""
    scopes = []

    async def app(scope, receive, send):
        scopes.append({**scope, "state": dict(scope["state"])})
        scope["state"]["user"] = "ann"
        await echo(scope, receive, send)

    sent = {
        "method": "PATCH",
        "raw_path": b"/caf%C3%A9/a%2Fb",
        "query_string": b"x=%2F&y",
        "scheme": "https",
        "root_path": "/shop",
        "client": ("::1", 4711),
        "server": ("/run/shop.sock", None),
        "synod.outside": "/shop/x",
    }
    kept = [(b"host", b"shop.example"), (b"x-a", b"1"), (b"x-a", b""), (b"x-b", b"\xff")]
    dropped = [(b"connection", b"X-Hop"), (b"x-hop", b"1"), (b"synod-chain", b"9"), (b"transfer-encoding", b"chunked")]
    async with world_of(app) as world:
        for _ in range(2):
            caller = await world.ask("/café/a/b", b"ok", headers=kept + dropped, **sent)
            assert caller.response == (200, b"ok")
    expected = sent | {"path": "/café/a/b", "headers": [*kept, (b"content-length", b"2")], "state": {"pool": 1}}
    assert [{name: scope[name] for name in expected} for scope in scopes] == [expected] * 2


async def test_a_request_has_a_context_of_its_own():
    user, seen = contextvars.ContextVar("user", default=None), []

    async def app(scope, receive, send):
        seen.append(user.get())
        user.set("ann")
        await echo(scope, receive, send)

    async with world_of(app) as world:
        await world.ask()
        await world.ask()
    assert seen == [None, None]


@pytest.mark.parametrize(("status", "body"), [(200, b"ok"), (204, b""), (421, b"ok")])
async def test_the_caller_gets_the_response_without_the_headers_of_the_connection(status, body):
    headers = [(b"Set-Cookie", b"a"), (b"set-cookie", b"b"), (b"connection", b"close"), (LOAD_HEADER.encode(), b"a=1")]
    async with world_of(lambda _scope, _receive, send: respond(send, status, b"ok", headers)) as world:
        caller = await world.ask()
    length = [(b"content-length", b"2")] if body else []
    assert caller.sent[0]["headers"] == [*length, (b"set-cookie", b"a"), (b"set-cookie", b"b")]
    assert caller.response == (status, body)


async def test_a_misdirected_request_can_go_to_another_instance():
    async with world_of(lambda _scope, _receive, send: respond(send, 421, b"", [UNAPPLIED])) as world:
        caller = await world.ask()
    assert (caller.outcome, caller.sent) == ("not applied", [])


async def test_the_requests_of_one_iteration_take_one_write_in_each_direction(world):
    """Each caller gets its own response, and none waits for an earlier request."""
    slow = await world.ask("/gate", b"slow")
    before = len(world.up.writes), len(world.down.writes)
    callers = [world.start("/", b"%d" % number) for number in range(20)]
    await settle()
    assert [caller.response for caller in callers] == [(200, b"%d" % number) for number in range(20)]
    assert (len(world.up.writes) - 1, len(world.down.writes) - 1) == before
    world.app.gate.set()
    await settle()
    assert (slow.response, world.connections, world.tasks) == ((200, b"slow"), 1, set())


async def test_an_eager_task_factory_may_finish_a_request_at_its_start(world):
    """`asyncio.eager_task_factory` does that since Python 3.12."""

    def eager(loop, coroutine, **_options):
        with pytest.raises(StopIteration):
            coroutine.send(None)
        done = loop.create_future()
        done.set_result(None)
        return done

    await world.ask()
    caller = world.start("/", b"ok")
    asyncio.get_running_loop().set_task_factory(eager)
    await settle()
    asyncio.get_running_loop().set_task_factory(None)
    assert (caller.response, world.tasks) == ((200, b"ok"), set())


# -- slow callers and peers ---------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 1000, BODY_BYTES_MAX, BODY_BYTES_MAX // 2 + 1])
async def test_a_slow_caller_stops_its_own_stream_and_no_other_request(world, size):
    slow = world.start("/stream", LARGE[:size])
    slow.reads.clear()
    await settle(100)
    cost = size + PART_COST_BYTES
    assert 0 < world.app.parts * cost < WINDOW_BYTES + cost
    assert (await world.ask("/", b"ok")).response == (200, b"ok")
    slow.reads.set()
    await settle(300)
    assert slow.response == (200, LARGE[:size] * (len(LARGE) // cost))


async def test_a_large_response_does_not_keep_its_handler_waiting(world):
    """The handler holds the key. The response waits at the owner, and an orderly close waits for the response."""
    slow = world.start("/large")
    slow.reads.clear()
    await settle()
    assert world.app.ended == ["/large"]
    assert sum(map(len, world.down.writes)) < WINDOW_BYTES + 2 * BODY_BYTES_MAX
    world.owners[0].shutdown()
    await world.advance(2 * FAREWELL_S)
    assert world.tasks
    assert world.owners[0].is_busy
    slow.reads.set()
    await settle(300)
    assert (slow.response, world.tasks) == ((200, LARGE), set())


async def test_large_parts_of_a_stream_keep_their_order():
    async def app(_scope, _receive, send):
        await send(START)
        for body in (LARGE, b"", bytearray(b"small"), LARGE):
            await send(part(body))
        await send({"type": "http.response.body", "body": b"end"})

    async with world_of(app) as world:
        caller = await world.ask()
        await settle(500)
        assert caller.response == (200, LARGE + b"small" + LARGE + b"end")


async def test_a_response_that_nobody_takes_is_dropped(world):
    """The sender's machine may have vanished."""
    slow = world.start("/large")
    slow.reads.clear()
    await settle()
    await world.advance(UNUSED_S + 10, step_s=10)
    assert world.tasks == set()
    slow.reads.set()
    await settle()
    assert slow.outcome == "cut short"


async def test_requests_do_not_pile_up_for_an_owner_that_does_not_read(world):
    """Those that find the buffer full are certainly not applied, and the link works again when the owner reads."""
    await world.ask()
    world.up.is_held = True
    callers = [await world.ask("/", bytes(BUFFER_BYTES // 2)) for _ in range(8)]
    assert len(world.up.buffer) < 2 * BUFFER_BYTES
    await world.advance(2 * CONNECT_S + 0.1)
    assert [caller.outcome for caller in callers] == ["waiting"] * 2 + ["not applied"] * 6
    late = await world.ask("/", b"ok")
    world.up.release()
    await settle()
    assert (late.response, len(world.app.runs)) == ((200, b"ok"), 4)


async def test_responses_do_not_pile_up_for_a_sender_that_does_not_read(world):
    """The owner starts no more requests, and those in flight wait."""
    size = BUFFER_BYTES // 2
    waiting = [await world.ask("/gate", bytes(size)) for _ in range(4)]
    world.down.is_held = True
    callers = [await world.ask("/", bytes(size)) for _ in range(4)]
    world.app.gate.set()
    await settle()
    assert world.app.runs.count("/") == 2
    assert len(world.down.buffer) < 2 * BUFFER_BYTES
    world.down.release()
    await settle()
    assert [caller.response for caller in waiting + callers] == [(200, bytes(size))] * 8


async def test_too_many_requests_are_refused_and_not_run(world, monkeypatch):
    monkeypatch.setattr(_link_owner, "REQUESTS_MAX", 2)
    callers = [await world.ask("/gate") for _ in range(3)]
    world.app.gate.set()
    await settle()
    callers.append(await world.ask())
    assert [caller.outcome for caller in callers] == ["over", "over", "not applied", "over"]
    assert len(world.app.runs) == 3


# -- disconnects --------------------------------------------------------------------------------------


@pytest.mark.parametrize(("path", "messages"), [("/listen", 0), ("/listen/begun", 2)])
@pytest.mark.parametrize("how", ["disconnect", "cancellation", "broken link"])
async def test_the_application_hears_that_its_caller_has_left(world, path, messages, how):
    caller = await world.ask(path)
    assert (len(caller.sent), world.app.ended) == (messages, [])
    {"disconnect": caller.left.set, "cancellation": caller.task.cancel, "broken link": world.up.abort}[how]()
    await world.advance(LOOKS_S)
    assert caller.task.done()
    assert (world.app.ended, world.tasks) == ([path], set())
    assert (await world.ask()).outcome == "over"
    assert world.connections == 1 + (how == "broken link")


@pytest.mark.parametrize("path", ["/stream", "/large"])
async def test_a_slow_caller_that_leaves_frees_the_owner(world, path):
    slow = world.start(path, bytes(1000))
    slow.reads.clear()
    await settle()
    slow.left.set()
    await settle()
    assert (slow.outcome, world.tasks) == ("over", set())


# -- errors of the application ------------------------------------------------------------------------


def _raises():
    raise LookupError("a bug")


@pytest.mark.parametrize("failure", [_raises, sys.exit, lambda: None], ids=["exception", "exit", "return"])
@pytest.mark.parametrize(
    ("messages", "outcome"),
    [(0, (500, b"Internal Server Error")), (2, None), (3, (200, LARGE))],
    ids=["before", "during", "after"],
)
async def test_an_error_of_the_application_ends_only_its_own_request(caplog, failure, messages, outcome):
    """A part of a response never looks like all of it."""
    others = App()

    async def app(scope, receive, send):
        if scope["path"] != "/fails":
            await others(scope, receive, send)
            return
        for message in [START, part(LARGE[:9]), {"type": "http.response.body", "body": LARGE[9:]}][:messages]:
            await send(message)
        failure()

    async with world_of(app) as world:
        other, caller = await world.ask("/gate", b"ok"), await world.ask("/fails")
        others.gate.set()
        await settle(300)
        assert other.response == (200, b"ok")
        if outcome is None:
            assert (caller.outcome, caller.sent[1:]) == ("cut short", [part(LARGE[:9])])
        else:
            assert caller.response == outcome
    is_correct = messages == 3 and failure not in (_raises, sys.exit)
    assert [record.name for record in caplog.records if record.levelname == "ERROR"] == ["uvicorn.error"] * (
        not is_correct
    )


@pytest.mark.parametrize(
    "message",
    [
        START | {"headers": [(b"x-name", b"ann\nsynod-applied\nno")]},
        START | {"headers": [(b"x-name", bytes(1 << 18))]},
        START | {"headers": [("x-name", "ann")]},
        START | {"status": 0},
        part(b"no start"),
    ],
)
async def test_an_invalid_response_is_an_error_of_the_application(message):
    """In particular, a value that a caller has chosen cannot add headers."""

    async def app(_scope, _receive, send):
        await send(message)
        await send({"type": "http.response.body"})

    async with world_of(app) as world:
        assert (await world.ask()).response == (500, b"Internal Server Error")
        assert world.owners


# -- broken links -------------------------------------------------------------------------------------


@pytest.mark.parametrize("direction", ["up", "down"])
async def test_a_link_that_breaks_at_any_byte_never_denies_a_write_that_ran(direction):
    """Two requests are in flight when the owner says farewell, and a third crosses the farewell."""
    outcomes = set()
    for size in itertools.count():
        app = App()
        async with world_of(app) as world:
            world.cut_after = (size, None) if direction == "up" else (None, size)
            callers = [world.start("/gate", b"a"), world.start("/b", b"b")]
            await settle(15)
            callers.append(world.start("/c", b"c"))
            for owner in world.owners:
                owner.shutdown()
            await settle(6)
            app.gate.set()
            await settle(15)
            for caller in callers:
                has_run = caller.scope["path"] in app.runs
                assert caller.outcome in (
                    ("over", "perhaps", "cut short") if has_run else ("not applied", "perhaps")
                ), size
                outcomes.add((caller.outcome, has_run))
                assert caller.outcome != "over" or caller.response in [(200, b"a"), (200, b"b"), (200, b"c")]
            if getattr(world, direction).bytes_left and world.connections == 1:
                break
    assert outcomes >= {("not applied", False), ("perhaps", False), ("perhaps", True), ("over", True)}


async def test_a_request_that_was_never_written_is_not_applied(world):
    await world.ask()
    caller = world.start("/late")
    world.up.abort()
    await settle()
    assert (caller.outcome, world.app.runs) == ("not applied", ["/"])


async def test_an_owner_that_leaves_the_service_is_not_waited_for(world):
    caller = await world.ask("/gate")
    del world.sender.ownership.directory.instances[OWNER.name]
    await world.advance(1.5)
    assert (caller.outcome, caller.response[0]) == ("perhaps", 502)


async def test_a_farewell_separates_the_requests_that_run_from_those_that_cross_it(world):
    accepted = await world.ask("/gate", b"ok")
    world.down.is_held = True
    world.owners[0].shutdown()
    crossing = await world.ask("/crossing")
    world.down.release()
    await world.advance(2 * FAREWELL_S)
    assert (accepted.outcome, crossing.outcome, world.app.runs) == ("waiting", "not applied", ["/gate"])
    world.app.gate.set()
    await world.advance(LOOKS_S)
    assert (accepted.response, world.owners) == ((200, b"ok"), [])


async def test_an_owner_does_not_wait_long_for_a_sender_to_close(world):
    await world.ask()
    world.down.is_held = True
    world.owners[0].shutdown()
    await world.advance(FAREWELL_S + 0.1)
    assert world.owners == []


async def test_a_silent_connection_is_replaced(world):
    """A firewall has forgotten it. A request that was written to it may still get its response."""
    await world.ask()
    old = world.up
    old.is_held = True
    lost = await world.ask("/", b"late")
    await world.advance(SILENT_S + LOOKS_S)
    assert (await world.ask("/", b"ok")).outcome == "over"
    assert (lost.outcome, world.connections) == ("waiting", 2)
    old.release()
    await world.advance(LOOKS_S)
    assert (lost.response, len(world.owners)) == ((200, b"late"), 1)


async def test_a_long_request_is_not_silence(world):
    await world.ask("/gate")
    await world.advance(2 * SILENT_S, step_s=0.25)
    assert ((await world.ask()).outcome, world.connections) == ("over", 1)


@pytest.mark.parametrize(("has_vanished", "seconds"), [(False, KEPT_S), (True, 2 * UNUSED_S)])
async def test_an_unused_link_is_closed(world, has_vanished, seconds):
    await world.ask()
    if has_vanished:
        world.up.abort = lambda: None
    await world.advance(seconds + 15, step_s=3)
    assert world.owners == []


async def test_an_owner_that_does_not_accept_the_link_gets_no_request(world):
    caller = world.start()
    await settle(2)
    world.down.is_held = True
    await world.advance(CONNECT_S + 0.1)
    assert (caller.outcome, world.app.runs, world.owners) == ("not applied", [], [])


# -- retries of fenced writes -------------------------------------------------------------------------


async def test_a_fenced_write_that_breaks_its_link_is_sent_three_times(world):
    """It may be what ends its owners: one request must not take down every instance."""
    caller = await world.ask("/gate", is_repeatable=True)
    for _ in range(3):
        world.down.abort()
        await settle(80)
    assert (caller.outcome, caller.response[0], len(world.app.runs)) == ("perhaps", 502, 3)


async def test_a_fenced_write_is_repeated_however_long_it_has_run(world):
    """`wait_s` limits the wait for the key, and the run at the lost owner is no part of that."""
    caller = await world.ask("/gate", b"ok", is_repeatable=True)
    await world.advance(10, step_s=0.5)
    world.down.abort()
    world.app.gate.set()
    await settle(80)
    assert caller.response == (200, b"ok")


async def test_a_refused_repeat_does_not_deny_the_attempt_on_a_broken_link():
    async def app(_scope, _receive, send):
        if world.connections == 1:
            world.down.abort()
        await Problem(409, "the key is busy").respond(send)

    async with world_of(app) as world:
        caller = await world.ask(is_repeatable=True)
        await settle(80)
    status, body = caller.response
    assert (status, UNAPPLIED in caller.sent[0]["headers"], b"the key is busy" in body) == (502, False, True)


async def test_only_a_write_whose_attempt_was_lost_is_marked_as_resent():
    """The mark makes the owner keep a record five times as long."""
    marks = []

    async def app(scope, _receive, send):
        marks.append(RESENT in scope["headers"])
        if len(marks) == 1:
            world.up.abort()
        await respond(send)

    async with world_of(app) as world:
        caller = await world.ask(is_repeatable=True)
        await world.advance(LOOKS_S)
        assert (caller.outcome, marks) == ("over", [False, True])


async def test_a_write_that_was_kept_back_is_not_applied_when_its_key_moves(world):
    """It can go to the new owner even without an `Idempotency-Key`."""
    await world.ask()
    world.down.is_held = True
    await world.advance(0.3)
    caller = await world.ask("/late")
    world.sender.owner = OWNER._replace(name="successor")
    await world.advance(LOOKS_S)
    assert (caller.outcome, world.app.runs) == ("not applied", ["/"])


@pytest.mark.parametrize(
    ("entry", "is_repeatable", "runs"),
    [
        (OWNER._replace(is_replaceable=True), True, 2),
        (OWNER._replace(is_replaceable=True), False, 1),
        (OWNER._replace(is_replaceable=True, weight=0), True, 1),
        (OWNER, True, 1),
    ],
    ids=["replaced", "without a key", "leaving in order", "able to save"],
)
async def test_a_takeover_ends_only_the_first_attempt_of_a_repeatable_write(world, entry, is_repeatable, runs):
    """Every attempt goes to the same owner here, which still responds in the end."""
    directory = world.sender.ownership.directory
    directory.instances, directory.table = {OWNER.name: entry}, Table.of(["successor"])
    caller = await world.ask("/gate", is_repeatable=is_repeatable)
    await world.advance(2.5)
    world.app.gate.set()
    await world.advance(LOOKS_S)
    assert (caller.outcome, len(world.app.runs)) == ("over", runs)


async def test_a_write_is_kept_back_from_a_silent_owner_until_it_answers(world):
    await world.ask()
    world.down.is_held = True
    await world.advance(0.3)
    caller = await world.ask("/late")
    await world.advance(1.0)
    assert (caller.outcome, world.app.runs) == ("waiting", ["/"])
    world.down.release()
    await world.advance(LOOKS_S)
    assert caller.outcome == "over"

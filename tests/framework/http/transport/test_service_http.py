"""Requests of a DistributedSystem over HTTP: each response and each exception means applied, not applied, or unknown."""

import asyncio
import contextlib
import importlib
import inspect
from contextlib import AsyncExitStack

import anyio
import httpx2
import pytest

from client.client_systems import wait_until
from framework.http.transport.http_world import Asked, answer_of, instance_of, manual_timeout
from synod.balance import HealthState, Outcome
from synod.base import BadArguments, NotApplied, OutcomeUnknown
from synod.framework.http.transport._outcomes import MEANINGS
from synod.framework.http.transport._pools import make_client
from synod.service import AsyncDistributedSystem, NodeError, NodeFailed, NodeLost, NodeRefused, NodeUnreachable, Request


def states(system) -> list[HealthState]:
    return [line.state for line in system._connection.nodes._balancer.statistics()]


def exceptions_of(name: str) -> list[type[Exception]]:
    http = importlib.import_module(name)
    return [kind for _, kind in inspect.getmembers(http, inspect.isclass) if issubclass(kind, Exception)]


# -- exceptions --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "kind", [*exceptions_of("httpx2"), *exceptions_of("httpx")], ids=lambda kind: kind.__module__ + kind.__name__
)
async def test_every_exception_of_the_library_has_one_meaning(kind, cell, unique):
    """The table says for every exception class of the library whether a write may have been applied."""
    http = importlib.import_module(kind.__module__.partition(".")[0])
    may_be_applied, outcome = MEANINGS[kind.__name__]  # fails for a new class of the library: add it to the table

    async def fail(request):
        for event in ("connection.connect_tcp.started", "http11.send_request_headers.started"):
            await request.extensions["trace"](event, {})
        raise kind.__new__(kind)

    async with AsyncDistributedSystem(["http://a", "http://b", "http://c"], cell, http=http) as system:
        system._connection.servers.sender._client = http.AsyncClient(transport=http.MockTransport(fail))
        with pytest.raises((NodeLost, NodeUnreachable)) as caught:
            await system.process_request(Request("write", unique))
        assert isinstance(caught.value, OutcomeUnknown if may_be_applied else NotApplied)
        aside = states(system).count(HealthState.EJECTED)
        assert aside == {Outcome.REFUSED: 2, Outcome.TIMEOUT: 1, Outcome.BROKEN: 1}.get(outcome, 0)


async def test_a_request_that_waits_for_a_connection_was_not_applied(http, cell, unique):
    """There are more writes than connections. Those that were never sent are not applied, and no instance is ejected."""
    free = asyncio.Event()

    async def slow(_asked: Asked) -> bytes:
        await free.wait()
        return answer_of(200)

    async with (
        instance_of(slow) as one,
        instance_of(slow) as two,
        AsyncDistributedSystem([one.url, two.url], cell, http=http, request_timeout=1.0) as system,
    ):
        limits = http.Limits(max_connections=4)
        system._connection.servers.sender._client = http.AsyncClient(
            transport=http.AsyncHTTPTransport(limits=limits), timeout=None
        )
        writes = [system.process_request(Request("write", f"{unique}{i}")) for i in range(12)]
        results = await asyncio.gather(*writes, return_exceptions=True)
        seen = len(one.seen) + len(two.seen)
        assert sum(isinstance(result, NodeLost) for result in results) <= seen
        assert sum(isinstance(result, NodeUnreachable) for result in results) >= 12 - seen
        assert any("all connections to it were in use" in str(result) for result in results)
        free.set()


async def test_a_header_that_cannot_be_sent_is_not_applied(http, cell, unique):
    """It is reported as the caller's mistake, and does not count against the instance."""

    class Odd:
        type, key, headers = "write", unique, {"x-name": "a\nb"}

    async with (
        instance_of(answer_of(200)) as one,
        instance_of(answer_of(200)) as two,
        AsyncDistributedSystem([one.url, two.url], cell, http=http) as system,
    ):
        with pytest.raises(NotApplied):
            await system.process_request(Odd())
        assert one.seen == two.seen == []
        assert set(states(system)) == {HealthState.HEALTHY}


async def test_a_response_that_trickles_ends_with_the_timeout(http, cell, unique):
    """A byte now and then would satisfy a timeout of single reads, so the timeout is for the whole response."""

    async def drip(_asked: Asked):
        while True:
            yield b"H"
            await asyncio.sleep(0.05)

    async with (
        instance_of(drip) as one,
        AsyncDistributedSystem([one.url], cell, http=http, request_timeout=0.3) as system,
    ):
        with pytest.raises(NodeLost, match=r"timed out after 0\.3 s"):
            await asyncio.wait_for(system.process_request(Request("write", unique)), 60)


# -- statuses ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["write", "read"])
@pytest.mark.parametrize("status", [200, 201, 204, 300, 304, 400, 404, 409, 423, 429, 500, 502, 503, 504])
async def test_each_class_of_status_has_one_meaning(status, kind, cell, unique):
    """2xx is applied, 3xx and 4xx are not, 5xx may be; the type of the error says which."""
    async with instance_of(answer_of(status, b"")) as one, AsyncDistributedSystem([one.url], cell) as system:
        if status < 300 or (status < 400 and kind == "read"):
            assert await system.process_request(Request(kind, unique))
            return
        with pytest.raises(NodeError) as caught:
            await system.process_request(Request(kind, unique))
        assert caught.value.status == status
        assert isinstance(caught.value, NodeRefused if status < 500 else NodeFailed)
        assert isinstance(caught.value, NotApplied if status < 500 else OutcomeUnknown)


async def test_refusals_eject_no_instance(cell, unique):
    """An instance that answers 409 twenty times works."""
    async with (
        instance_of(answer_of(409)) as one,
        instance_of(answer_of(409)) as two,
        AsyncDistributedSystem([one.url, two.url], cell) as system,
    ):
        for _ in range(20):
            with pytest.raises(NodeRefused):
                await system.process_request(Request("write", unique))
        assert set(states(system)) == {HealthState.HEALTHY}


def redirecting(status: int, to: str):
    """Accepts writes only at paths that end in a slash, as routers do; `to` makes the redirect to them."""

    def answer(asked: Asked) -> bytes:
        if asked.path.endswith("/"):
            return answer_of(200, f"{asked.method} {asked.path}".encode() + asked.body)
        return answer_of(status, location=to.format(host=asked.headers["host"], path=asked.path))

    return answer


@pytest.mark.parametrize("to", ["{path}/", "http://{host}{path}/"])
@pytest.mark.parametrize(
    ("status", "method", "result"),
    [
        (301, "PUT", b"PUT /k/v"),
        (302, "PUT", b"PUT /k/v"),
        (307, "PUT", b"PUT /k/v"),
        (308, "PUT", b"PUT /k/v"),
        (307, "POST", b"POST /k/v"),
        (303, "PUT", b"GET /k/"),
        (303, "POST", b"GET /k/"),
    ],
)
async def test_a_redirect_within_the_instance_is_followed(status, method, result, to, cell):
    """After a redirect for a missing slash, the write is sent to the new URL; after a 303, its result is read."""
    async with instance_of(redirecting(status, to)) as one, AsyncDistributedSystem([one.url], cell) as system:
        outcome = await system.process_request(Request("write", "k", body=b"v", method=method))
        assert outcome.value == result
        assert one.seen[-1].headers.get("synod-fencing-token") == str(outcome.fencing_token)


@pytest.mark.parametrize("status", [301, 302])
async def test_a_redirected_post_may_have_been_applied(status, cell):
    """Some applications redirect after their work, others before it: the error says that the outcome is unknown."""
    async with instance_of(redirecting(status, "{path}/")) as one, AsyncDistributedSystem([one.url], cell) as system:
        with pytest.raises(NodeFailed, match="redirect with 303 or 307"):
            await system.process_request(Request("write", "k", method="POST"))
        assert len(one.seen) == 1


@pytest.mark.parametrize("status", [301, 302])
@pytest.mark.parametrize("method", ["PUT", "PATCH", "DELETE"])
async def test_a_redirect_back_to_the_written_page_does_not_repeat_the_write(status, method, cell):
    """Many frameworks answer 302 after their work, where 303 is meant. The write may have been applied, and is sent once."""
    async with (
        instance_of(redirecting(status, "{path}#saved")) as one,
        AsyncDistributedSystem([one.url], cell) as system,
    ):
        with pytest.raises(NodeFailed, match="redirect with 303 or 307"):
            await system.process_request(Request("write", "k", method=method))
        assert len(one.seen) == 1


@pytest.mark.parametrize("library", ["httpx", "httpx2"])
async def test_a_write_that_has_timed_out_is_not_sent_afterwards(library, cell, monkeypatch):
    """Some versions of anyio drop the cancellation of a connection that opens at that moment."""
    connect_tcp = anyio.connect_tcp

    async def deaf(*arguments, **options):
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        monkeypatch.setattr(anyio, "connect_tcp", connect_tcp)
        return await connect_tcp(*arguments, **options)

    http = importlib.import_module(library)
    async with instance_of(lambda *_: answer_of(200, b"")) as one:
        async with AsyncDistributedSystem([one.url], cell, http=http) as system:
            monkeypatch.setattr(anyio, "connect_tcp", deaf)
            with pytest.raises(NodeUnreachable):
                await system.process_request(Request("write", "late"), timeout=0.5)
            await wait_until(lambda: anyio.connect_tcp is connect_tcp, "the late connection")
            for _ in range(3):
                await system.process_request(Request("write", "after"))
        assert len(one.seen) == 3


@pytest.mark.parametrize(
    ("key", "to"), [("k/", "/k"), ("k/", "/dark/k"), ("k%41", "/k%41/"), ("k%41 b", "/k%41%20b/"), ("k?b/", "/k?b")]
)
async def test_a_redirect_does_not_take_a_write_to_another_key(cell, key, to):
    """Starlette unquotes the path and drops its last slash, also if it belongs to the key, which is what is locked."""
    async with instance_of(redirecting(307, to)) as one, AsyncDistributedSystem([one.url], cell) as system:
        with pytest.raises(NodeRefused, match="another key"):
            await system.process_request(Request("write", key))
        assert len(one.seen) == 1


@pytest.mark.parametrize(("key", "to"), [("user:ann", "/data/id-17"), ("a b", "/a%20b/")])
async def test_a_key_with_quoted_characters_follows_other_redirects(cell, key, to):
    """The application has another name for the key, or wants a slash after it."""

    def answer(asked, *_):
        return answer_of(200, b"") if asked.path == to else answer_of(307, b"", location=to)

    async with instance_of(answer) as one, AsyncDistributedSystem([one.url], cell) as system:
        assert await system.process_request(Request("write", key))


@pytest.mark.parametrize("status", [302, 303])
async def test_a_redirect_without_a_target_may_come_after_the_work(status, cell):
    """Its status alone says that the write may have been applied."""
    async with instance_of(lambda *_: answer_of(status, b"")) as one, AsyncDistributedSystem([one.url], cell) as system:
        with pytest.raises(NodeFailed):
            await system.process_request(Request("write", "k"))


@pytest.mark.parametrize("to", ["/items", "http://elsewhere.invalid/", "{path}?saved=1"])
@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_a_302_to_another_page_may_come_after_the_work(method, to, cell):
    """Django's and Flask's `redirect` answer so. The write is not sent to that page, whose 405 would say "not applied"."""
    async with instance_of(redirecting(302, to)) as one, AsyncDistributedSystem([one.url], cell) as system:
        with pytest.raises(NodeFailed, match="redirect with 303 or 307"):
            await system.process_request(Request("write", "k", method=method))
        assert len(one.seen) == 1


async def test_a_write_is_applied_even_if_its_result_is_not_read_in_time(cell, monkeypatch):
    """After a 303 only a read is left. If its time runs out, the write is neither reported as lost nor sent elsewhere."""
    time_out = manual_timeout(monkeypatch)

    async def answer(asked: Asked) -> bytes:
        if asked.method == "GET":
            time_out()
            await asyncio.sleep(60)
        return answer_of(303, b"done", location="/result")

    async with (
        instance_of(answer) as one,
        instance_of(answer) as two,
        AsyncDistributedSystem([one.url, two.url], cell) as system,
    ):
        assert (await system.process_request(Request("write", "k"))).value == b"done"
        assert [asked.method for asked in one.seen + two.seen] == ["PUT", "GET"]


async def test_a_write_is_applied_even_if_no_connection_is_left_for_its_result(cell, monkeypatch):
    """The time runs out before the read is sent. That says nothing about the write, which no other instance may get."""
    time_out = manual_timeout(monkeypatch)

    async def answer(request):
        await request.extensions["trace"]("connection.connect_tcp.started", {})
        if request.method == "GET":
            time_out()
            await asyncio.sleep(60)
        seen.append(request.method)
        await request.extensions["trace"]("http11.send_request_headers.started", {})
        return httpx2.Response(303, content=b"done", headers={"location": "/result"})

    seen: list[str] = []
    async with AsyncDistributedSystem(["http://a", "http://b"], cell) as system:
        system._connection.servers.sender._client = make_client(httpx2, httpx2.MockTransport(answer))
        assert (await system.process_request(Request("write", "k"))).value == b"done"
        assert seen == ["PUT"]


@pytest.mark.parametrize("to", ["http://elsewhere.invalid{path}/", "https://{host}{path}/", "{path}"])
async def test_a_redirect_that_leaves_or_never_ends_is_not_applied(to, cell):
    """The write and its token are sent to no other host, and a redirect loop ends."""
    async with instance_of(redirecting(307, to)) as one, AsyncDistributedSystem([one.url], cell) as system:
        with pytest.raises(NodeRefused, match="not applied"):
            await system.process_request(Request("write", "k"))


@pytest.mark.parametrize("to", ["orders:5", "http://[::1", "http://127.0.0.1:port/", "http://xn--/", "/\x01"])
@pytest.mark.parametrize(("status", "method"), [(303, "PUT"), (302, "POST"), (307, "PUT")])
async def test_a_redirect_to_no_url_is_an_answer(status, method, to, http, cell):
    """httpx raises for such a location. The write has reached the instance, and must not be sent to the next one."""
    async with (
        instance_of(answer_of(status, b"done", location=to)) as one,
        instance_of(answer_of(status, b"done", location=to)) as two,
        AsyncDistributedSystem([one.url, two.url], cell, http=http) as system,
    ):
        write = system.process_request(Request("write", "k", method=method))
        if status == 303:
            assert (await write).value == b"done"
        else:
            with pytest.raises(NodeFailed if status == 302 else NodeRefused, match=f"returned {status}"):
                await write
        assert len(one.seen + two.seen) == 1
        assert set(states(system)) == {HealthState.HEALTHY}


# -- bodies ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "body", "value"),
    [
        ("application/json", b'{"a": 1}', {"a": 1}),
        ("application/problem+json; charset=utf-8", b"[1]", [1]),
        ("application/json", b"", None),
        ("application/json", b"<html>", b"<html>"),
        ("application/json", b"[" * 100_000, b"[" * 100_000),
        ("application/x-ndjson", b"1", b"1"),
        ("text/plain", b"1", b"1"),
        ("text/plain", b"", b""),
    ],
)
async def test_every_2xx_response_counts_whatever_its_body(kind, body, value, cell, unique):
    """A write with the response 200 was applied, even if the body cannot be decoded."""
    async with (
        instance_of(answer_of(200, body, content_type=kind)) as one,
        AsyncDistributedSystem([one.url], cell) as system,
    ):
        outcome = await system.process_request(Request("write", unique))
        assert outcome
        assert outcome.value == value


@pytest.mark.parametrize(
    ("given", "sent"),
    [
        ({"value": {"n": 1}}, b'{"n": 1}'),
        ({"value": 2}, b"2"),
        ({"value": b"raw"}, b"raw"),
        ({"value": 2, "body": b"x"}, b"x"),
        ({"body": bytearray(b"y")}, b"y"),
        ({}, b""),
    ],
)
@pytest.mark.parametrize("kind", ["write", "read"])
async def test_the_value_is_sent_to_a_url(kind, given, sent, cell, unique):
    """The body has the `value` of the request, which a handler would read, unless the request has a `body`."""
    async with instance_of(answer_of(200)) as one, AsyncDistributedSystem([one.url], cell) as system:
        await system.process_request(Request(kind, unique, **given))
        assert one.seen[0].body == sent


async def test_a_value_that_cannot_be_encoded_is_refused(cell, unique):
    """The write must not be sent without its value."""
    async with instance_of(answer_of(200)) as one, AsyncDistributedSystem([one.url], cell) as system:
        with pytest.raises(BadArguments, match="JSON can represent"):
            await system.process_request(Request("write", unique, value=object()))
        assert one.seen == []
        assert await system.process_request(Request("write", unique))


async def test_an_address_that_cannot_be_used_hides_no_other(http, cell, unique):
    """If one registration has a typing error in its address, its requests go to the next instance."""
    async with instance_of(answer_of(200)) as one:
        nodes = ["http://[", "http://a b", "http://h:99999", "http://a..b", "http://" + "a" * 300, "http://\0", one.url]
        async with AsyncDistributedSystem(nodes, cell, http=http) as system:
            for _ in range(14):
                assert (await system.process_request(Request("write", unique))).node == one.url
            with pytest.raises(BadArguments, match="not valid in a URL"):
                await system.process_request(Request("write", unique, path="/a\0b"))
            assert (await system.process_request(Request("write", unique))).node == one.url


@pytest.mark.parametrize(
    ("key", "path", "asked"),
    [
        ("a/b", None, "/api/a%2Fb"),
        (".", None, "/api/%2E"),
        ("..", None, "/api/%2E%2E"),
        ("k", "items", "/api/items"),
        ("k", "@elsewhere.invalid/", "/api/@elsewhere.invalid/"),
        ("k", "/items?x=1", "/api/items?x=1"),
    ],
)
async def test_paths_stay_below_the_instances_url(key, path, asked, cell):
    """No key and no path leads to another host, or out of the instance's prefix."""
    async with instance_of(answer_of(200)) as one, AsyncDistributedSystem([one.url + "/api/"], cell) as system:
        await system.process_request(Request("read", key, path=path))
        assert one.seen[0].path == asked


# -- the client --------------------------------------------------------------------------------------------


async def test_nothing_of_the_environment_or_of_another_caller_is_sent(http, monkeypatch, tmp_path):
    """Requests use no proxy, no password of .netrc, and no cookie from the response to another caller."""
    (tmp_path / ".netrc").write_text("default login me password secret\n")
    monkeypatch.setenv("NETRC", str(tmp_path / ".netrc"))
    async with AsyncExitStack() as stack:
        proxy = await stack.enter_async_context(instance_of(answer_of(200)))
        for name in ("HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"):
            monkeypatch.setenv(name, proxy.url)
        one = await stack.enter_async_context(instance_of(answer_of(200, set_cookie="session=1; Path=/")))
        client = await stack.enter_async_context(make_client(http))
        for _ in range(2):
            await client.put(one.url)
        assert proxy.seen == []
        assert len(one.seen) == 2
        assert not {"cookie", "authorization"} & {*one.seen[0].headers, *one.seen[1].headers}


async def test_an_instance_that_closes_an_idle_connection_is_not_ejected(http, cell, unique):
    """A write on that connection may have been applied. If the instance is dead, it refuses the next connection."""

    def once(asked: Asked) -> bytes:
        return answer_of(200) if len(asked.path) < 3 else b""

    async with (
        instance_of(once) as one,
        instance_of(once) as two,
        AsyncDistributedSystem([one.url, two.url], cell, http=http) as system,
    ):
        for path in ("/a", "/b"):
            await system.process_request(Request("write", unique, path=path))
        for _ in range(2):
            with pytest.raises(NodeLost):
                await system.process_request(Request("write", unique, path="/closes"))
        assert one.connections == two.connections == 1
        assert set(states(system)) == {HealthState.HEALTHY}
        with pytest.raises(NodeLost):
            await system.process_request(Request("write", unique, path="/closes"))
        assert states(system).count(HealthState.EJECTED) == 1


def test_idle_connections_are_closed_before_servers_close_them(http):
    """A request is lost if the server closes the connection at that moment: uvicorn does so after 5 s, gunicorn after 2 s."""
    pool = make_client(http)._transport._make("http")._pool
    assert pool._keepalive_expiry < 2.0

"""The admin clients return only complete and valid responses, and never claim wrongly that nothing was changed."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest

from synod.admin import REQUEST_ERRORS, AdminClient, AdminResponse, AsyncAdminClient, NotLeader, RefusedByCell
from synod.base import OutcomeUnknown, SynodError, UserError
from synod.machine import Entry
from synod.machine._survey import Surveyor

pytestmark = pytest.mark.slow


def response(status: int, body: object, header: str = "Server: test") -> bytes:
    text = body if isinstance(body, str) else json.dumps(body)
    return f"HTTP/1.1 {status} -\r\n{header}\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode()


@contextlib.asynccontextmanager
async def responding(sent: bytes) -> AsyncIterator[str]:
    """Yield the address of a server that sends this response to one request on each connection."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if (await reader.readuntil(b"\r\n\r\n")).startswith(b"POST"):
            await reader.readuntil(b"}")
        writer.write(sent)
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def call(sent: bytes, operation: str, *arguments: object, is_async: bool = False) -> object:
    async with responding(sent) as address:
        if is_async:
            with contextlib.closing(AsyncAdminClient(address)) as client:
                return await getattr(client, operation)(*arguments)
        with AdminClient(address, 60) as client:
            return await asyncio.to_thread(getattr(client, operation), *arguments)


FAILURES = {
    "invalid": (response(400, {"error": "why"}), UserError, "why"),
    "forbidden": (response(403, {"error": "why"}), RefusedByCell, "why"),
    "refused": (response(409, {"error": "why"}), RefusedByCell, "why"),
    "no quorum": (response(503, {"error": "why"}), OutcomeUnknown, "why"),
    "closed": (b"", OutcomeUnknown, "did not respond"),
    "no object": (response(409, []), OutcomeUnknown, "did not respond"),
    "nested": (response(200, "[" * 100_000), OutcomeUnknown, "did not respond"),
    "incomplete": (response(200, {"members": []}), OutcomeUnknown, "did not respond"),
}


@pytest.mark.parametrize("case", FAILURES)
async def test_an_error_says_whether_anything_may_have_changed(case: str) -> None:
    sent, error, text = FAILURES[case]
    for arguments, is_async in (
        (("change_members", "member-add", {}), False),
        (("members",), False),
        (("members",), True),
    ):
        with pytest.raises(SynodError, match=text) as raised:
            await call(sent, *arguments, is_async=is_async)
        assert raised.type is error
    surveyor = Surveyor(SimpleNamespace(context=lambda: None, signer=SimpleNamespace(fingerprint="")))
    async with responding(sent) as address:
        assert (await asyncio.to_thread(surveyor.change, address, "add", {})).removeprefix("the leader ") == text


async def test_a_former_leader_names_the_next_one() -> None:
    assert await call(response(200, {"from": 1, "leader": 2}), "change_members", "member-add", {}) == NotLeader(1, 2)


@pytest.mark.parametrize("is_async", [False, True])
async def test_an_invalid_status_is_a_failed_request(is_async: bool) -> None:
    with pytest.raises(REQUEST_ERRORS, match="id is missing"):
        await call(response(200, {"role": "leader"}), "status", is_async=is_async)


async def test_a_machine_reports_each_replica_that_is_too_old_once(caplog: pytest.LogCaptureFixture) -> None:
    """Its own replica may already vote beside that one, and then the machine has no wait to explain."""
    surveyor = Surveyor(SimpleNamespace(context=lambda: None, signer=SimpleNamespace(fingerprint="")))
    async with responding(response(200, {"role": "leader", "version": "0.11.0"})) as address:
        for _ in range(2):
            found = await asyncio.to_thread(surveyor.survey, {Entry("a"): address})
            assert found.silent == {Entry("a"): "runs a version of synod before 0.12.0"}
    (warning,) = caplog.messages
    assert warning.startswith("a: the replica runs synod 0.11.0")
    assert "Upgrade the cell to 0.12.0 first" in warning


async def test_only_the_leader_says_that_a_replica_is_safe_to_stop() -> None:
    async with responding(response(200, "safe")) as leader:
        redirect = response(307, "", f"Location: http://{leader}/stoppable?id=2")
        assert await call(redirect, "stoppable") == (True, "safe")
        assert await call(redirect, "stoppable", 0) == (False, "")
    assert await call(response(307, ""), "stoppable") == (False, "")


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        (b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}", (200, b"{}")),
        (b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 2\r\n\r\nno", (503, b"no")),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 20\r\n\r\n{}", None),
        (b"not HTTP\r\n\r\n", None),
        (b"", None),
    ],
)
def test_only_a_complete_response_is_returned(sent: bytes, expected: tuple[int, bytes] | None, is_async: bool) -> None:
    """The server closes each connection, so the second request also shows that a stale connection is replaced."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(sent)
        writer.close()

    def blocking(address: str) -> AdminResponse:
        with AdminClient(address, 60) as client:
            return client.request("/status")

    async def request_twice() -> tuple[int, bytes] | None:
        async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            client = AsyncAdminClient(address)
            try:
                for _ in range(2):
                    response = await (client.request("/status") if is_async else asyncio.to_thread(blocking, address))
            except REQUEST_ERRORS:
                return None
            finally:
                client.close()
            return response.status, response.body

    assert asyncio.run(request_twice()) == expected

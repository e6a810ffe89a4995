"""A client inside the replica's process, for the actions that operators take on the dashboard.

It connects in memory with an operator's permissions, makes its change, and closes its session. Its requests take the
same path through the core as any other client's.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Any, Final

from synod.base import NotApplied, OutcomeUnknown, SynodError, error_for_code
from synod.wire import (
    ACL,
    OP_CLOSE_SESSION,
    ConnectRequest,
    Create,
    Delete,
    FrameSplitter,
    Multi,
    MultiResult,
    SetData,
    decode_reply,
    decode_reply_body,
    encode_connect_request,
    frame,
    framed,
)
lazy from synod.core.tree import Znode

from ._clients import ClientConnection
lazy from ._host import Host

type Request = Create | Delete | SetData | Multi

ANSWER_S: Final = 10.0
SESSION_MS: Final = 4_000


class _Memory(asyncio.Transport):
    """An in-memory transport that splits what the replica writes into frames, and queues them."""

    def __init__(self) -> None:
        super().__init__({"peername": ("127.0.0.1", 0)})
        self.frames: asyncio.Queue[bytes] = asyncio.Queue()
        self._splitter = FrameSplitter()
        self._is_closing = False

    def write(self, data: Any) -> None:  # noqa: ANN401 -- any buffer
        """Take bytes of the replica."""
        for one in self._splitter.feed(bytes(data)):
            self.frames.put_nowait(one)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """There is no limit: the answers are few and small."""

    def get_write_buffer_size(self) -> int:
        """Nothing waits."""
        return 0

    def write_eof(self) -> None:
        """The replica sends no more."""
        self.close()

    def is_closing(self) -> bool:
        """Whether the replica has closed the connection."""
        return self._is_closing

    def close(self) -> None:
        """End the waiting for answers."""
        self._is_closing = True
        self.frames.put_nowait(b"")

    def abort(self) -> None:
        """As `close`."""
        self.close()


def acl_of(node: Znode) -> tuple[ACL, ...]:
    """Return the access list of a znode, for a request that gives it to another one. Identities that are no text get nothing."""
    found = []
    for perms, scheme, id_ in node.acl.entries:
        with contextlib.suppress(UnicodeDecodeError):
            found.append(ACL(perms, scheme.decode(), id_.decode()))
    return tuple(found)


async def send_as_operator(host: Host, *requests: Request) -> None:
    """Send requests with the rights of an operator, one after the other. Those after a refused one are not sent.

    Raises:
        NotApplied: the cell refused one; those before it were applied.
        OutcomeUnknown: no answer came in time.
    """
    if not requests:
        return
    transport, client = _Memory(), ClientConnection(host)
    client.connection_made(transport)
    path = _path_of(requests[0])
    try:
        async with asyncio.timeout(ANSWER_S):
            host.grant_operator_rights(client)
            client.data_received(framed(encode_connect_request(ConnectRequest(0, SESSION_MS, 0, bytes(16)))))
            if not await transport.frames.get():
                raise NotApplied("this replica is not serving clients right now. Nothing was changed")
            error: SynodError | None = None
            for xid, request in enumerate(requests, 1):
                path = _path_of(request)
                client.data_received(frame(xid, request.op, request.encode()))
                answer = await transport.frames.get()
                if not answer:
                    raise OutcomeUnknown(f"the connection was lost. Check whether {path} was changed")
                if code := _error_code(request, answer):
                    error = error_for_code(
                        code,
                        f"another client modified {path} first, so your change was not applied. Reload it and try "
                        "again",
                    )
                    break
            client.data_received(frame(len(requests) + 1, OP_CLOSE_SESSION))
            await transport.frames.get()  # else the session would last until it times out
    except TimeoutError:
        raise OutcomeUnknown(f"no response within {ANSWER_S:g} s. Check whether {path} was changed") from None
    finally:
        client.connection_lost(None)
    if error is not None:
        raise error


def _path_of(request: Request) -> str:
    return (request.changes[0] if isinstance(request, Multi) else request).path


def _error_code(request: Request, answer: bytes) -> int:
    """Return 0 for success. A failed transaction has its error in the results, instead of in the header."""
    header, reader = decode_reply(answer)
    body = None if header.err else decode_reply_body(request.op, reader)
    results = body if isinstance(body, tuple) else ()
    return header.err or next((result.err for result in results if isinstance(result, MultiResult) and result.err), 0)


async def connect_in_process(host: Host, make_protocol: Callable[[], asyncio.Protocol]) -> None:
    """Connect a client in this process to the replica, with the rights of an operator."""
    loop = asyncio.get_running_loop()
    own, others = socket.socketpair()
    client = ClientConnection(host)
    make: Callable[[], Any] = lambda: client  # noqa: E731 -- compiled classes have no base class of asyncio's
    await loop.connect_accepted_socket(make, own)
    host.grant_operator_rights(client)
    await loop.connect_accepted_socket(make_protocol, others)  # see `_dialer._speak`

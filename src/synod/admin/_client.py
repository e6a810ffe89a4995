"""HTTP requests to a replica's admin port: `/status`, `/readyz`, `/operator/...` and the dashboard's data.

A request with a JSON document is a POST, and one without is a GET. The clients connect directly, whatever proxy the
environment configures. They raise one of `REQUEST_ERRORS` if no complete and valid response arrives. An operator's action raises
`OutcomeUnknown` instead, because the replica may have carried it out.
"""

import asyncio
import contextlib
import http.client
import io
import json
import ssl
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from email.message import Message
from http import HTTPStatus
from typing import Any, Final, NamedTuple, Self, TypedDict
from urllib.parse import urlsplit

from synod.base import OutcomeUnknown, UserError, split_address

from ._endpoint import REFUSALS, RefusedByCell
from ._status import ChangedMembers, MemberList, ReplicaStatus
from ._validation import validated, validated_status

REQUEST_ERRORS: Final = (OSError, EOFError, ValueError, http.client.HTTPException)
"""The connection failed or timed out, or the response was incomplete or malformed."""

CONNECT_S: Final = 10.0
"""Longest wait for a connection. The response to a request may take longer."""

REDIRECTS_MAX: Final = 9
"""During an election, each replica may take another one for the leader."""

type _Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]
_Referral = TypedDict("_Referral", {"from": int, "leader": int | None})


class NotLeader(NamedTuple):
    """The replica that was asked for a change does not lead any longer. Nothing was changed."""

    asked: int
    leader: int | None


@dataclass(frozen=True, slots=True)
class AdminResponse:
    """A complete response of a replica."""

    status: int
    headers: Message
    body: bytes

    @property
    def text(self) -> str:
        """The body as text, without surrounding whitespace."""
        return self.body.decode(errors="replace").strip()

    def json(self) -> dict[str, Any]:
        """Parse the body as a JSON object, or raise `ValueError`."""
        try:
            return validated(dict, json.loads(self.body))
        except RecursionError:
            raise ValueError("the response is nested too deeply") from None


class AdminClient:
    """A blocking connection to a replica's admin port. Use it in a `with` block.

    The constructor connects and verifies the certificate. If it raises, no request was sent, so a caller can tell a request
    that had no effect from one whose outcome is unknown.

    Args:
        address: `host:port` of the admin port.
        timeout: in seconds, for each read and write.
        tls: None for plaintext.
    """

    def __init__(self, address: str, timeout: float, tls: ssl.SSLContext | None = None) -> None:
        self._address, self._timeout, self._tls = address, timeout, tls
        connect_s = min(timeout, CONNECT_S)
        self._connection = (
            http.client.HTTPConnection(address, timeout=connect_s)
            if tls is None
            else http.client.HTTPSConnection(address, timeout=connect_s, context=tls)
        )
        self._connection.connect()
        self._connection.sock.settimeout(timeout)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def status(self) -> ReplicaStatus:
        """Return the replica's status."""
        return validated_status(self.request("/status").json())

    def is_ready(self) -> bool:
        """Whether the replica is in contact with a leader that has a quorum."""
        return self.request("/readyz").status == HTTPStatus.OK

    def stoppable(self, redirects_max: int = REDIRECTS_MAX) -> tuple[bool, str]:
        """Return whether the cell keeps its quorum without this replica, and why. A follower redirects to its leader."""
        response = self.request("/stoppable")
        for _ in range(redirects_max):
            if response.status != HTTPStatus.TEMPORARY_REDIRECT or "Location" not in response.headers:
                break
            leader = urlsplit(response.headers["Location"])
            with AdminClient(leader.netloc, self._timeout, self._tls) as client:
                response = client.request(f"{leader.path}?{leader.query}")
        return response.status == HTTPStatus.OK, response.text

    def operate(self, action: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Request an operator's action by its name in the URL, wait until it is done, and return its result.

        Raises:
            UserError: the request is invalid; nothing was changed.
            RefusedByCell: the cell refuses it, perhaps only to this user; nothing was changed.
            OutcomeUnknown: it may or may not have happened. Without a valid response, the cause is one of `REQUEST_ERRORS`.
        """
        with _awaiting_outcome(self._address):
            return _result(self.request(f"/operator/{action}", arguments))

    def members(self) -> MemberList:
        """Return the members as this replica knows them. Raises the errors of `operate`."""
        with _awaiting_outcome(self._address):
            return validated(MemberList, self.operate("member-list", {}))

    def change_members(self, action: str, arguments: Mapping[str, Any]) -> ChangedMembers | NotLeader:
        """Request an action such as `member-add`. Raises the errors of `operate`."""
        with _awaiting_outcome(self._address):
            result = self.operate(action, arguments)
            if "members" in result:
                return validated(ChangedMembers, result)
            referral = validated(_Referral, result)
            return NotLeader(referral["from"], referral["leader"])

    def request(
        self, path: str, document: Mapping[str, Any] | None = None, *, headers: Mapping[str, str] | None = None
    ) -> AdminResponse:
        """Send a request, and read the whole response, whatever its HTTP status."""
        response = self.stream(path, document, headers=headers)
        return AdminResponse(response.status, response.headers, response.read())

    def stream(
        self, path: str, document: Mapping[str, Any] | None = None, *, headers: Mapping[str, str] | None = None
    ) -> http.client.HTTPResponse:
        """Send a request, and leave the response's body for the caller to read."""
        method, body, content_headers = _encode(document)
        self._connection.request(method, path, body or None, {**content_headers, **(headers or {})})
        return self._connection.getresponse()

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()


class AsyncAdminClient:
    """The same requests from an event loop, for callers that poll a replica.

    Connections are kept for later requests, because a TLS handshake costs more than a status response. Limit the time of a
    call with `asyncio.timeout`.

    Args:
        address: `host:port` of the admin port.
    """

    def __init__(self, address: str) -> None:
        host, port = split_address(address)
        self._address = address
        self._host, self._port = host, int(port)
        self._idle: list[_Streams] = []

    async def status(self, *, tls: ssl.SSLContext | None = None) -> ReplicaStatus:
        """See `AdminClient.status`."""
        return validated_status((await self.request("/status", tls=tls)).json())

    async def is_ready(self, *, tls: ssl.SSLContext | None = None) -> bool:
        """See `AdminClient.is_ready`."""
        return (await self.request("/readyz", tls=tls)).status == HTTPStatus.OK

    async def operate(
        self, action: str, arguments: Mapping[str, Any], *, tls: ssl.SSLContext | None = None
    ) -> dict[str, Any]:
        """See `AdminClient.operate`. Here a failure to connect raises `OutcomeUnknown` too."""
        with _awaiting_outcome(self._address):
            return _result(await self.request(f"/operator/{action}", arguments, tls=tls))

    async def members(self, *, tls: ssl.SSLContext | None = None) -> MemberList:
        """See `AdminClient.members`."""
        with _awaiting_outcome(self._address):
            return validated(MemberList, await self.operate("member-list", {}, tls=tls))

    async def request(
        self, path: str, document: Mapping[str, Any] | None = None, *, tls: ssl.SSLContext | None = None
    ) -> AdminResponse:
        """Send a request, and read the whole response. `tls` applies if a new connection is needed.

        A GET is retried if an idle connection turns out to be closed. A POST must not be sent twice, so it always gets a new
        connection.
        """
        method, body, headers = _encode(document)
        lines = [f"{method} {path} HTTP/1.1", f"Host: {self._address}", *map(": ".join, headers.items()), "", ""]
        request = "\r\n".join(lines).encode() + body
        while document is None and self._idle:
            with contextlib.suppress(ConnectionError, EOFError):  # the replica has restarted since
                return await self._exchange(self._idle.pop(), request)
        return await self._exchange(await self._connect(tls), request)

    async def certificate(self, tls: ssl.SSLContext | None) -> bytes:
        """Return the certificate that the replica presents on a new connection, in DER form."""
        _, writer = await self._connect(tls)
        presented: bytes = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.transport.abort()
        return presented

    def close(self) -> None:
        """Close the idle connections. The client stays usable."""
        while self._idle:
            _, writer = self._idle.pop()
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                writer.transport.abort()

    async def _connect(self, tls: ssl.SSLContext | None) -> _Streams:
        reader, writer = await asyncio.open_connection(self._host, self._port)
        if tls is not None:
            try:
                await writer.start_tls(tls, server_hostname=self._host)
            except BaseException:
                writer.transport.abort()
                raise
        return reader, writer

    async def _exchange(self, streams: _Streams, request: bytes) -> AdminResponse:
        reader, writer = streams
        try:
            writer.write(request)
            status_line, _, header_lines = (await reader.readuntil(b"\r\n\r\n")).partition(b"\r\n")
            status = int(status_line.partition(b" ")[2][:3])
            headers = http.client.parse_headers(io.BytesIO(header_lines))
            body = await reader.readexactly(int(headers.get("Content-Length", "")))  # a replica always sends it
        except BaseException:
            writer.transport.abort()
            raise
        self._idle.append(streams)
        return AdminResponse(status, headers, body)


@contextlib.contextmanager
def _awaiting_outcome(address: str) -> Iterator[None]:
    try:
        yield
    except REQUEST_ERRORS as failure:
        raise OutcomeUnknown(f"the replica at {address} did not respond: {failure}") from failure


def _result(response: AdminResponse) -> dict[str, Any]:
    """Return the result of an operator's action, or raise the error that its HTTP status stands for."""
    document = response.json()
    if response.status == HTTPStatus.OK:
        return document
    text = str(document.get("error", f"HTTP status {response.status}"))
    if response.status == HTTPStatus.BAD_REQUEST:
        raise UserError(text)
    if response.status in REFUSALS:
        raise RefusedByCell(text)
    raise OutcomeUnknown(text)


def _encode(document: Mapping[str, Any] | None) -> tuple[str, bytes, dict[str, str]]:
    """Return the method, the body and the headers that describe the body."""
    if document is None:
        return "GET", b"", {}
    body = json.dumps(document).encode()
    return "POST", body, {"Content-Type": "application/json", "Content-Length": str(len(body))}

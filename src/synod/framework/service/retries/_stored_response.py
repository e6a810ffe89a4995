"""The response that is stored with a write's state, so that a retry with the same `Idempotency-Key` gets it again.

The format is one line of JSON, `[fingerprint, status, headers]`, followed by the body. The last header is
`["synod-request", request, caller, headers_hash]`. The status is 0 if the response is not available. A record with only the
fingerprint has no response either, and has `[request, is_complete]` in place of the body.

If the response was streamed or too large, a retry gets 409 with `"applied": "yes"`, or `"perhaps"` if the request was
interrupted. A retry that does not get its key has `"perhaps"` if the owner finds a stored response, or if another
attempt is still in progress (409 and 423). `"no"` speaks only for the current attempt if the owner or the store is
unreachable, or if the earlier attempt changed only other keys or a database.

The records for keys that synod generates are encrypted (`_sealing`), and kept only while synod can retry (`_lifetime`). Another
client's key with their prefix, `synod-retry-`, is renamed (`_idempotency`).
"""

import json
from typing import Final, NamedTuple

from synod.framework.http.asgi import Message, Problem, Send

from ._sealing import sealed, unsealed

BODY_BYTES_MAX: Final = 4096
"""Maximum size of a stored body. Responses stay in the memory of every replica."""

RESULT_BYTES_MAX: Final = 64 * 1024
"""The same for the result of a keyed function, without which a retry cannot finish. It is the size of a whole state."""

_HEAD_BYTES_MAX: Final = 3 * BODY_BYTES_MAX
"""Additional space for the headers."""

RECORD_BYTES_MAX: Final = BODY_BYTES_MAX + _HEAD_BYTES_MAX
"""Maximum size of the record of an HTTP response."""

_REQUEST: Final = "synod-request"

REPLAYED: Final = (b"idempotent-replayed", b"true")

_to_json: Final = json.JSONEncoder(separators=(",", ":")).encode


class Fingerprint(NamedTuple):
    """What a record says about its request.

    Attributes:
        whole: the result of `fingerprint_of`.
        request: a hash of the request without its credentials, or `CallId.fingerprint`.
        idempotency_key: of the request. It is not stored.
        caller: the result of `caller_of`.
        headers_hash: the result of `SameHeaders.hash`.
    """

    whole: str
    request: str
    idempotency_key: str
    caller: str = ""
    headers_hash: str = ""


def without_response(fingerprint: Fingerprint, *, is_complete: bool) -> bytes:
    """Return the record of a request whose response is a stream, is too large, or is not known yet."""
    if is_complete:
        record = _head(fingerprint, 0, [])
    else:  # its retry learns only that the outcome is unknown, which is also what another caller learns
        record = f'["{fingerprint.whole}"]\n{_to_json([fingerprint.request, False])}'.encode()
    return sealed(record, fingerprint.idempotency_key)


def record_of(fingerprint: Fingerprint, start: Message, body: bytes, body_bytes_max: int) -> bytes:
    """Return the record of a complete response."""
    headers = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in start["headers"]]
    record = _head(fingerprint, start["status"], headers) + body
    if len(body) <= body_bytes_max and len(record) <= body_bytes_max + _HEAD_BYTES_MAX:
        return sealed(record, fingerprint.idempotency_key)
    return without_response(fingerprint, is_complete=start["status"] < 400)


def _head(fingerprint: Fingerprint, status: int, headers: list[tuple[str, str]]) -> bytes:
    request = _REQUEST, fingerprint.request, fingerprint.caller, fingerprint.headers_hash
    return _to_json([fingerprint.whole, status, [*headers, request]]).encode() + b"\n"


class StoredResponse(NamedTuple):
    """A decoded record. The hashes are None if it lacks them, and `status` is 0 if it has no response."""

    whole: str
    request: str | None
    is_complete: bool
    status: int
    headers: list[list[str]]
    body: bytes
    caller: str | None = None
    headers_hash: str | None = None

    @classmethod
    def of(cls, stored: bytes, idempotency_key: str) -> StoredResponse:
        """Decode the record of an idempotency key."""
        head, _, body = unsealed(stored, idempotency_key).partition(b"\n")
        whole, *response = json.loads(head)
        if not response:
            request, is_complete = json.loads(body) if body else (None, False)
            return cls(whole, request, is_complete, 0, [], b"")
        status, headers = response
        hashes = headers.pop()[1:] if headers and headers[-1][0] == _REQUEST else []
        request, caller, headers_hash = [*hashes, None, None, None][:3]
        return cls(whole, request, True, status, headers, body, caller, headers_hash)

    def check(self, fingerprint: Fingerprint) -> None:
        """Raise `Problem` unless this is the record of the same request, from the same caller."""
        if self.whole == fingerprint.whole and self.caller in (None, fingerprint.caller):
            self.check_headers(fingerprint)
            return
        if self.request in (None, fingerprint.request):  # a refreshed token looks the same as another user
            raise Problem(
                422,
                f"this Idempotency-Key was already used with other credentials{'' if self.request else ' or content'}, "
                "so the stored response is withheld. If this is a retry, an earlier attempt has been processed. Read "
                "the resource instead of sending the request again.",
                applied=True,
            )
        raise Problem(
            422,
            "this Idempotency-Key was already used with a different path, query or body. This request was not applied. "
            "Use a new Idempotency-Key for each new request.",
        )

    def check_headers(self, fingerprint: Fingerprint) -> None:
        """Raise `Problem` if the record's request had other headers. An instance of 0.12.0 neither stores nor sends their hash."""
        if self.headers_hash and fingerprint.headers_hash not in ("", self.headers_hash):
            raise Problem(
                422,
                "this Idempotency-Key was already used with another host name or other headers, so the stored response "
                "is withheld. If this is a retry, an earlier attempt may have been applied in whole or in part, so send "
                "it again with the first attempt's headers. For each new request, use a random UUID that is in neither "
                "the URL nor the body.",
                applied=True,
            )

    async def replay(self, send: Send) -> None:
        """Send the stored response.

        Raises:
            Problem: there is none.
        """
        if not self.is_complete:
            raise Problem(
                409,
                "an earlier attempt of this request has saved changes, but may not have finished. Read the resource "
                "instead of retrying.",
                applied=True,
            )
        if not self.status:
            raise Problem(
                409,
                "this request has already been applied. Its response was not stored, because it was a stream or was "
                "too large. Read the resource instead of retrying.",
                applied=True,
                more={"applied": "yes"},
            )
        headers = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in self.headers]
        await send({"type": "http.response.start", "status": self.status, "headers": [*headers, REPLAYED]})
        await send({"type": "http.response.body", "body": self.body})

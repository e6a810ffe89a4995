"""What a request with an idempotency key keeps for the keyed functions that it may await, also those of other services.

Most requests await none. So `framework.service.keys` numbers the calls, and creates `RequestCalls.ids` at the first one.
"""

import hashlib
import logging
from contextvars import ContextVar
from typing import Final, Protocol

from synod.base import OutcomeUnknown
from synod.framework.http.asgi import Message, Problem, Receive, Send
from synod.framework.runs import Run
from synod.framework.service.kinds import Handler, Write
from synod.runtime.contexts import uninherited

from ._same_headers import SameHeaders

_log = logging.getLogger("synod.state")

CURRENT_CALLS: Final[ContextVar[RequestCalls | None]] = uninherited(ContextVar("synod_calls", default=None))


class NumberedCalls(Protocol):
    """What the calls of one attempt mean for its response."""

    @property
    def has_changed(self) -> bool:
        """Whether a call has reported a change."""

    def obstacle(self) -> OutcomeUnknown | None:
        """Return why this attempt must not save, if the results of an earlier attempt have misled it."""

    def refusal_for(self, status: int) -> Problem | None:
        """Return what replaces a response, if no retry can succeed."""

    def result_headers(self) -> list[tuple[bytes, bytes]]:
        """Return the headers that are stored with the result, if the request is itself a call."""


class RequestCalls:
    """The calls of one attempt.

    Attributes:
        run: the request's hold on its key, if it has a key.
        body_hash: of a request without a key, as far as it has been read.
        has_responded: whether the request has reported success.
        is_over: whether the request has ended. A task that outlives the request makes ordinary calls.
    """

    ids: NumberedCalls | None = None
    body_hash = ""
    has_responded = False
    is_over = False
    _same_headers: SameHeaders | None = None

    def __init__(self, idempotency_key: str, write: Write, run: Run | None) -> None:
        self.idempotency_key, self.write, self.run = idempotency_key, write, run

    @property
    def headers_hash(self) -> str:
        """The result of `SameHeaders.hash` for the request, or for the request that has caused this call."""
        if self.run is not None:
            return self.run.headers_hash
        return "" if self._same_headers is None else self._same_headers.hash()

    async def serve(self, handler: Handler, send: Send) -> None:
        """Run a handler, whose calls then belong to this object.

        Raises:
            Problem: the request is a retry that cannot succeed.
        """
        refusal: Problem | None = None
        is_begun = False

        async def send_unless_refused(message: Message) -> None:
            nonlocal refusal, is_begun
            if message["type"] == "http.response.start" and not is_begun:
                is_begun, refusal = True, self._refusal_for(message.get("status", 0))
            if refusal is None:
                await send(message)
            elif message.get("more_body"):  # the stream may have no end
                raise refusal

        before = CURRENT_CALLS.set(self)
        try:
            await handler(send_unless_refused)
        except Exception as error:
            refusal = refusal if is_begun else self._refusal_for(500)
            if refusal is None:
                raise
            if not isinstance(error, Problem):
                what = self.write.method, self.write.path, refusal.status
                _log.warning("%s %s: a retry gets %d", *what, exc_info=True)
        finally:
            self.is_over, self.ids = True, None  # the ids refer to this object
            CURRENT_CALLS.reset(before)
        if refusal is not None:
            raise refusal

    def _refusal_for(self, status: int) -> Problem | None:
        self.has_responded |= status < 400
        return None if self.ids is None else self.ids.refusal_for(status)

    def hashing(self, receive: Receive) -> Receive:
        """Hash the body of a request without a key as the application reads it, since that body is not buffered."""
        content_type = dict(self.write.headers).get(b"content-type", b"")
        is_hashed = not content_type.lower().startswith(b"multipart/")  # each attempt has another boundary
        digest = hashlib.sha256()
        self.body_hash = digest.hexdigest() if is_hashed else ""
        same_headers = self._same_headers = SameHeaders(self.idempotency_key, self.write)

        async def receive_and_hash() -> Message:
            message = await receive()
            same_headers.search(part := message.get("body", b""))
            if is_hashed:
                digest.update(part)
                if not message.get("more_body"):
                    self.body_hash = digest.hexdigest()
            return message

        return receive_and_hash

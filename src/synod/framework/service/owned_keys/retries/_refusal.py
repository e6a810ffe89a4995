"""Responds with a 4xx status to a retry that can never succeed, because clients retry a 5xx with the same `Idempotency-Key`.

A refused call raises `OutcomeUnknown` in the handler, and every framework turns that into a 500, which is replaced here. A
handler that catches the error and chooses another status keeps its response.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Final

from synod.framework.service.asgi import APPLIED_HEADER, App, Message, Problem, Receive, Scope, Send

_log = logging.getLogger("synod.state")

ADVICE: Final = "Check what was applied, and send a new request with a new Idempotency-Key."

UNDONE: Final = (
    "an earlier attempt of this request changed a key and then changed it again, perhaps to undo the first change, so "
    f"this retry cannot succeed. {ADVICE}"
)


def refusal_in(status: int, headers: Mapping[bytes, bytes]) -> Problem | None:
    """Return the response to a request whose call got this response, if every retry would get it too.

    It has `"applied": "perhaps"`, because an earlier attempt has made the call. Another body cannot be told from a refreshed
    token there. Other causes of a 409 are a busy key, which has `Retry-After`, and a deadlock, which was not applied.
    """
    if status == 422:
        cause = "this Idempotency-Key was already used with other content or credentials"
    elif status == 409 and b"retry-after" not in headers and headers.get(APPLIED_HEADER) != b"no":
        cause = "an earlier attempt of this request has made changes from which a retry cannot continue"
    else:
        return None
    return Problem(status, f"{cause}. {ADVICE}", applied=True)


async def serve_or_refuse(
    app: App, scope: Scope, receive: Receive, send: Send, refusal_for: Callable[[int], Problem | None]
) -> None:
    """Run the application. `refusal_for` returns what replaces a response with a status.

    Raises:
        Problem: the caller must get this response instead.
    """
    refusal: Problem | None = None
    is_begun = False

    async def send_unless_refused(message: Message) -> None:
        nonlocal refusal, is_begun
        if message["type"] == "http.response.start" and not is_begun:
            is_begun, refusal = True, refusal_for(message.get("status", 0))
        if refusal is None:
            await send(message)
        elif message.get("more_body"):  # the stream may have no end
            raise refusal

    try:
        await app(scope, receive, send_unless_refused)
    except Exception as error:
        refusal = refusal if is_begun else refusal_for(500)
        if refusal is None:
            raise
        if not isinstance(error, Problem):
            _log.warning("%s %s: a retry gets %d", scope["method"], scope["path"], refusal.status, exc_info=True)
    if refusal is not None:
        raise refusal

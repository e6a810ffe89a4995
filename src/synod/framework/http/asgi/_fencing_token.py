"""Calls an application for a write under a lock, and passes the fencing token to the application and to the caller."""

from typing import Any, Final

from ._lazy_timeout import lazy_timeout
from ._types import App, Message, Receive, Scope, Send

TOKEN_HEADER: Final = "synod-fencing-token"  # noqa: S105 - not a secret
PAUSE_S: Final = 20.0  # maximum time without a byte, in either direction [Apache's RequestReadTimeout: body=20]

_TOKEN_NAME: Final = TOKEN_HEADER.encode()


async def run_with_token(app: App, token: int, key: str | bytes, scope: Scope, receive: Receive, send: Send) -> None:
    """Call an application with the fencing token in its scope, and add the token to the response's headers."""
    header = (_TOKEN_NAME, b"%d" % token)
    # Some servers share one state between all requests of a connection [hypercorn 0.17]. So the application gets a copy,
    # and what it sets there is copied back for outer middleware.
    around: dict[str, Any] = scope.setdefault("state", {})
    state: dict[str, Any] = {}

    async def send_with_token(message: Message) -> None:
        if message["type"] == "http.response.start":
            around.update(state)
            message = {**message, "headers": [*message.get("headers", ()), header]}
        try:
            await lazy_timeout(PAUSE_S, send(message))
        except TimeoutError:
            raise ConnectionError(f"the client read nothing of its response for {PAUSE_S:g} s") from None

    # Pass the same scope object on: outer middleware reads the matched route from it.
    scope["synod"] = {"key": key, "fencing_token": token}
    around["fencing_token"] = token
    scope["state"] = state = dict(around)
    try:
        await app(scope, receive, send_with_token)
    finally:
        around.update(state)

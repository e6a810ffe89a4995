"""The access log of `synod run`: one line for each request, written by the instance that the caller has reached.

uvicorn's own access log sees only the public port, so it misses requests that `Transport` sends to an internal port. The records
use uvicorn's logger and arguments, so handlers and formatters that were written for uvicorn work unchanged. Query strings are left
out because they often contain tokens.

Each line has the time until the response started. Health checks are not logged.
"""

import logging
import time
from functools import partial
from typing import Final
from urllib.parse import quote

from synod.framework.http.asgi import READY_PATH, App, Message, Receive, Scope, Send

_log: Final = logging.getLogger("uvicorn.access")

is_access_logged: Final = partial(_log.isEnabledFor, logging.INFO)

_MISDIRECTED: Final = 421
"""`Transport` sends such a request again, to the owner of its key."""

_WEBSOCKET_STATUS: Final = {"websocket.accept": 101, "websocket.close": 403}


def with_access_log(app: App) -> App:
    """Return an application that logs each request when its response starts, if the logger is enabled."""

    async def run(scope: Scope, receive: Receive, send: Send) -> None:
        if not is_access_logged() or not _is_logged(scope):
            await app(scope, receive, send)
            return
        client = "{}:{}".format(*scope["client"]) if scope.get("client") else "-"
        request = (client, scope.get("method", "GET"), quote(scope["path"], safe="/:@,;=+"), scope["http_version"])
        started = time.monotonic()
        is_written = False

        def write(status: int) -> None:
            nonlocal is_written
            if not is_written and status != _MISDIRECTED:
                elapsed_ms = (time.monotonic() - started) * 1000
                # uvicorn's formatter takes exactly five arguments.
                _log.info(f'%s - "%s %s HTTP/%s" %d {elapsed_ms:.0f} ms', *request, status)
            is_written = True

        async def send_and_log(message: Message) -> None:
            if not is_written:
                write(message.get("status") or _WEBSOCKET_STATUS.get(message["type"], 500))
            await send(message)

        try:
            await app(scope, receive, send_and_log)
        finally:
            write(500)  # the server's response if the application has sent none

    return run


def _is_logged(scope: Scope) -> bool:
    """Whether this is a caller's request, rather than a forwarded one or a health check."""
    if scope["type"] == "lifespan" or "synod.forwarded" in scope:
        return False
    return not (scope.get("method") in ("GET", "HEAD") and scope["path"].endswith(READY_PATH))

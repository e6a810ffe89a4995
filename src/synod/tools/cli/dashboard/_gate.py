"""Admits one browser to the port of `synod dashboard`, which every local user and every web page can connect to.

The one-time URL is exchanged for two secrets, and each later request needs both:

- A random path prefix. A browser sends a host's cookies to all of its ports, so another user's server on 127.0.0.1 would
  receive a cookie for `/`. The cookie is limited to this prefix, which that server does not know.
- The cookie. The prefix alone is not enough, because it is visible in the address bar.

The checks of `Host`, `Origin` and `Sec-Fetch-Site` reject DNS rebinding and the requests of other pages. `SameSite` cannot
replace them, because all ports of a host are one site.
"""

import re
import secrets
from collections.abc import Awaitable, Callable
from typing import Final
from urllib.parse import urlencode

from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.types import Receive, Scope, Send

COOKIE: Final = "synod-dashboard"

HEADERS: Final = {
    "Cache-Control": "no-store",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}

_LOOPBACK_HOST: Final = re.compile(r"(127\.0\.0\.1|localhost)(:[0-9]+)?")
"""Any port is accepted, because an SSH tunnel may change it."""


class Gate:
    """An ASGI application that passes on only the requests of the browser that first opened `login_path`.

    Args:
        forward: responds to an admitted request, given its path without the prefix.
        chroot: the chroot that the dashboard shows; empty for the whole cell.
    """

    def __init__(self, forward: Callable[[Request, str], Awaitable[Response]], *, chroot: str) -> None:
        self._forward = forward
        self._query = {"chroot": chroot} if chroot else {}
        self._token, self._prefix, self._cookie = (secrets.token_hex(16) for _ in range(3))
        self._is_token_used = False
        self.login_path = f"/?token={self._token}"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """See ASGI."""
        response = await self._respond(Request(scope, receive))
        response.headers.update(HEADERS)
        await response(scope, receive, send)

    async def _respond(self, request: Request) -> Response:
        prefix, _, path = request.scope["path"].removeprefix("/").partition("/")
        if _is_foreign(request, is_entry=not path):
            return _forbidden("This port accepts requests only from the dashboard's own page at 127.0.0.1.")
        if request.method == "GET" and _matches(request.query_params.get("token", ""), self._token):
            return self._log_in(request)
        if _matches(prefix, self._prefix) and _matches(request.cookies.get(COOKIE, ""), self._cookie):
            return await self._forward(request, f"/{path}")
        return _forbidden("This browser is not logged in. Run `synod dashboard`, and open the URL that it prints.")

    def _log_in(self, request: Request) -> Response:
        if "sec-purpose" in request.headers:
            return _forbidden("This URL works once, so it cannot be prefetched.")
        if self._is_token_used:
            return _forbidden(
                "This URL was already used. Restart `synod dashboard` to get a new one. If your browser did not open "
                "it, stop the command now: someone else has access until you do."
            )
        self._is_token_used = True
        query = urlencode(
            self._query | {name: value for name, value in request.query_params.items() if name != "token"}
        )
        response = RedirectResponse(f"/{self._prefix}/{'?' if query else ''}{query}", 303)
        # With `strict`, a browser that comes from the command's file would not send the cookie.
        response.set_cookie(COOKIE, self._cookie, path=f"/{self._prefix}/", httponly=True, samesite="lax")
        return response


def _is_foreign(request: Request, *, is_entry: bool) -> bool:
    """Whether another web page may have sent a request. A link from elsewhere may lead only to the entry page."""
    host = request.headers.get("host", "")
    if not _LOOPBACK_HOST.fullmatch(host) or request.headers.get("origin") not in (None, f"http://{host}"):
        return True
    is_link = is_entry and request.headers.get("sec-fetch-dest") == "document"
    return not is_link and request.headers.get("sec-fetch-site") not in (None, "none", "same-origin")


def _matches(given: str, secret: str) -> bool:
    return given.isascii() and secrets.compare_digest(given, secret)


def _forbidden(reason: str) -> Response:
    return PlainTextResponse(f"{reason}\n", 403)

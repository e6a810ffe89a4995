"""Warns of a proxy that serves HTTPS, but whose headers uvicorn ignores. The symptom would only be a 403 or a redirect loop."""

from typing import Final

from synod.framework.http.asgi import App, Receive, Scope, Send

from ._logging import log

_PEERS_MAX: Final = 10
"""Anyone can send the header, so the number of warnings is limited."""


def warning_of_untrusted_proxies(app: App) -> App:
    """Wrap the application that uvicorn calls. uvicorn has already applied the headers of each proxy that it trusts."""
    reported: set[str] = set()

    async def checked(scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("scheme") == "http" and (b"x-forwarded-proto", b"https") in scope["headers"] and scope["client"]:
            peer = scope["client"][0]
            if peer not in reported and len(reported) < _PEERS_MAX:
                reported.add(peer)
                log.warning(
                    "ignoring `X-Forwarded-Proto: https` from %s, so the application sees http, and forms and redirects "
                    "may fail. If that is your proxy, add its address to the environment variable FORWARDED_ALLOW_IPS, "
                    "and restart `synod run`.",
                    peer,
                )
        await app(scope, receive, send)

    return checked

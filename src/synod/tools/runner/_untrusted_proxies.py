"""Warns of a proxy that serves HTTPS, but whose headers uvicorn ignores. The symptom would only be a 403 or a redirect loop."""

from __future__ import annotations

from typing import Final

from uvicorn.middleware.proxy_headers import ProxyHeadersMiddleware

from ._logging import log

_PEERS_MAX: Final = 10
"""Anyone can send the header, so the number of warnings is limited."""

_reported: Final[set[str]] = set()


def warn_unless_trusted(app: object, peer: str) -> None:
    """Warn once if `app`, as uvicorn has loaded it, ignores the `X-Forwarded-Proto: https` that `peer` has sent."""
    if not isinstance(app, ProxyHeadersMiddleware) or peer in app.trusted_hosts:
        return
    if peer not in _reported and len(_reported) < _PEERS_MAX:
        _reported.add(peer)
        log.warning(
            "ignoring `X-Forwarded-Proto: https` from %s, so the application sees http, and forms and redirects may "
            "fail. If that is your proxy, add its address to the environment variable FORWARDED_ALLOW_IPS, and "
            "restart `synod run`.",
            peer,
        )

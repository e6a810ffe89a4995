"""Classifies the result of an HTTP request: whether a write was applied, and what it shows about the instance's health.

    response or exception                         a write was     the instance
    --------------------------------------------  --------------  -------------------------------------------------
    2xx                                           applied         is healthy
    3xx, 4xx                                      not applied     is healthy (redirects: `distributed_system._sender`)
    1xx, 5xx                                      maybe applied   failed
    ConnectError, ConnectTimeout                  not applied     refused
    ReadTimeout, WriteTimeout, ...                maybe applied   timed out
    ReadError, WriteError, RemoteProtocolError    maybe applied   broke the connection; if it was reused: failed
    InvalidURL, UnsupportedProtocol               not applied     has an unusable address, which counts as refused
    PoolTimeout, ProxyError                       not applied     never saw the request
    anything before a connection is free          not applied     never saw the request
    anything before the request's first byte      not applied     as for that exception above

`MEANINGS` lists the libraries' exceptions by name, so that one table serves both httpx2 and httpx. Start with
`classify_failure`.
"""

import importlib
from collections.abc import Awaitable, Callable
from types import ModuleType
from typing import Any, Final

from synod.base import UserError
from synod.framework.balance import Outcome
from synod.framework.http.peers import LOCAL_RESOURCE_ERRORS

LIBRARIES: Final = ("httpx2", "httpx")
"""The names of the HTTP client libraries, the preferred one first."""


IDLE_S: Final = 1.0
"""How long an idle connection is kept. Servers close theirs after 2 s (gunicorn), 5 s (uvicorn, Node) or more, and a
request that is sent at that moment is lost."""

MEANINGS: Final[dict[str, tuple[bool, Outcome]]] = {
    # name: (a write may have been applied, what it says about the instance)
    "ConnectError": (False, Outcome.REFUSED),
    "ConnectTimeout": (False, Outcome.REFUSED),
    "PoolTimeout": (False, Outcome.UNRELATED),
    "UnsupportedProtocol": (False, Outcome.REFUSED),
    "ProxyError": (False, Outcome.UNRELATED),
    "InvalidURL": (False, Outcome.REFUSED),
    "ReadTimeout": (True, Outcome.TIMEOUT),
    "WriteTimeout": (True, Outcome.TIMEOUT),
    "TimeoutException": (True, Outcome.TIMEOUT),
    "ReadError": (True, Outcome.BROKEN),
    "WriteError": (True, Outcome.BROKEN),
    "CloseError": (True, Outcome.BROKEN),
    "NetworkError": (True, Outcome.BROKEN),
    "RemoteProtocolError": (True, Outcome.BROKEN),
    "LocalProtocolError": (
        True,
        Outcome.UNRELATED,
    ),  # a body that does not match its header; see also `RequestProgress`
    "ProtocolError": (True, Outcome.BROKEN),
    "TransportError": (True, Outcome.BROKEN),
    "DecodingError": (True, Outcome.ERROR),  # there was a response, but its body is not gzip
    "SSEError": (True, Outcome.SUCCESS),  # there was a response, but it is not a stream of events
    "TooManyRedirects": (True, Outcome.SUCCESS),
    "HTTPStatusError": (True, Outcome.SUCCESS),
    "RequestError": (True, Outcome.UNRELATED),
    "HTTPError": (True, Outcome.UNRELATED),
    "CookieConflict": (True, Outcome.UNRELATED),
    "StreamConsumed": (True, Outcome.UNRELATED),  # caused by the caller's body, or by its use of the response
    "StreamClosed": (True, Outcome.UNRELATED),
    "ResponseNotRead": (True, Outcome.UNRELATED),
    "RequestNotRead": (True, Outcome.UNRELATED),
    "StreamError": (True, Outcome.UNRELATED),
}

_CAUSES_MAX: Final = 8

type Tracer = Callable[[str, dict[str, Any]], Awaitable[None]]


class RequestProgress:
    """How far a request got, as the HTTP library reports it through its `trace` extension.

    Args:
        is_traced: whether the transport supports this extension; a transport for tests does not.
        is_repeatable: whether the request may be sent twice: it changes nothing, and its body is still available.
        also: the caller's own trace function.
    """

    __slots__ = ("_also", "_is_repeatable", "is_begun", "is_reused", "is_sent")

    def __init__(self, *, is_traced: bool, is_repeatable: bool = False, also: Tracer | None = None) -> None:
        self.is_begun = not is_traced
        """Whether the request has a connection, or one is being opened. Until then it waits for another request to end."""
        self.is_sent = not is_traced
        """Whether the instance may have seen the request: its head was sent, at least in part."""
        self.is_reused = is_traced
        """Whether the connection was used by an earlier request."""
        self._is_repeatable = is_repeatable
        self._also = also

    def may_repeat(self, failure: Exception) -> bool:
        """Whether a kept connection was closed during a request that may be sent twice."""
        return self._is_repeatable and self.is_reused and _found(failure)[1] is Outcome.BROKEN

    def is_direct(self) -> None:
        """Note that the request goes to its instance without the HTTP library, and waits for no connection."""
        self.is_begun = True
        self.is_sent = self.is_reused = False

    async def __call__(self, event: str, info: dict[str, Any]) -> None:
        """Take an event of the HTTP library."""
        self.is_begun = True
        if event.startswith("connection.connect"):
            self.is_reused = False
        elif event.endswith("send_request_headers.started"):
            self.is_sent = True
        elif event.endswith("send_request_headers.failed") and "LocalProtocolError" in type(info["exception"]).__name__:
            self.is_sent = False  # a header that cannot be written, such as one with a line break
        if self._also is not None:
            await self._also(event, info)


def classify_failure(failure: BaseException, progress: RequestProgress) -> tuple[bool, Outcome]:
    """Whether a write may have been applied, and what the failure says about the instance."""
    is_unknown, outcome = _found(failure)
    if outcome is Outcome.REFUSED:
        return False, Outcome.UNRELATED if _is_own_shortage(failure) else outcome
    if not progress.is_begun:
        return False, Outcome.UNRELATED
    if outcome is Outcome.BROKEN and progress.is_reused:
        outcome = Outcome.ERROR  # perhaps it closed an idle connection; a dead instance refuses the next connection
    return is_unknown and progress.is_sent, outcome


def _found(failure: BaseException) -> tuple[bool, Outcome]:
    for kind in type(failure).__mro__:
        found = MEANINGS.get(kind.__name__)
        if found is not None:
            return found
    return True, Outcome.UNRELATED if isinstance(failure, Exception) else Outcome.CANCELLED


def _is_own_shortage(failure: BaseException) -> bool:
    cause: BaseException | None = failure
    for _ in range(_CAUSES_MAX):
        if cause is None:
            return False
        if isinstance(cause, OSError) and cause.errno in LOCAL_RESOURCE_ERRORS:
            return True
        cause = cause.__cause__ or cause.__context__
    return False


def http_module() -> ModuleType:
    """The installed HTTP client library.

    Raises:
        UserError: neither httpx2 nor httpx is installed.
    """
    for name in LIBRARIES:
        try:
            return importlib.import_module(name)
        except ModuleNotFoundError:
            continue
    raise UserError("talking to instances over HTTP needs an HTTP client: pip install httpx2")

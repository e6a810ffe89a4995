"""Adapts a service to what surrounds it: the ASGI server, outer middleware, and the web framework."""

from synod.framework._loops import on_loop

from ._exits import contain_exits, exit_as_error, is_in_request, unkeyed_request
from ._expected_errors import expected
from ._generator_hook import FirstIterationHook, close_streams, install_generator_hook
from ._lifespan import Lifespan, StartupGate
from ._middleware_deadline import DEADLINE_IN_SCOPE, MiddlewareDeadline
from ._probe import probe, unreachable
from ._request_watches import RequestWatches, release_with_request
from ._server_cell import SUPERVISOR_CELL, server_cell
from ._servers import server_of_worker
from ._site_calls import RETRY_AFTER_S, SiteCalls
from ._startup_code import has_lifespan
from ._workers import become_only_worker
from ._wsgi import THREAD_WAIT_S, WsgiAdapter, as_asgi

__all__ = [
    "DEADLINE_IN_SCOPE",
    "RETRY_AFTER_S",
    "SUPERVISOR_CELL",
    "THREAD_WAIT_S",
    "FirstIterationHook",
    "Lifespan",
    "MiddlewareDeadline",
    "RequestWatches",
    "SiteCalls",
    "StartupGate",
    "WsgiAdapter",
    "as_asgi",
    "become_only_worker",
    "close_streams",
    "contain_exits",
    "exit_as_error",
    "expected",
    "has_lifespan",
    "install_generator_hook",
    "is_in_request",
    "on_loop",
    "probe",
    "release_with_request",
    "server_cell",
    "server_of_worker",
    "unkeyed_request",
    "unreachable",
]

"""Adapts a service to what surrounds it: the ASGI server, outer middleware, and the web framework."""

lazy from synod.framework._loops import on_loop

lazy from ._exits import contain_exits, exit_as_error, is_in_request, unkeyed_request
lazy from ._expected_errors import expected
lazy from ._generator_hook import FirstIterationHook, close_streams, install_generator_hook
lazy from ._lifespan import Lifespan, StartupGate
lazy from ._middleware_deadline import DEADLINE_IN_SCOPE, MiddlewareDeadline
lazy from ._probe import probe, unreachable
lazy from ._request_watches import RequestWatches, release_with_request
lazy from ._server_cell import SUPERVISOR_CELL, server_cell
lazy from ._servers import server_of_worker
lazy from ._site_calls import RETRY_AFTER_S, SiteCalls
lazy from ._startup_code import has_lifespan
lazy from ._workers import become_only_worker
lazy from ._wsgi import THREAD_WAIT_S, WsgiAdapter, as_asgi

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

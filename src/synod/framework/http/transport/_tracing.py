"""Reports each request to a service to telemetry: one span, with an event for each failed attempt."""

import time
from collections.abc import Awaitable
from contextvars import ContextVar
from typing import Any, Final

from synod.base import Span, hook, measure
from synod.runtime.contexts import uninherited

EXTENSION: Final = "synod"
"""On a request: `extensions={"synod": {"key": b"...", "read": True}}`. On a response: the instance that responded."""

_span: ContextVar[Span | None] = uninherited(ContextVar("synod_request_span", default=None))


def failed_attempt(instance: str, failure: Exception) -> None:
    """Note an attempt after which the request may be sent to another instance."""
    present = _span.get()
    if present is not None:
        present.event("attempt failed", instance=instance, error=type(failure).__name__)


async def observed(service: str, request: Any, sending: Awaitable[Any]) -> Any:  # noqa: ANN401 - of either library
    """Wait for the response to a request, and tell how it went.

    Args:
        service: its name.
        request: gets the headers that continue the trace in the service.
        sending: sends the request, and returns the response.
    """
    began = time.perf_counter()
    sink = hook.sink
    assert sink is not None, "the caller has checked it"
    with sink.client_span(f"request {service}", {"service": service}) as present:
        request.headers.update(sink.trace_headers())
        token = _span.set(present)
        answered: dict[str, Any] = {}
        outcome = "cancelled"
        try:
            response = await sending
            answered = response.extensions.get(EXTENSION) or {}
            outcome = f"{response.status_code // 100}xx"
        except Exception as failure:
            outcome = type(failure).__name__
            raise
        finally:
            _span.reset(token)
            instance, attempts = answered.get("endpoint", ""), answered.get("attempts", 0)
            present.set(outcome=outcome, instance=instance, attempts=attempts)
            measure(
                "request.duration", time.perf_counter() - began, service=service, instance=instance, outcome=outcome
            )
            if attempts:
                measure("request.attempts", attempts, service=service, outcome=outcome)
    return response

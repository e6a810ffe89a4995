"""The plug-in point for metrics and traces, which are discarded unless the application uses OpenTelemetry.

Other packages call `measure` and `span` and never import OpenTelemetry. If the application has imported it when it connects,
`synod.telemetry` sets the sink. Otherwise a call costs one comparison with None.

Hot paths inline that comparison: `if hook.sink is not None: hook.sink.measure(...)`.
"""

import contextlib
from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Final, Protocol

type Attributes = Mapping[str, str | int | float | bool]


class Span(Protocol):
    """A span that has started."""

    def set(self, **attributes: str | float | bool) -> None:
        """Add attributes that were not known at the beginning."""
        ...

    def event(self, name: str, **attributes: str | float | bool) -> None:
        """Add something that happened within the span."""
        ...


class Sink(Protocol):
    """The receiver of metrics and spans."""

    def measure(self, name: str, value: float, attributes: Attributes) -> None:
        """Record a value of a metric; for a counter, add to it."""
        ...

    def span(self, name: str, attributes: Attributes, *, is_root: bool) -> AbstractContextManager[Span]:
        """Open a span that ends with the block."""
        ...

    def client_span(self, name: str, attributes: Attributes) -> AbstractContextManager[Span]:
        """Open the span of a request to another process."""
        ...

    def server_span(
        self, name: str, attributes: Attributes, headers: Mapping[str, str]
    ) -> AbstractContextManager[Span]:
        """Open the span that serves a request, as a child of the span whose `trace_headers` these are."""
        ...

    def trace_headers(self) -> Mapping[str, str]:
        """Return the HTTP headers that make the current span the parent of the spans in another process."""
        ...

    def waited(self, name: str, seconds: float, attributes: Attributes) -> None:
        """Record a span that ends now."""
        ...


class Hook:
    """Holds the sink, if there is one."""

    __slots__ = ("sink",)

    def __init__(self) -> None:
        self.sink: Sink | None = None


hook: Final = Hook()


class _NoSpan:
    def set(self, **attributes: str | float | bool) -> None:
        pass

    def event(self, name: str, **attributes: str | float | bool) -> None:
        pass


_NO_SPAN: Final = contextlib.nullcontext(_NoSpan())


def measure(name: str, value: float = 1, **attributes: str | float | bool) -> None:
    """Record a value of a metric that is in the table of docs/reference/metrics.md.

    Args:
        name: such as "job.duration", without the "synod." that OpenTelemetry sees.
        value: in the unit of the table; for a counter, what is added.
        attributes: few different values each, never a key or an id.
    """
    if hook.sink is not None:
        hook.sink.measure(name, value, attributes)


def span(name: str, *, is_root: bool = False, **attributes: str | float | bool) -> AbstractContextManager[Span]:
    """Open a span for a `with` block. An exception that leaves the block marks it as failed.

        with span("job nightly", is_root=True, due=tick) as run:
            run.set(outcome="done")

    Args:
        name: few different values: no key and no id.
        is_root: begin a trace of its own.
        attributes: any values.
    """
    return _NO_SPAN if hook.sink is None else hook.sink.span(name, attributes, is_root=is_root)

"""The `synod.base` sink that forwards measurements to the OpenTelemetry API.

The API's instruments do nothing until the application configures an SDK, which it may do before or after this.

Metrics are not skipped while no SDK is configured, because only the provider's class would reveal that. FastAPI imports
the API, and thereby turns them on.
"""

import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from opentelemetry import context, metrics, propagate, trace
from opentelemetry.context import Context

from synod.base import Attributes, Span
from synod.runtime.version import __version__

from ._metrics import METRICS

VALUES_MAX: Final = 200
"""Maximum number of different values of one attribute of a metric. Each costs memory here and in the database behind;
further ones are counted as `OTHER`."""

OTHER: Final = "other"

RESERVED: Final = frozenset({"job", "instance"})
"""Labels that Prometheus sets itself, from the resource. Attributes with these names get the prefix `synod.`."""

DURATIONS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 3600)
"""Upper bounds of the histograms of durations. OpenTelemetry's own are meant for milliseconds."""


class OpenTelemetry:
    """Creates an instrument for each metric, and records measurements in it.

    Args:
        meter: makes the instruments.
        tracer: makes the spans.
    """

    def __init__(self, meter: metrics.Meter, tracer: trace.Tracer) -> None:
        self._tracer = tracer
        self._keeps_reserved = os.environ.get("SYNOD_OTEL_OLD_ATTRIBUTES") == "1"
        self._record: dict[str, Callable[[float, Attributes], None]] = {}
        self._values: dict[tuple[str, str], set[object]] = {}
        for name, metric in METRICS.items():
            if metric.kind == "counter":
                self._record[name] = meter.create_counter(f"synod.{name}", metric.unit, metric.what).add
            elif metric.kind == "gauge":
                self._record[name] = meter.create_up_down_counter(f"synod.{name}", metric.unit, metric.what).add
            else:
                bounds = DURATIONS_S if metric.unit == "s" else None
                self._record[name] = meter.create_histogram(
                    f"synod.{name}", metric.unit, metric.what, explicit_bucket_boundaries_advisory=bounds
                ).record

    def measure(self, name: str, value: float, attributes: Attributes) -> None:
        """Record a value; further values of an attribute than the maximum become `OTHER`."""
        for attribute, said in attributes.items():
            known = self._values.get((name, attribute))
            if known is None:
                known = self._values[name, attribute] = set()
            if said not in known:
                if len(known) < VALUES_MAX:
                    known.add(said)
                else:
                    attributes = {**attributes, attribute: OTHER}
        for reserved in RESERVED & attributes.keys():
            attributes = {**attributes, f"synod.{reserved}": attributes[reserved]}
            if not self._keeps_reserved:
                del attributes[reserved]
        self._record[name](value, attributes)

    @contextmanager
    def span(self, name: str, attributes: Attributes, *, is_root: bool) -> Iterator[Span]:
        """Open a span that is the current one within the block."""
        with self._tracer.start_as_current_span(
            name, Context() if is_root else None, attributes=_prefixed(attributes)
        ) as span:
            yield _Span(span)

    @contextmanager
    def client_span(self, name: str, attributes: Attributes) -> Iterator[Span]:
        """Open a span of the kind CLIENT that is the current one within the block."""
        kind = trace.SpanKind.CLIENT
        with self._tracer.start_as_current_span(name, kind=kind, attributes=_prefixed(attributes)) as span:
            yield _Span(span)

    @contextmanager
    def server_span(self, name: str, attributes: Attributes, headers: Mapping[str, str]) -> Iterator[Span]:
        """Open a span of the kind SERVER that is the current one within the block. The caller's baggage applies too."""
        kind, attached = trace.SpanKind.SERVER, context.attach(propagate.extract(headers))
        try:
            with self._tracer.start_as_current_span(name, kind=kind, attributes=_prefixed(attributes)) as span:
                yield _Span(span)
        finally:
            context.detach(attached)

    def trace_headers(self) -> Mapping[str, str]:
        """Return the headers of the program's propagators, by default `traceparent`, `tracestate` and `baggage`."""
        headers: dict[str, str] = {}
        propagate.inject(headers)
        return headers

    def waited(self, name: str, seconds: float, attributes: Attributes) -> None:
        """Record a span that ends now, below the current one."""
        began = time.time_ns() - int(seconds * 1e9)
        self._tracer.start_span(name, attributes=_prefixed(attributes), start_time=began).end()


class _Span:
    def __init__(self, span: trace.Span) -> None:
        self._span = span

    def set(self, **attributes: str | float | bool) -> None:
        self._span.set_attributes(_prefixed(attributes))

    def event(self, name: str, **attributes: str | float | bool) -> None:
        self._span.add_event(name, _prefixed(attributes))


def _prefixed(attributes: Attributes) -> dict[str, str | int | float | bool]:
    return {f"synod.{name}": value for name, value in attributes.items()}


def sink() -> OpenTelemetry:
    """Return the sink for `synod.base`."""
    return OpenTelemetry(metrics.get_meter("synod", __version__), trace.get_tracer("synod", __version__))

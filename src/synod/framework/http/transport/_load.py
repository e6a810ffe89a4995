"""Measures the load of this instance, and reports it to callers in a response header.

The header uses ORCA's text format, which Envoy and clients with gRPC-style weights also understand:

    endpoint-load-metrics: TEXT cpu_utilization=0.31, rps_fractional=120.5, eps=0.5

As in Envoy, `name:value` is accepted for `name=value`, and so is the JSON form:

    endpoint-load-metrics: JSON {"cpu_utilization": 0.31, "rps_fractional": 120.5}

Ref: gRPC A51; xds.data.orca.v3.OrcaLoadReport; Envoy, source/common/orca. Only the fields that balance.LoadReport has
are read.
"""

import json
import math
import re
import time
from typing import Final

from synod.base import SECOND, Micros
from synod.framework.balance import LoadReport
from synod.framework.http.asgi import LOAD_HEADER, App, Message, Receive, Scope, Send

WINDOW: Final = SECOND  # covers several requests; clients after gRPC A58 use a report at most once a second
REPORT_BYTES_MAX: Final = 4096  # a report is one line; a longer header is ignored

_PAIR: Final = re.compile("[=:]")
_CAPITAL: Final = re.compile("[A-Z]")


class LoadMeter:
    """Requests in flight, requests and errors per second, and utilization, over the last full window.

    Sans-IO: the time and the CPU time of the process are arguments. Utilization is CPU time divided by wall time, from 0 to
    1, where 1 is one core, because an event loop cannot use more.
    """

    __slots__ = ("_began", "_cpu_began", "_errors", "_report", "_requests", "in_flight")

    def __init__(self) -> None:
        self.in_flight = 0
        self._began: Micros | None = None
        self._cpu_began: Micros = 0
        self._requests = 0
        self._errors = 0
        self._report: LoadReport | None = None

    def started(self) -> None:
        """Count the start of a request."""
        self.in_flight += 1

    def ended(self, *, is_error: bool) -> None:
        """Count the end of a request."""
        self.in_flight -= 1
        self._requests += 1
        self._errors += is_error

    def report(self, now: Micros, cpu: Micros) -> LoadReport | None:
        """The load in the last full window, or None before the end of the first one.

        Args:
            now: the current time.
            cpu: the CPU time that the process has used.
        """
        if self._began is None:
            self._begin(now, cpu)
        elapsed = now - (self._began or 0)
        if elapsed >= WINDOW:
            seconds = elapsed / SECOND
            self._report = LoadReport(
                utilization=(cpu - self._cpu_began) / elapsed,
                requests_per_second=self._requests / seconds,
                errors_per_second=self._errors / seconds,
            )
            self._begin(now, cpu)
        return self._report

    def _begin(self, now: Micros, cpu: Micros) -> None:
        self._began, self._cpu_began = now, cpu
        self._requests = self._errors = 0


def format_report(report: LoadReport) -> str:
    """The header's value."""
    return (
        f"TEXT cpu_utilization={report.utilization:.4f}, rps_fractional={report.requests_per_second:.2f}, "
        f"eps={report.errors_per_second:.2f}"
    )


def parse_report(header: str | None) -> LoadReport | None:
    """Parse the header's value. None if it is missing or malformed: a report is only a hint."""
    if header is None or len(header) > REPORT_BYTES_MAX:
        return None
    try:
        if header.startswith("TEXT "):
            fields = _text_fields(header[5:])
        elif header.startswith("JSON "):
            fields = _json_fields(header[5:])
        else:
            return None
    except ValueError, TypeError, RecursionError, OverflowError:
        return None
    if not fields or not all(math.isfinite(value) and value >= 0.0 for value in fields.values()):
        return None
    # A58: application_utilization if set, else cpu_utilization.
    utilization = fields.get("application_utilization") or fields.get("cpu_utilization", 0.0)
    return LoadReport(utilization, fields.get("rps_fractional", 0.0), fields.get("eps", 0.0))


def _text_fields(text: str) -> dict[str, float]:
    """The pairs between commas; each is split at its first `=` or `:`.

    Raises:
        ValueError: one of the parts is not a pair of a name and a number.
    """
    fields = {}
    for part in text.split(","):
        name, value = _PAIR.split(part, maxsplit=1)
        fields[name.strip()] = float(value)
    return fields


def _json_fields(text: str) -> dict[str, float]:
    """The numbers of a JSON object. Its names may have protobuf's form, as in `cpuUtilization`.

    Raises:
        ValueError, TypeError: the text is not such an object.
    """
    document = json.loads(text)
    if not isinstance(document, dict):
        raise TypeError("a report is an object")
    return {
        _CAPITAL.sub(lambda capital: "_" + capital[0].lower(), name): float(value)
        for name, value in document.items()
        if not isinstance(value, dict)  # custom metrics of the application
    }


class LoadReports:
    """ASGI middleware that reports this instance's load to clients that use the `weighted` policy.

    It adds the header `endpoint-load-metrics` to responses, with the CPU utilization, request rate and error rate of
    the last measurement window, which lasts at least one second. The format is ORCA, which Envoy also reads.

    Args:
        app: The ASGI application to wrap. Make `LoadReports` the outermost middleware, so that it also counts requests
            that are waiting for a lock.

    Example:
        ```python
        from synod.service import LoadReports

        app = LoadReports(app)
        ```
    """

    def __init__(self, app: App) -> None:
        self._app = app
        self.meter = LoadMeter()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the application, count the request, and add the report."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        meter = self.meter
        status = 500  # if the application raises before it sends a response

        async def send_with_report(message: Message) -> None:
            nonlocal status
            if message["type"] == "http.response.start":
                status = message["status"]
                report = meter.report(time.monotonic_ns() // 1_000, time.process_time_ns() // 1_000)
                if report is not None:
                    header = (LOAD_HEADER.encode(), format_report(report).encode())
                    message = {**message, "headers": [*message.get("headers", ()), header]}
            await send(message)

        meter.started()
        try:
            await self._app(scope, receive, send_with_report)
        finally:
            meter.ended(is_error=status >= 500)

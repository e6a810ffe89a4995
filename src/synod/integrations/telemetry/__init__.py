"""Exports synod's metrics and spans to OpenTelemetry.

`synod.base` imports this package when an application that has imported OpenTelemetry connects to a cell. `METRICS`
lists the metrics, and `OpenTelemetry` records them.
"""

from __future__ import annotations

from ._metrics import METRICS, Metric
from ._opentelemetry import OpenTelemetry, sink

__all__ = ["METRICS", "Metric", "OpenTelemetry", "sink"]

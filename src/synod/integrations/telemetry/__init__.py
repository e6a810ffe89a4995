"""Sends what synod measures to OpenTelemetry.

`synod.base` imports this room when a program that has imported OpenTelemetry connects to a cell. Read `METRICS`, then
`OpenTelemetry`.
"""

from __future__ import annotations

from ._metrics import METRICS, Metric
from ._opentelemetry import OpenTelemetry, sink

__all__ = ["METRICS", "Metric", "OpenTelemetry", "sink"]

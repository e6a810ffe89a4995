"""Exports synod's metrics and spans to OpenTelemetry, if the application uses that library. Nothing here is public.

Each connect calls `find_telemetry`. `_metrics` lists the metrics, and `_opentelemetry` records them.
"""

lazy from ._detection import find_telemetry

__all__ = ["find_telemetry"]

"""Makes OpenTelemetry the sink of `synod.base`, without loading it for a program that does not use it."""

import contextlib

from synod.base import hook
from synod.runtime.imports import when_imported


def find_telemetry() -> None:
    """Send measurements to OpenTelemetry once this program has imported it. This never fails."""
    when_imported("opentelemetry", _use_opentelemetry)


def _use_opentelemetry() -> None:
    if hook.sink is None:
        with contextlib.suppress(Exception):  # another package of this name, or too old a version
            from ._opentelemetry import sink

            hook.sink = sink()

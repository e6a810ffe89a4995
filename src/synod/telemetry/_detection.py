"""Makes OpenTelemetry the sink of `synod.base`, without loading it for a program that does not use it."""

import contextlib
import sys

from synod.base import hook


def find_telemetry() -> None:
    """Send measurements to OpenTelemetry if this program has imported it. This never fails."""
    if hook.sink is None and "opentelemetry" in sys.modules:
        with contextlib.suppress(Exception):  # another package of this name, or too old a version
            from ._opentelemetry import sink

            hook.sink = sink()

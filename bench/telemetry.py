"""What telemetry costs for each operation: `python -m bench.telemetry`, with `opentelemetry-sdk` installed.

The client reads from a cell that runs in another thread, and only the CPU time of the client's thread counts. Three ways
take turns, so that a busy machine slows all of them: without OpenTelemetry, with its API alone, and with an SDK that keeps
histograms in memory. The figure is the median difference to the first one.
"""

from __future__ import annotations

import asyncio
import statistics
import time

from opentelemetry import metrics, trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider

import synod
from synod.base import Sink, hook
from synod.integrations.telemetry import OpenTelemetry

ROUNDS = 60
AT_ONCE = 500


async def main() -> None:
    """Print a line for each way."""
    sinks: dict[str, Sink | None] = {
        "without OpenTelemetry": None,
        "API alone": OpenTelemetry(metrics.get_meter("synod"), trace.get_tracer("synod")),
        "SDK": OpenTelemetry(
            MeterProvider([InMemoryMetricReader()]).get_meter("synod"), TracerProvider().get_tracer("synod")
        ),
    }
    with synod.local() as server:
        async with synod.connect(server.hosts) as cell:
            costs: dict[str, list[float]] = {name: [] for name in sinks}
            for _ in range(ROUNDS):
                for name, sink in sinks.items():
                    hook.sink = sink
                    began = time.thread_time()
                    await asyncio.gather(*(cell.exists("/") for _ in range(AT_ONCE)))
                    costs[name].append((time.thread_time() - began) / AT_ONCE * 1e6)
            base = costs["without OpenTelemetry"]
            print(f"an operation of the client, without OpenTelemetry: {statistics.median(base):.1f} us")
            for name in ("API alone", "SDK"):
                more = statistics.median(a - b for a, b in zip(costs[name], base, strict=True))
                print(f"{name}: {more:+.1f} us")
    for name, sink in sinks.items():
        hook.sink = sink
        began = time.thread_time()
        for _ in range(AT_ONCE * 10):
            with synod.base.span("request orders", service="orders"):
                pass
        print(f"a span, {name}: {(time.thread_time() - began) / AT_ONCE / 10 * 1e6:.1f} us")
    began = time.thread_time()
    for _ in range(1_000_000):
        if hook.sink is None:
            pass
    print(f"the comparison with None: {(time.thread_time() - began) * 1e3:.0f} ns")


if __name__ == "__main__":
    asyncio.run(main())

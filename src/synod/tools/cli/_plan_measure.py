"""Measure the write latency of a temporary cell on this machine, for `synod plan --measure`."""

import asyncio
import tempfile
import time
from pathlib import Path
from typing import Final

from synod.base import UserError
from synod.runtime.paths import is_directory
lazy from synod.client import connect
lazy from synod.tools.demo import Replicas

MEASURE_S: Final = 5.0

WARM_WRITES: Final = 20

VALUE: Final = b"x" * 100


def write_ms(below: str) -> float:
    """Return the median time of a lone write, in milliseconds, with the cell's data on the disk of this directory."""
    if not is_directory(Path(below)):
        raise UserError(f"{below} is not a directory. Specify a directory on the disk that the replicas will use.")
    with tempfile.TemporaryDirectory(prefix="synod-plan-", dir=below) as directory:
        cell = Replicas(Path(directory))
        try:
            return asyncio.run(_median_ms(cell.hosts))
        finally:
            cell.stop()


async def _median_ms(hosts: str) -> float:
    async with connect(hosts) as cell:
        await cell.create("/measured", VALUE)
        for _ in range(WARM_WRITES):
            await cell.set("/measured", VALUE)
        took = []
        until = time.perf_counter() + MEASURE_S
        while (began := time.perf_counter()) < until:
            await cell.set("/measured", VALUE)
            took.append(time.perf_counter() - began)
    return 1_000 * sorted(took)[len(took) // 2]

"""For how long a key cannot be written when an instance of a `synod.Service` or a replica of its cell ends.

Each key has a writer of its own, which sends the next write through `synod.Transport` as soon as the last one was answered,
and tries again after a failure. The *gap* of a key is the longest time between two answers, from the event until
`WATCHED_S` later. The row without an event shows what the machine and the load alone do.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Final

import httpx2

import synod

from ._keyed_app import SERVICE, TEMPLATE
from .peers import SynodCell

KEYS: Final = 12
INSTANCES: Final = 3
PAUSE_S: Final = 0.01
"""Between two writes to a key, so that the load does not hide short gaps."""
WATCHED_S: Final = 8.0
"""Twice the session timeout of an instance, after which its keys are free without a supervisor."""
READY_S: Final = 60.0


class _Run:
    """`synod run` with some instances."""

    def __init__(self, hosts: str, log: Path, instances: int) -> None:
        self._log = log
        command = [
            sys.executable,
            "-m",
            "synod",
            "run",
            "bench._keyed_app:answer",
            "--name",
            SERVICE,
            "--key",
            TEMPLATE,
        ]
        with log.open("ab") as output:
            self._process = subprocess.Popen(
                [*command, "--instances", str(instances), "--port", "0", "--linger", "0.2", "--cell", hosts],
                stdout=output, stderr=subprocess.STDOUT,
            )  # fmt: skip

    def wait_said(self, text: str) -> None:
        """Wait for a message.

        Raises:
            RuntimeError: it does not come.
        """
        until = time.monotonic() + READY_S
        while text not in self._log.read_text():
            if time.monotonic() > until or self._process.poll() is not None:
                raise RuntimeError(f"synod run did not say {text!r}: {self._log.read_text()[-2_000:]}")
            time.sleep(0.02)  # between two looks at another process

    def pids(self) -> list[int]:
        """Return the ids of the instances."""
        pid = self._process.pid
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]

    def kill_instance(self) -> None:
        """Kill an instance; its supervisor sees that."""
        os.kill(self.pids()[0], signal.SIGKILL)

    def kill_all(self) -> None:
        """Kill the supervisor and its instances, as when a machine ends."""
        pids = self.pids()
        self._process.kill()
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):  # it ends with its supervisor
                os.kill(pid, signal.SIGKILL)

    def restart(self) -> None:
        """Replace the instances one by one."""
        self._process.send_signal(signal.SIGHUP)
        self.wait_said("all instances were restarted")

    def stop(self) -> None:
        """End everything."""
        self._process.terminate()
        self._process.wait()


async def _write(client: httpx2.AsyncClient, key: int, answered: list[float]) -> None:
    """Write to a key again and again, and note when it was answered."""
    while True:
        with contextlib.suppress(httpx2.TransportError):
            answer = await client.post(f"synod://{SERVICE}/items/{key}", content=b"{}")
            if answer.status_code == 200:
                answered.append(time.monotonic())
        await asyncio.sleep(PAUSE_S)


async def _gaps(hosts: str, event: Callable[[], object]) -> list[float]:
    """Return the longest gap of each key in seconds, for an event that happens under load."""
    answered: list[list[float]] = [[] for _ in range(KEYS)]
    async with (
        synod.Cell(hosts) as cell,
        httpx2.AsyncClient(mounts={"synod://": synod.Transport(cell, http=httpx2)}, timeout=10.0) as client,
    ):
        writers = [asyncio.create_task(_write(client, key, answered[key])) for key in range(KEYS)]
        while not all(len(times) > 10 for times in answered):  # noqa: ASYNC110 -- other processes answer, and set no event
            await asyncio.sleep(0.05)
        began = time.monotonic()
        await asyncio.to_thread(event)
        await asyncio.sleep(WATCHED_S)
        for writer in writers:
            writer.cancel()
        await asyncio.wait(writers)
    found = []
    for times in answered:
        first = next(at for at, moment in enumerate(times) if moment > began) - 1
        seen = [*times[first:], time.monotonic()]
        found.append(max(later - earlier for earlier, later in pairwise(seen)))
    return found


def _kill_leader(cell: SynodCell) -> None:
    """Kill the leader, and start the replica again."""
    leader = cell.leader()
    assert leader is not None
    cell.processes.kill(leader)
    cell.processes.start(leader)


def measure_gaps(turns: int) -> Mapping[str, Sequence[Sequence[float]]]:
    """Return the gaps of all keys for each event and turn."""
    found: dict[str, list[list[float]]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="synod-bench-") as name:
        for turn in range(turns):
            directory = Path(name, str(turn))
            with SynodCell(directory, 3) as cell:
                one = _Run(cell.hosts, directory / "one", 1)
                others = _Run(cell.hosts, directory / "others", INSTANCES - 1)
                try:
                    one.wait_said("SIGHUP restarts")
                    others.wait_said("SIGHUP restarts")
                    events: dict[str, Callable[[], object]] = {
                        "nothing": lambda: None,
                        "the cell's leader is killed": partial(_kill_leader, cell),
                        "all instances are restarted (SIGHUP)": others.restart,
                        "an instance is killed": others.kill_instance,
                        "an instance is killed with its `synod run`": one.kill_all,
                    }
                    for event, cause in events.items():
                        print(f"{event}, {turn + 1} of {turns}", file=sys.stderr)
                        found[event].append(asyncio.run(_gaps(cell.hosts, cause)))
                finally:
                    one.stop()
                    others.stop()
    return found


def gaps_table(found: Mapping[str, Sequence[Sequence[float]]]) -> str:
    """Format the gaps as a table."""
    lines = ["| event | median key, ms | worst key: median turn | worst turn |", "| --- | ---: | ---: | ---: |"]
    for event, turns in found.items():
        middle = median(gap for gaps in turns for gap in gaps)
        worst = [max(gaps) for gaps in turns]
        lines.append(f"| {event} | {1e3 * middle:,.0f} | {1e3 * median(worst):,.0f} | {1e3 * max(worst):,.0f} |")
    return "\n".join(lines)

"""Run the demo: start the processes in an empty directory, send the load, inject the faults, and run the audit."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, Final, Literal

from synod.client import Cell, connect
from synod.formats.state import Layout
from synod.framework.http.transport import http_module
from synod.framework.state.cell import Quotas
from synod.runtime import platform
lazy from synod.server import event_loop, free_ports

from ._app import SERVICE
from ._history import History
from ._load import Load
from ._processes import Instance, Replicas
from ._progress import Progress
from ._stream import LedgerRequest, generate, read_stream

INSTANCES: Final = ("a", "b", "c")
KILLED: Final = "b"
RESTARTED: Final = "c"
INTERRUPTED: Final = 130
WRITE_BYTES_MAX: Final = 8_192
"""The most that one write adds to a quota: a new item whose sku has 1,000 bytes, all of which JSON must escape."""

type Broken = Literal["guard", "duplicates"]
"""A safeguard that can be turned off, to see the audit fail."""


def run(
    *,
    requests: str | None = None,
    keep: bool = False,
    seed: int = 0,
    json: bool = False,
    broken: Broken | None = None,
) -> int:
    """Run the demo; return 0 if the audit holds, 1 if it fails, and 130 after Ctrl-C.

    Args:
        requests: a file of JSON lines, or `-` for standard input. The answers are printed before the report, one a line
            in the same order; with `json`, they are part of it. None generates 20,000 requests.
        keep: continue to serve after the audit, until Ctrl-C.
        seed: for the generated requests and the balancer.
        json: print the report as one JSON document.
        broken: a safeguard to turn off, to see the audit fail.

    Raises:
        UserError: the requests cannot be used, or no HTTP client is installed; nothing was started.
        NotStarted: a process did not start; everything was stopped again.
    """
    http_module()
    stream = read_stream(requests) if requests is not None else generate(seed=seed)
    directory = Path(tempfile.mkdtemp(prefix="synod-demo-"))
    demo = Demo(directory, stream, seed=seed, json=json, broken=broken, answers=requests is not None)
    code = None
    try:
        code = demo.run(keep=keep)
    except KeyboardInterrupt:
        sys.stderr.write("\nstopped\n")
        return INTERRUPTED
    finally:
        demo.stop()
        if code in (0, None):
            shutil.rmtree(directory, ignore_errors=True)
        else:
            sys.stderr.write(f"the history, the cell's data and the logs are kept in {directory}\n")
    return code


class Demo:
    """One run: the processes, the load, the restart and the kills.

    Args:
        directory: for all files.
        stream: the requests.
        seed: for the balancer.
        json: print the report as JSON.
        broken: the safeguard to turn off.
        answers: print the response to each request.
    """

    def __init__(
        self,
        directory: Path,
        stream: Sequence[LedgerRequest],
        *,
        seed: int,
        json: bool,
        broken: Broken | None,
        answers: bool = False,
    ) -> None:
        self._directory = directory
        self._stream = stream
        self._seed = seed
        self._json = json
        self._broken = broken
        self._answers = answers
        self._replicas: Replicas | None = None
        self._instances: dict[str, Instance] = {}

    def run(self, *, keep: bool) -> int:
        """Start everything, send the requests, and audit the result; return the exit code."""
        signal.signal(signal.SIGTERM, _interrupt)  # stops as Ctrl-C does
        replicas = self._replicas = Replicas(self._directory)
        self._start(replicas.hosts)
        self._say(f"cell       {replicas.hosts}")
        for name, instance in self._instances.items():
            self._say(f"instance {name} {instance.address}")
        with asyncio.Runner(loop_factory=event_loop()) as runner:
            gave_up = runner.run(self._load(replicas))
        code = self._audit(replicas)
        if gave_up:
            self._say(f"{gave_up} requests never got a response")
            code = 1
        if keep:
            item = f"{self._instances[INSTANCES[0]].address}/items/sku-0"
            self._say(f"curl {item}")
            self._say(f"""curl -X PUT -d '{{"op": "reserve", "quantity": 2}}' {item}""")
            self._say("still serving; press Ctrl-C to stop everything")
            while True:
                time.sleep(3600)
        return code

    def stop(self) -> None:
        """End everything that runs."""
        for instance in self._instances.values():
            instance.terminate()
        for instance in self._instances.values():
            instance.wait()
        if self._replicas is not None:
            self._replicas.stop()

    def _say(self, text: str) -> None:
        sys.stderr.write(text + "\n")

    # -- instances -----------------------------------------------------------------------------------------

    def _start(self, hosts: str) -> None:
        environment: dict[str, str] = {"SYNOD_DEMO_WITHOUT": self._broken or ""}
        if self._broken == "guard":
            # A missing guard shows only when an owner is late, so pause one owner of a busy key.
            environment["SYNOD_DEMO_PAUSE_ON"] = self._busiest_key()
        for name, port in zip(INSTANCES, free_ports(len(INSTANCES)), strict=True):
            self._instances[name] = Instance(name, port, hosts, self._directory, environment)
        for instance in self._instances.values():
            instance.wait_until_ready()

    def _busiest_key(self) -> str:
        writes = [wanted.key for wanted in self._stream if wanted.type == "write"]
        return max(sorted(set(writes)), key=writes.count, default="")

    # -- load ----------------------------------------------------------------------------------------------

    @property
    def _history(self) -> Path:
        return self._directory / "history.jsonl"

    async def _load(self, replicas: Replicas) -> int:
        """Send all requests, with a fault after each quarter; return how many were given up."""
        total = len(self._stream)
        with History(self._history) as history, Progress(total) as progress:
            faults = Faults(
                {
                    max(1, total // 4): lambda: self._restart_instance(history, progress),
                    max(2, total // 2): lambda: self._kill_leader(replicas, history, progress),
                    max(3, 3 * total // 4): lambda: self._kill_instance(history, progress),
                }
            )

            def done(count: int) -> None:
                progress.update(count)
                faults.reached(count)

            async with connect(replicas.hosts) as cell:
                await self._raise_quotas(cell)
                load = Load(
                    cell, history, progress=done, seed=self._seed, idempotency_keys=self._broken != "duplicates"
                )
                await load.run(self._stream)
                await faults.finish()
            return load.gave_up

    async def _raise_quotas(self, cell: Cell) -> None:
        """Raise the service's limits if the user's requests might not fit: each write stores a response."""
        writes, layout, quotas = sum(wanted.type == "write" for wanted in self._stream), Layout(SERVICE), Quotas(cell)
        for directory in (layout.keys, layout.answers):
            usage = await quotas.usage(directory)
            if usage is not None and usage.entries_max is not None and usage.size_max is not None:
                entries_max, size_max = (
                    max(usage.entries_max, 2 * writes),
                    max(usage.size_max, WRITE_BYTES_MAX * writes),
                )
                await quotas.change(directory, entries_max=entries_max, size_max=size_max)

    async def _kill_leader(self, replicas: Replicas, history: History, progress: Progress) -> None:
        what = await asyncio.to_thread(replicas.kill_leader)
        history.write("kill", what=what)
        progress.remark(f"killed {what}; restarting it")

    async def _kill_instance(self, history: History, progress: Progress) -> None:
        instance = self._instances[KILLED]
        pid = await asyncio.to_thread(instance.pid)
        history.write("kill", what=f"instance {KILLED}")
        os.kill(pid, platform.SIGKILL)
        progress.remark(f"killed instance {KILLED}; restarting it")
        await asyncio.to_thread(instance.pid, after=pid)
        history.write("restart", what=f"instance {KILLED}")
        progress.remark(f"instance {KILLED} is serving again at {instance.address}")

    async def _restart_instance(self, history: History, progress: Progress) -> None:
        history.write("restarting", what=f"instance {RESTARTED}")
        await asyncio.to_thread(self._instances[RESTARTED].restart)
        history.write("restarted", what=f"instance {RESTARTED}")
        progress.remark(f"gracefully restarted instance {RESTARTED}, as in a deployment")

    # -- audit ---------------------------------------------------------------------------------------------

    def _audit(self, replicas: Replicas) -> int:
        """Run the audit in a separate process, which gets only the history and the addresses."""
        arguments = ["-m", "synod.tools.demo.audit", str(self._history)]
        arguments += ["--cell", replicas.hosts, "--status", ",".join(replicas.urls)]
        if self._json:
            arguments.append("--json")
        if self._answers:
            arguments.append("--answers")
        return subprocess.run([sys.executable, *arguments], check=False).returncode


class Faults:
    """Injects each fault once, after a given number of requests has finished. Faults run concurrently with the load."""

    def __init__(self, at: dict[int, Callable[[], Coroutine[Any, Any, None]]]) -> None:
        self._at = at
        self._running: list[asyncio.Task[None]] = []

    def reached(self, count: int) -> None:
        """Start the faults that are due after this many requests."""
        for due in [due for due in self._at if due <= count]:
            self._running.append(asyncio.ensure_future(self._at.pop(due)()))

    async def finish(self) -> None:
        """Wait for all started faults."""
        await asyncio.gather(*self._running)


def _interrupt(_number: int, _frame: object) -> None:
    raise KeyboardInterrupt

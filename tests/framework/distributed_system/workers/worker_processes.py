"""Processes of `worker_program.py` under a supervisor, and the scenarios that run on a configured cell and on machines."""

import asyncio
import contextlib
import itertools
import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

import synod
from _waiting import PATIENCE_S, wait_until
from synod import Request
from synod.service import NodeLost

PROGRAM = Path(__file__).with_name("worker_program.py")
CONCURRENCY = 2


def until(condition, what):
    return wait_until(condition, what, 2 * PATIENCE_S, every_s=0.05)


class Supervisor:
    """Restarts each worker when it exits, as systemd does with `Restart=always`.

    Attributes:
        exits: the exit code of each process that has ended, by its ID.
    """

    def __init__(self, directory):
        self.directory, self.processes, self.exits = directory, [], {}
        self._launchers, self._names = [], itertools.count()
        (directory / "events").touch()

    async def __aenter__(self):
        self._restarting = asyncio.create_task(self._restart())
        return self

    async def __aexit__(self, *_):
        self._restarting.cancel()
        for process in self.processes:
            process.kill()
            process.wait()

    async def _restart(self):
        while True:
            await asyncio.sleep(0.1)
            for number, process in enumerate(self.processes):
                if process.poll() is not None:
                    self.exits[process.pid] = process.returncode
                    self.processes[number] = self._launchers[number]()

    def add(self, kind, options, launch=subprocess.Popen):
        """Start a worker. `launch` takes its command."""
        command = [sys.executable, PROGRAM, self.directory, kind, json.dumps({"concurrency": CONCURRENCY} | options)]
        self._launchers.append(lambda: launch(command))
        self.processes.append(self._launchers[-1]())

    @property
    def pids(self):
        return [process.pid for process in self.processes]

    def events(self, event):
        """Return the request's name and the process ID of each event of this kind."""
        lines = (self.directory / "events").read_text().split("\n")[:-1]
        return [(name, pid) for kind, name, pid in map(json.loads, lines) if kind == event]

    def runs_of(self, name):
        return [pid for started, pid in self.events("start") if started == name]

    async def hold(self, system, kind, key, **options):
        """Send a request that runs until `release`. Once it runs, return its name, its task and its worker's process ID."""
        name = f"held-{next(self._names)}"
        call = asyncio.create_task(system.process_request(Request(kind, key, method="hold", path=name), **options))
        await until(lambda: self.runs_of(name) or call.done(), f"the start of {name}")
        assert not call.done(), await call
        return name, call, self.runs_of(name)[0]

    def release(self, name):
        (self.directory / name).touch()

    async def all_registered(self, system):
        async def are_registered():
            opened = {pid for _, pid in self.events("open")}
            rows = [node for node in await system.nodes if node.state == "up" and node.running is not None]
            return opened.issuperset(self.pids) and len(rows) == len(self.processes)

        await until(are_registered, "the registration of all workers")

    async def all_serve(self, system):
        """Check that every slot of every worker takes a request."""
        await self.all_registered(system)
        held = [await self.hold(system, "read", "any") for _ in range(CONCURRENCY * len(self.processes))]
        assert Counter(pid for _, _, pid in held) == dict.fromkeys(self.pids, CONCURRENCY)
        for name, call, _ in held:
            self.release(name)
            assert await call


@contextlib.asynccontextmanager
async def load(supervisor, system):
    """Send reads and writes during a block. None of them may fail, run twice, or be lost."""
    written, names, is_over = {"hot": [], "cold": []}, [], False

    async def repeat(kind, key):
        while not is_over:
            names.append(name := f"load-{len(names)}")
            outcome = await system.process_request(Request(kind, key, path=name))
            assert outcome, outcome.reason
            if kind == "write":
                written[key].append(name)
            await asyncio.sleep(0.05)

    async with asyncio.TaskGroup() as callers:
        for kind, key in [("write", "hot"), ("write", "hot"), ("write", "cold"), ("read", "hot")]:
            callers.create_task(repeat(kind, key))
        yield
        is_over = True
    assert sorted(name for name, _ in supervisor.events("start") if name.startswith("load-")) == sorted(names)
    for key, acknowledged in written.items():
        assert sorted(await system.read(key)) == sorted(acknowledged)


async def restart_in_turn(supervisor, system):
    """Send SIGTERM to each worker under load, while it runs a write. A second SIGTERM does not interrupt the drain."""

    async def is_draining():
        return any(node.state != "up" for node in await system.nodes)

    await supervisor.all_registered(system)
    async with load(supervisor, system):
        for process in list(supervisor.processes):
            while (held := await supervisor.hold(system, "write", "held"))[2] != process.pid:
                supervisor.release(held[0])
                assert await held[1]
            name, call, _ = held
            process.terminate()
            await until(is_draining, "the start of the drain")
            process.terminate()
            assert (await system.process_request(Request("read", "any", path="beside"))).value != process.pid
            supervisor.release(name)
            assert ((await call).value, supervisor.runs_of(name)) == (process.pid, [process.pid])
            await until(lambda pid=process.pid: pid in supervisor.exits, "the end of the worker")
            assert supervisor.exits[process.pid] == 0
            await supervisor.all_registered(system)
    await supervisor.all_serve(system)


async def send_poison(supervisor, system):
    """A read kills two workers, and a write kills one. The caller learns of it, and the restarted workers serve."""
    await supervisor.all_registered(system)
    for kind, crashes in (("read", 2), ("write", 1)):
        try:
            result = await system.process_request(Request(kind, "poison", method="crash", path=f"poison-{kind}"))
        except synod.SynodError as error:
            result = error
        assert isinstance(result, NodeLost), result
        await until(lambda kind=kind: supervisor.exits.keys() >= {*supervisor.runs_of(f"poison-{kind}")}, "restarts")
        await supervisor.all_serve(system)
        assert len(supervisor.runs_of(f"poison-{kind}")) == crashes
    assert await system.process_request(Request("write", "poison", path="healthy"))
    assert await system.read("poison") == ["healthy"]

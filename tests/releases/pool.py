"""Workers and callers of either release, as processes of `pool_program.py`, and a load whose totals must be exact."""

import asyncio
import contextlib
import itertools
import json
import sys
from asyncio.subprocess import PIPE
from collections import Counter
from pathlib import Path

import synod
from _waiting import PATIENCE_S, wait_until
from releases.processes import Site

PROGRAM = Path(__file__).with_name("pool_program.py")


class Caller:
    """Sends requests through a process. A response has a `value`, or else an `error` and its `message`."""

    def __init__(self, process):
        self.process, self._responses = process, []
        self.reading = asyncio.create_task(self._read_responses())

    async def _read_responses(self):
        async for line in self.process.stdout:
            number, response = json.loads(line)
            if not self._responses[number].done():
                self._responses[number].set_result(response)

    def send(self, request, **options):
        """Return a future of the response. `request` has the arguments of a `Request`."""
        self.process.stdin.write(json.dumps([len(self._responses), request, options]).encode() + b"\n")
        self._responses.append(asyncio.get_running_loop().create_future())
        return self._responses[-1]


class Pool:
    """The processes of one namespace.

    Attributes:
        system: a caller in the test's own process.
    """

    def __init__(self, folder, hosts):
        self._folder, self._site = folder, Site(folder)
        self._options = {
            "nodes": ["a", "b", "c"],
            "cell": hosts,
            "namespace": folder.name,
            "lock_timeout": 60,
            "session_timeout_ms": 40_000,
        }
        self.system = synod.AsyncDistributedSystem(handler="remote", **self._options)
        self._names, self._cleanup = itertools.count(), contextlib.AsyncExitStack()
        (folder / "runs").touch()

    async def __aenter__(self):
        await self._cleanup.enter_async_context(self.system)
        return self

    async def __aexit__(self, *_):
        await self._cleanup.aclose()

    async def _start(self, version, options, *operations):
        words = [PROGRAM, json.dumps(self._options | options), *operations]
        where = self._site.options(version)
        process = await asyncio.create_subprocess_exec(
            sys.executable, *words, stdin=PIPE, stdout=PIPE, env=where["env"], cwd=where["cwd"]
        )
        self._cleanup.push_async_callback(_kill, process)
        assert await process.stdout.readline() == b"open\n"
        return process

    async def worker(self, version, *operations, concurrency=2):
        """Start a worker, and return its process when it is registered."""
        before = await self.serving()
        process = await self._start(version, {"concurrency": concurrency}, *operations)

        async def is_registered():
            return await self.serving() - before

        await wait_until(is_registered, "the registration of a worker")
        return process

    async def serving(self):
        """Return the names of the workers that take requests."""
        return {node.name for node in await self.system.nodes if node.state == "up" and node.running is not None}

    async def caller(self, version):
        caller = Caller(await self._start(version, {"handler": "remote"}))
        self._cleanup.callback(caller.reading.cancel)
        return caller

    def request(self, kind, path=None, key=None, **steps):
        """Return the arguments of a request with a name of its own. By default, that name is also its key."""
        name = f"request-{next(self._names)}"
        return {"type": kind, "key": key or name, "value": {"name": name, **steps}, "path": path}

    def runs(self):
        """Return the request's name and the worker's process ID of each run."""
        return [json.loads(line) for line in (self._folder / "runs").read_text().split("\n")[:-1]]

    def runs_of(self, request, suffix=""):
        return [pid for name, pid in self.runs() if name == request["value"]["name"] + suffix]

    async def holder_of(self, request):
        """Wait until a request with the step `holds` has taken its other steps, and return its worker's process ID."""
        return (await wait_until(lambda: self.runs_of(request, " holds"), "a running handler"))[0]

    def release(self, request):
        (self._folder / request["value"]["name"]).touch()


async def _kill(process):
    if process.returncode is None:
        process.kill()
    await process.communicate()


async def drain(worker):
    worker.terminate()
    assert await asyncio.wait_for(worker.wait(), PATIENCE_S) == 0


class Load:
    """Sends writes, reads that save and nested requests through callers. Each must succeed, and run once.

    Attributes:
        operations: that the requests name in turn. A test may add one.
    """

    def __init__(self, pool, *operations):
        self.operations, self._pool = list(operations), pool
        self._loops, self._sent, self._served = {}, [], set()

    def add(self, caller):
        self._loops[caller] = [asyncio.create_task(self._repeat(caller, kind)) for kind in ("write", "read", "nested")]

    async def remove(self, caller):
        """Let a caller finish its requests and exit."""
        await asyncio.gather(*self._loops.pop(caller))
        caller.process.stdin.close()
        assert await caller.process.wait() == 0

    async def _repeat(self, caller, kind):
        for number in itertools.count():
            if caller not in self._loops:
                return
            path = self.operations[number % len(self.operations)]
            request = self._pool.request("write", path, "writes")
            if kind == "read":
                request = self._pool.request("read", path, "reads", saves=True)
            elif kind == "nested":
                self._sent.append(request)
                request = self._pool.request("read", path, then=request)
            self._sent.append(request)
            response = await caller.send(request)
            assert "value" in response, (request, response)
            self._served.add((caller, response["value"]["pid"], path))
            await asyncio.sleep(0.03)

    async def reaches(self, workers, operation=None):
        """Wait until every caller has got a new result from each of these workers, by default of the first operation."""

        def has_reached():
            for loop in itertools.chain(*self._loops.values()):
                if loop.done():
                    loop.result()
            return expected <= self._served

        path = operation or self.operations[0]
        expected = {(caller, worker.pid, path) for caller in self._loops for worker in workers}
        self._served.clear()
        await wait_until(has_reached, "results from each worker")

    async def finish(self):
        """Stop all callers, and check the totals."""
        await asyncio.gather(*map(self.remove, list(self._loops)))
        assert Counter(name for name, _ in self._pool.runs()) == {request["value"]["name"]: 1 for request in self._sent}
        for key in ("writes", "reads"):
            assert await self._pool.system.read(key) == sum(request["key"] == key for request in self._sent)

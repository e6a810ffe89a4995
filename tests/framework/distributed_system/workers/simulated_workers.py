"""Workers and callers as simulated processes, for tests that script a situation in virtual time."""

import asyncio
import contextlib
import itertools
from dataclasses import dataclass

import pytest

import synod
from _waiting import wait_until
from synod import Request
from synod.sim import Plan, check

NODES = ["a", "b", "c"]
SESSION_S = 4


@dataclass
class Run:
    """One call of the handler. `error` is what the write at its end has raised."""

    request: Request
    worker: int
    began: float
    ended: float | None = None
    error: Exception | None = None

    @property
    def name(self):
        return self.request.path


def work(kind, key, seconds, name=None):
    """Return a request whose handler takes this long. A write then appends its name to the key's list."""
    return Request(kind, key, seconds, path=name)


async def result_of(call):
    """Return the outcome of a call, or else its error."""
    try:
        return await call
    except synod.SynodError as error:
        return error


class Deployment:
    """Starts workers and callers, and records each run of the handler. Workers are numbered from 0."""

    def __init__(self, world, own_process, closing):
        self.world, self.own_process, self.workers, self.runs = world, own_process, [], []
        self._closing, self._stopping = closing, set()

    def system(self, handler="remote", **options):
        options.setdefault("session_timeout_ms", SESSION_S * 1000)
        return synod.AsyncDistributedSystem(NODES, self.world.hosts, namespace="shop", handler=handler, **options)

    async def caller(self, **options):
        """Open a system in the test's own process."""
        return await self._closing.enter_async_context(self.system(**options))

    async def add_workers(self, count, *, concurrency=1, handler=None, operations=None, **options):
        """Start workers, and wait until they have registered. A worker that is killed restarts.

        With `operations`, they have a dict that gives the handler each of these names.
        """
        opened = set()

        async def serve(number):
            async def recorded(request, system):
                return await self._run(number, handler or _work, request, system)

            functions = recorded if operations is None else dict.fromkeys(operations, recorded)
            while True:
                async with self.system(functions, concurrency=concurrency, **options):
                    opened.add(number)
                    await wait_until(lambda: number in self._stopping, patience_s=float("inf"), every_s=1)
                self._stopping.remove(number)

        for number in range(len(self.workers), len(self.workers) + count):
            self.workers.append(self.world.process(serve, number, name=f"worker {number}", forever=True))
        await wait_until(lambda: len(opened) == count, "the start of the workers")
        await asyncio.sleep(0.05)  # many round trips, in which the callers' watches fire

    async def _run(self, number, handler, request, system):
        self.runs.append(run := Run(request, number, self.world.now))
        try:
            return await handler(request, system)
        except synod.SynodError as error:
            run.error = error
            raise
        finally:
            run.ended = self.world.now

    async def restart(self, number):
        """Let a worker close its system and open another one. Return once the first has closed."""
        self._stopping.add(number)
        await wait_until(lambda: number not in self._stopping, "the end of the drain", 600, every_s=0.1)

    def runs_of(self, name):
        return [run for run in self.runs if run.name == name]

    async def started(self, name):
        """Wait for the first run of a request, and return that run."""
        return (await wait_until(lambda: self.runs_of(name), f"the start of {name}"))[0]

    async def offer(self, send, *, per_s, seconds):
        """Call `send(number)` at random times, however many calls are waiting. Return the results."""
        end, calls = self.world.now + seconds, []
        for number in itertools.takewhile(lambda _: self.world.now < end, itertools.count()):
            calls.append(asyncio.create_task(result_of(send(number))))
            await asyncio.sleep(self.world.rng.expovariate(per_s))
        return await asyncio.gather(*calls)


async def _work(request, system):
    names = await system.read(request.key, default=[]) if request.type == "write" else None
    await asyncio.sleep(request.value)
    if names is not None:
        await system.write(request.key, [*names, request.path])
    return request.path


def simulate(test, *, seconds=600):
    """Run `await test(deployment)` in a simulated process, for at most this many virtual seconds."""
    errors = []

    def scenario(world):
        async def main():
            async with contextlib.AsyncExitStack() as closing:
                try:
                    await test(Deployment(world, process, closing))
                except (Exception, pytest.fail.Exception) as error:  # noqa: BLE001 -- the simulator would drop its traceback
                    errors.append(error)

        process = world.process(main)

    check(scenario, seeds=[0], plan=Plan.calm(replicas=1), seconds=1, patience=seconds)
    if errors:
        raise errors[0]

"""Lets one coroutine test both classes."""

import contextlib
import inspect
import time

import synod

NODES = ["node1", "node2", "node3"]


def run_blocking(coroutine):
    """Run a coroutine that awaits only a `Blocking`. There is no task, so the thread owns the locks."""
    try:
        coroutine.send(None)
    except StopIteration as ended:
        return ended.value
    raise AssertionError("the coroutine needs an event loop")


class Blocking:
    """A `DistributedSystem` with the syntax of the asyncio class. Its calls block."""

    def __init__(self, system):
        self.system = system

    def __getattr__(self, name):
        found = time.sleep if name == "sleep" else getattr(self.system, name)

        async def call(*args, **options):
            return found(*args, **options)

        @contextlib.asynccontextmanager
        async def block(*args, **options):
            with found(*args, **options) as entered:
                yield entered

        return block if name in ("lock", "isolate") else call if callable(found) else found

    async def update(self, key, change, **options):
        plain = (lambda *old: run_blocking(change(*old))) if inspect.iscoroutinefunction(change) else change
        return self.system.update(key, plain, **options)

    def watch(self, *key, **options):
        return _Values(self.system.watch(*key, **options))


class _Values:
    def __init__(self, values):
        self._values = values

    async def __anext__(self):
        for value in self._values:
            return value
        raise StopAsyncIteration


@contextlib.asynccontextmanager
async def opened(kind, *args, nodes=NODES, **options):
    """Open a system of either class."""
    if issubclass(kind, synod.DistributedSystem):
        with kind(nodes, *args, **options) as system:
            yield Blocking(system)
    else:
        async with kind(nodes, *args, **options) as system:
            yield system

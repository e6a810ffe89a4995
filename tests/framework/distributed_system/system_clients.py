"""Systems with named nodes whose direct transactions a test can record, delay or lose."""

import asyncio
import contextlib
import re

from framework.service.service_world import client_of
from synod.service import AsyncDistributedSystem, Request
from synod.sim import Plan, check
from synod.wire import Check, Multi, SetData

NODES = ["node1", "node2", "node3"]


def is_direct(request):
    return isinstance(request, Multi) and len(request.changes) > 2 and isinstance(request.changes[0], SetData | Check)


def has_marker(transaction):
    return "/%marker-" in transaction.changes[1].path


def keys_in(transaction):
    """Return the paths of the keys that a transaction writes."""
    return {change.path for change in transaction.changes if re.search("/keys/../.", change.path)}


class Client:
    """A system whose requests are recorded. Each of `intercepts` takes the place of sending one direct transaction."""

    def __init__(self, cell, system):
        self.cell, self.system, self.sent, self.intercepts = cell, system, [], []
        self.transactions = []
        submit = cell.submit

        def recording(request, *args, **options):
            self.sent.append(type(request).__name__)
            if is_direct(request):
                self.transactions.append(request)
            if self.intercepts and is_direct(request):
                intercept = self.intercepts.pop(0)
                return asyncio.ensure_future(intercept(lambda: submit(request, *args, **options)))
            return submit(request, *args, **options)

        cell.submit = recording

    def write(self, key, value, **options):
        return asyncio.ensure_future(self.system.process_request(Request("write", key, value), **options))

    async def read(self, key):
        return (await self.system.process_request(Request("read", key))).value


@contextlib.asynccontextmanager
async def client(hosts, nodes=NODES, **options):
    async with client_of(hosts) as cell, AsyncDistributedSystem(nodes, cell, **options) as system:
        yield Client(cell, system)


def simulated(test):
    """Run a test in virtual time, with the address of a cell."""

    def run():
        check(lambda world: world.process(test, world.hosts), seeds=range(1), plan=Plan.calm(replicas=1), seconds=1)

    return run

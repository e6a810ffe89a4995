"""What clients have in ephemeral znodes when their cell is killed. Their sessions continue when the cell starts again."""

import asyncio
import contextlib
import json

import synod
from _waiting import wait_for
from stored.replicas import Replicas
from stored.sample import PATIENCE_S, Kind

SESSION_MS = 600_000
"""It outlasts a check."""

EXPORTS = "/semaphores/exports"


class EphemeralKind(Kind):
    """`program` gets the cell's address, and keeps its session until it is killed."""

    folder = program = None

    def cell(self, sample):
        return Replicas(sample, self.folder, settings=f"session.timeout_ms_max = {SESSION_MS}")

    def is_written(self, sample, hosts):
        raise NotImplementedError

    def write(self, sample):
        def is_written():
            assert process.poll() is None, "the program has exited"
            return self.is_written(sample, cell.hosts)

        with self.cell(sample) as cell:
            cell.format()
            cell.start()
            with sample.process(self.folder, "-c", self.program, cell.hosts) as process:
                wait_for(is_written, "the program's znodes", PATIENCE_S)
                cell.kill()
                process.kill()


class SemaphoreHolder(EphemeralKind):
    """The holder's name states its limit of two, which also binds contenders with a larger limit."""

    since = "0.12.0"
    folder = "semaphore"
    program = f"""
import asyncio, sys, synod

async def main():
    async with synod.connect(sys.argv[1], session_timeout_ms={SESSION_MS}) as cell, synod.Semaphore(cell, {EXPORTS!r}, 2):
        await asyncio.Event().wait()

asyncio.run(main())
"""

    def is_written(self, sample, hosts):
        with synod.BlockingCell(hosts) as cell, contextlib.suppress(synod.NoNode):
            return cell.children(EXPORTS)
        return False

    def check(self, sample):
        async def acquire_two(hosts):
            async with synod.connect(hosts) as cell:
                second, third = (synod.Semaphore(cell, EXPORTS, 5) for _ in range(2))
                return [await second.acquire(timeout=20), await third.acquire(timeout=1)]

        with self.cell(sample) as cell:
            cell.start()
            assert asyncio.run(acquire_two(cell.hosts)) == [True, False]


class WorkerWithOperations(EphemeralKind):
    """Its entry has its operations and its version, and its load has the counts of each operation."""

    since = "0.12.0"
    folder = "worker"
    program = f"""
import contextlib, sys, synod

def invert(request, system):
    return 1 / request.value

with synod.DistributedSystem(
    ["a"],
    sys.argv[1],
    namespace="shop",
    handler={{"order": invert, "mail": invert}},
    concurrency={{"order": 3, "mail": 1}},
    version="1.4.0",
    session_timeout_ms={SESSION_MS},
) as system:
    for path, value in [("order", 1), ("order", 2), ("order", 0), ("mail", 1)]:
        with contextlib.suppress(synod.HandlerFailed):
            system.process_request(synod.Request("read", value=value, path=path))
    system.serve_forever()
"""

    def namespaces(self, sample, hosts):
        return json.loads(sample.synod("services", "--json", "--cell", hosts).stdout)["namespaces"]

    def is_written(self, sample, hosts):
        return [worker["handled"] for one in self.namespaces(sample, hosts) for worker in one["workers"]] == [4]

    def check(self, sample):
        with self.cell(sample) as cell:
            cell.start()
            [namespace] = wait_for(lambda: self.namespaces(sample, cell.hosts), "the namespace")
        [worker] = namespace["workers"]
        assert (worker["version"], worker["synod"], worker["concurrency"]) == ("1.4.0", sample.version, 4)
        assert {one["name"]: one["concurrency"] for one in worker["operations"]} == {"order": 3, "mail": 1}
        counts = {one["name"]: (one["requests"], one["errors"]) for one in namespace["operations"]}
        assert counts == {"order": (3, 1), "mail": (1, 0)}

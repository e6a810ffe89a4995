"""What the simulations of services with state share: repeatable runs, restartable instances, and a caller that keeps records."""

import asyncio
import contextlib
import json
import logging
import random
import sys
from collections import Counter
from collections.abc import Callable, Iterator

import pytest

import synod
from _old_znodes import age_by_seed
from framework.service.keys.saving.state_history import Request
from framework.service.shop_world import SHARDS, repeatable, until
from synod.base import SECOND, STATE_BUCKETS
from synod.framework.http.asgi import UNAPPLIED
from synod.framework.http.peers import NotSent, PeerClient
from synod.framework.http.peers._client import Peer
from synod.framework.http.serving._internal_port import InternalPort
from synod.framework.state.cell._cell_store import CellStore
from synod.sim import Outcome, Simulation
from synod.tools.sim._world import World


async def until_no_call_is_stored(world: Simulation, service: str) -> None:
    async with synod.connect(world.hosts) as cell:
        await cell.sync()
        for bucket in STATE_BUCKETS[:SHARDS]:
            path = f"{CellStore(cell, service).layout.calls}/{bucket}"
            while (stat := await cell.exists(path)) and stat.children_count:  # noqa: ASYNC110 -- other processes
                await asyncio.sleep(0.5)


@contextlib.contextmanager
def repeatable_writes(seed: int, worlds: list) -> Iterator[pytest.MonkeyPatch]:
    """Like `repeatable`, and also take the IDs of writes and the age of znodes from the seed. Further patches end with the block."""
    rng = random.Random(f"{seed}/writes")
    logging.disable(logging.CRITICAL)
    try:
        with repeatable(seed, worlds), pytest.MonkeyPatch.context() as patch:
            patch.setattr("secrets.token_hex", lambda size: rng.randbytes(size).hex())
            age_by_seed(patch, seed)
            yield patch
    finally:
        logging.disable(logging.NOTSET)


def postpone_faults(patch: pytest.MonkeyPatch, worlds: list) -> None:
    """Wait for the `instances` of a world. Otherwise, most plans would keep the service from starting until their faults end."""
    begin = World.begin

    def begin_with_service(world: World) -> None:
        begin(world)
        while not (worlds and worlds[0].instances.have_started) and world.now < 30 * SECOND:
            world.calm_until = max(world.calm_until, world.now + SECOND // 2)
            world.run(world.now + SECOND // 10)

    patch.setattr(World, "begin", begin_with_service)


def print_failures(run_seed: Callable[[int], tuple[Outcome, Counter[str]]]) -> None:
    """Run the range of seeds that the command line gives."""
    total: Counter[str] = Counter()
    for seed in range(*map(int, sys.argv[1:])):
        outcome, seen = run_seed(seed)
        total += seen
        if outcome.violation is not None:
            print(f"seed {seed}: {outcome.violation}", flush=True)
    print(dict(total))


class Instances:
    """The processes of a service. Add a number to `must_restart` for a graceful restart."""

    def __init__(self, world: Simulation, count: int, create: Callable[[int], synod.Service]) -> None:
        self.services: dict[int, synod.Service] = {}
        self.ports: dict[int, Peer] = {}
        self.must_restart: set[int] = set()
        self._world = world
        self._create = create
        self.processes = [world.process(self._instance, number, forever=True) for number in range(count)]

    async def _instance(self, number: int) -> None:
        while True:
            async with self._create(number) as service:
                port = InternalPort(service)  # stands for the web server
                await port.open()
                self.services[number], self.ports[number] = service, port.peer
                await until(lambda: number in self.must_restart)
                self.must_restart.remove(number)
            await port.close(0.0)

    @property
    def have_started(self) -> bool:
        return len(self.ports) == len(self.processes)

    async def started(self) -> None:
        await until(lambda: self.have_started)

    async def exchange(
        self, client: PeerClient, at: int, request: Request, path: bytes, acknowledge: Callable[[int], None]
    ) -> bool:
        """Send the latest attempt of a request, and record what it is told. Return whether the response was replayed.

        The handler names its execution in a header of the response. `acknowledge` gets that number.
        """
        attempt, port = request.attempts[-1], self.ports[at]
        headers = [(b"x-attempt", b"%d.%d" % (request.number, len(request.attempts) - 1))]
        if request.has_key:
            headers.append((b"idempotency-key", b"%d" % request.number))
        method = "GET" if request.kind == "read" else "POST"
        try:
            response = await client.request(port, method, path, headers=headers, body=b"", connect_s=1.0, answer_s=None)
        except NotSent:
            attempt.told = "not applied"
            return False
        async with response:
            if (named := dict(response.headers).get(b"execution")) is not None:
                acknowledge(int(named))
            body = await response.read()
        attempt.returned = self._world.now
        if named is not None:
            attempt.told = "response"
            origins = {execution.number: other for other in request.attempts for execution in other.executions}
            if int(named) not in origins:
                self._world.violated(f"{request} got the response of another request")
            return origins[int(named)] is not attempt
        attempt.problem = body
        if response.status in (422, 500):
            self._world.violated(f"{request} got {response.status} {body!r}")
        elif UNAPPLIED in response.headers:
            attempt.told = "not applied"
        elif json.loads(body)["applied"] == "yes" or b"has saved changes" in body:
            attempt.told = "applied"
        return False

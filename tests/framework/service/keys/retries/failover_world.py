"""One of three machines stops, in virtual time, while callers without an `Idempotency-Key` write at the other two.

A machine is an instance and the replica that it prefers. `python -m framework.service.keys.retries.failover_world SEEDS` prints the
slowest write and transfer. CPU time is free here, so real times are a little longer.
"""

import asyncio
import json
import random
import sys
from collections import Counter
from dataclasses import dataclass, field
from types import SimpleNamespace

import synod
from framework.service.keys.saving.simulated_world import _use_one_bucket
from framework.service.shop_world import until
from framework.state.simulated_service import repeatable_writes
from synod.base import SECOND
from synod.framework.http.peers import PeerClient
from synod.framework.http.serving._internal_port import InternalPort
from synod.framework.service.instance import _instance
from synod.framework.service.retries import request_id
from synod.framework.shards import _planner
from synod.sim import Plan, Simulation, run

MACHINES = (1, 2, 3)
KEYS = 24
RATE = 40


@dataclass
class Write:
    """A request that appends its number to one key, or to two."""

    number: int
    keys: list[int]
    status: int = 0
    seconds: float = 0.0
    runs: int = 0
    is_replayed: bool = False
    kept_s: float | None = None


@dataclass
class Outage:
    """A scenario, and what has happened in it.

    Attributes:
        victim: "leader" or "follower".
        options: of the service.
        transfers: whether every second write changes two keys.
        strikes: "anytime", or the moment of a write at which its instance stops: "after the commit" or "with a loan".
        stop_s: how long the machine stops.
    """

    victim: str = "leader"
    options: dict = field(default_factory=lambda: {"atomic": True})
    transfers: bool = False
    strikes: str = "anytime"
    stop_s: float = 60.0
    load_s: float = 2.0
    writes: list[Write] = field(default_factory=list)
    struck: Write | None = None

    def run(self, seed: int) -> Outage:
        """Run the scenario, and check that every write was applied as often as its response says."""
        self._rng, self._ports, self._number = random.Random(seed), {}, 0
        worlds: list[SimpleNamespace] = []

        def start(world: Simulation) -> None:
            worlds.append(SimpleNamespace(world=world))
            self._world = world
            self._processes = {number: world.process(self._instance, number, forever=True) for number in MACHINES}
            world.process(self._callers)

        def connect(own: str, **options):
            return synod.connect(self._world.hosts, prefer=own, **options)

        with repeatable_writes(seed, worlds) as patch:
            _use_one_bucket(patch)
            patch.setattr(_planner, "QUIET_S", 0.2)  # an instance that starts late gets its keys sooner
            patch.setattr(_instance, "connect_or_local", connect)
            outcome = run(start, seed=seed, plan=Plan.calm(), seconds=1, patience=60)
        assert outcome.violation is None, outcome.violation
        return self

    def slowest_s(self, keys: int) -> float:
        return max((write.seconds for write in self.writes if len(write.keys) == keys), default=0.0)

    @property
    def failed(self) -> list[Write]:
        return [write for write in self.writes if write.status != 200]

    async def _instance(self, machine: int) -> None:
        async def app(scope, _receive, send) -> None:
            write = self.writes[int(scope["query_string"])] if scope["method"] == "POST" else None
            if write is not None:
                write.runs += 1
                synod.state().setdefault("numbers", []).append(write.number)
                for key in write.keys[1:]:
                    await append(key, write.number)
                    await self._reach("with a loan", machine, write)
                await asyncio.sleep(0.005)
            await send({"type": "http.response.start", "status": 200, "headers": []})
            await send({"type": "http.response.body", "body": json.dumps(synod.state().get("numbers", [])).encode()})

        await asyncio.sleep(1 + self._rng.random() / 2)
        own = self._world.hosts.split(",")[machine - 1]
        service = synod.Service(
            "shop", app, key="/k/{key}", cell=own, host="127.0.0.1", state=True, **{"atomic": False} | self.options
        )

        @service.writes(key="/k/{key}")
        async def append(key: int, number: int) -> None:
            synod.state().setdefault("numbers", []).append(number)

        async with service:
            self._watch_writes(service._instance, machine)
            port = InternalPort(service)  # stands for the web server
            await port.open()
            self._ports[machine], self._directory = port.peer, service._instance.ownership.directory
            await asyncio.Event().wait()

    def _watch_writes(self, instance, machine: int) -> None:
        serve = instance.saver.write

        async def watched(served, handler, send, **options) -> None:
            write = self.writes[int(served.query)]
            if key := synod.current_run().idempotency_key:
                write.kept_s = request_id(key, served, instance.storage.session_timeout_s).retry_window_s

            async def send_later(message) -> None:
                await self._reach("after the commit", machine, write)
                await send(message)

            await serve(served, handler, send_later, **options)

        instance.saver.write = watched

    async def _reach(self, moment: str, machine: int, write: Write) -> None:
        if (moment, machine) == (self.strikes, self._number) and self._world.now > self._fault_at and not self.struck:
            self.struck = write
            self._stop()
            await asyncio.sleep(0.001)

    def _stop(self) -> None:
        self._processes[self._number].pause(self.stop_s)
        self._pause_replica(self.stop_s)

    def _pause_replica(self, seconds: float) -> None:
        cell = self._world._world
        replica = cell.machines[self._number]
        replica.paused_until = cell.now + round(seconds * SECOND)
        cell.wake_at(replica, replica.paused_until + 1)

    async def _request(self, method: str, path: bytes) -> tuple[int, dict, bytes]:
        port = self._ports[self._rng.choice([machine for machine in MACHINES if machine != self._number])]
        async with await self._client.request(port, method, path, body=b"", answer_s=None) as response:
            return response.status, dict(response.headers), await response.read()

    async def _write(self, write: Write) -> None:
        began = self._world.now
        write.status, headers, _ = await self._request("POST", b"/k/%d?%d" % (write.keys[0], write.number))
        write.seconds, write.is_replayed = self._world.now - began, b"idempotent-replayed" in headers

    async def _callers(self) -> None:
        await until(lambda: len(self._ports) == len(MACHINES) == len(self._directory.table.instances))
        await asyncio.sleep(0.3)
        self._fault_at = self._world.now + 0.5
        replicas = self._world._world.machines
        self._number = next(number for number in MACHINES if replicas[number].leads == (self.victim == "leader"))
        self._client = PeerClient()
        if self.strikes == "anytime":
            asyncio.get_running_loop().call_later(0.5 + self._rng.random() / 4, self._stop)
        async with asyncio.TaskGroup() as group:
            for number in range(round(RATE * (self.load_s + 0.5))):
                self.writes.append(Write(number, self._rng.sample(range(KEYS), 1 + (self.transfers and number % 2))))
                group.create_task(self._write(self.writes[-1]))
                await asyncio.sleep(1 / RATE)
        if self.stop_s < 10:  # a stalled instance still has old attempts
            await asyncio.sleep(self.stop_s)
        stored = [json.loads((await self._request("GET", b"/k/%d" % key))[2]) for key in range(KEYS)]
        for write in self.writes:
            counts = {stored[key].count(write.number) for key in write.keys}
            if counts not in {200: [{1}], 502: [{0}, {1}]}.get(write.status, [{0}]):
                self._world.violated(f"{write} was applied {counts} times")
        self._pause_replica(0)  # the simulator ends with a check that all replicas agree


if __name__ == "__main__":
    for victim in ("leader", "follower"):
        for transfers in (False, True):
            outages = [Outage(victim, transfers=transfers).run(seed) for seed in range(int(sys.argv[1]))]
            print(f"{victim}, {transfers=}: {sum(len(outage.writes) for outage in outages)} writes")
            print("  failed:", dict(Counter(write.status for outage in outages for write in outage.failed)))
            for keys in range(1, 2 + transfers):
                print(f"  slowest with {keys} keys:", *sorted(f"{outage.slowest_s(keys):.2f}" for outage in outages))

"""A service with `state=True` in the simulator: three real instances, HTTP between them, and callers that retry.

    kind of request   what its handler does
    ----------------  ------------------------------------------------------------------------
    add, replace      adds 1 to the stock; `replace` cancels the request that holds the key
    thread            the same in a thread, which cannot be canceled
    delete            empties the state, so the key's znode starts at version 0 again
    refuse            changes the state, and responds with 409
    login             adds 1, calls `save()`, changes the state again, and responds with 401
    steps             adds 1, calls `save()`, and adds 1 again
    stream            adds 1 before the first part of its response, and 1 before the last
    transfer          takes 1 from its key, and adds 1 to another key through a keyed function
    read              returns the state, at any instance

Besides the faults of the seed's plan, instances are killed, paused, partitioned, restarted and mistaken for dead, and an
operator breaks their locks. Random faults rarely hit the moment of a commit, so one caller sets `TRAPS`. `state_history` checks the result.

    trap                     what happens after the owner has loaded the key
    -----------------------  -------------------------------------------------------------------------------------------
    paused owner             the owner is paused; another instance deletes and recreates the key, with the same version
    lost transaction         the owner's transaction is lost; another instance then writes exactly the same state
    lost response            the transaction is applied, and the cell's response is lost
    killed after the commit  the transaction is applied, the owner dies before it responds, and the caller retries
    broken after a save      the shard's lock is deleted after `Run.save`, so the handler's second save fails
    shard move               the owner starts to shut down; the next owner gets a write while the handler still runs

Odd seeds use `fenced=True`. A separate scenario partitions an owner together with its replica, in a cell with sequential
reads. The other instances take over the key and change it, and the former owner then gets a read or a `DELETE`.

`cd tests; python -m framework.service.keys.saving.simulated_world 0 500` runs seeds by hand and prints those that fail.
"""

import asyncio
import contextlib
import json
from collections import Counter
from dataclasses import replace

import pytest

import synod
from framework.service.keys.saving.state_history import Attempt, Execution, Request, violation_in
from framework.service.shop_world import disturb
from framework.state.simulated_service import (
    print_failures,
    repeatable_writes,
)
from synod.base import SECOND
from synod.formats.services import Instance
from synod.formats.state import Layout, _layout
from synod.framework.http.asgi import UNAPPLIED
from synod.framework.http.peers import Broken, NotSent, PeerClient
from synod.framework.http.peers._client import Peer
from synod.framework.http.serving._internal_port import InternalPort
from synod.framework.service.hosting._probe import probe
from synod.framework.service.instance import _instance
from synod.framework.shards import ProbeResult
from synod.framework.state.cell import _cell_store
from synod.sim import Outcome, Plan, Simulation, run

INSTANCES = 3
CALLERS = 4
SESSION_MS = 2_000
START_S = 5.0
FAULTS_S = 20.0

ITEMS = ("a", "b", "c")
COUNTER = "counter"
"""The state of this item does not name its writer, so different writes can produce equal bytes."""

WRITES = ("add", "add", "replace", "thread", "delete", "delete", "refuse", "login", "steps", "stream")

TRAPS = (
    "paused owner",
    "lost transaction",
    "lost response",
    "killed after the commit",
    "broken after a save",
    "shard move",
)
"""What can happen to the owner between the load and the save. See `StatefulShop.spring` and `StatefulShop.trapper`."""

STALE_REPLICA = "stale replica"
"""A trap that needs `SEQUENTIAL_CELL`. See `StatefulShop.site_splitter`."""

TRANSFER = "transfer"
"""A world of transfers, with random faults and with owners that die between the two keys. See `StatefulShop.payer`."""

CALM_CELL = Plan.calm(replicas=1)
SEQUENTIAL_CELL = replace(Plan.calm(), sequential=True)


def _text(state: dict) -> str:
    return json.dumps(state, sort_keys=True)


class StatefulShop:
    """The processes of one world. With a `trap`, that is its only fault, and the trapper is its only caller."""

    def __init__(self, world: Simulation, *, fenced: bool, trap: str | None) -> None:
        self.world = world
        self.fenced = fenced
        self.seen: Counter[str] = Counter()
        self.requests: list[Request] = []
        self._executions: list[Execution] = []
        self._traps: dict[int, str] = {}  # by the number of the request that springs it
        self._sprung: set[int] = set()
        self._services: dict[int, synod.Service] = {}
        self._credits: dict[int, synod.service.KeyedFunction] = {}
        self._doors: dict[int, Peer] = {}
        self._owners: dict[str, int] = {}  # the instance that has run each item's latest write
        self._suspected_until: dict[str, float] = {}
        self._fences: list[str] = []
        self._must_restart: set[int] = set()
        self._instances = [world.process(self.instance, number, forever=True) for number in range(INSTANCES)]
        self._has_sites = trap == STALE_REPLICA  # each instance has one replica, and a long session
        if self._has_sites:
            world.process(self.site_splitter)
        elif trap == TRANSFER:
            world.process(self.payer)
            world.process(self.faults)
        else:
            world.process(self.trapper, TRAPS if trap is None else (trap,))
        if trap is None:
            for _ in range(CALLERS):
                world.process(self.caller)
            world.process(self.faults)
            world.process(self.operator)
        if world.seed % 4:  # under many plans, a service that is not running yet cannot start before the faults end
            world._world.calm_until = round(START_S * SECOND)
        world.at_end(self.check)

    # -- the application ------------------------------------------------------------------------------------

    async def handle(self, instance: int, scope, send) -> None:
        number, attempt = map(int, dict(scope["headers"])[b"x-attempt"].split(b"."))
        request, state = self.requests[number], synod.state()
        execution = Execution(len(self._executions), [_text(state)])
        self._executions.append(execution)
        request.attempts[attempt].executions.append(execution)
        headers = [(b"execution", b"%d" % execution.number)]
        status = {"refuse": 409, "login": 401}.get(request.kind, 200)
        start = {"type": "http.response.start", "status": status, "headers": headers}

        async def step() -> None:
            await self.work(request, instance, is_saved=len(execution.states) > 1)
            if request.kind == "delete":
                state.clear()
            else:
                state["stock"] = state.get("stock", 0) + 1
                state.update({} if request.item == COUNTER else {"by": execution.number})
            execution.states.append(_text(state))

        if request.kind != "read":
            self._owners[request.item] = instance
        if request.kind not in ("read", "refuse"):
            await step()
        if request.kind in ("login", "steps"):
            await synod.current_run().save()
            execution.acknowledge([1], self.world.now)
        if request.kind == "stream":
            await send(start)
            await send({"type": "http.response.body", "body": b" ", "more_body": True})
        if request.kind in ("steps", "stream"):
            await step()
        if status >= 400:
            state["stock"] = -1
        if request.kind != "stream":
            await send(start)
        await send({"type": "http.response.body", "body": execution.states[-1].encode()})

    async def transfer(self, instance: int, scope, send) -> None:
        state = synod.state()
        if scope["method"] == "POST":
            state["stock"] = state.get("stock", 0) - 1
            await self._credits[instance]("payee")
            if self.world.now < FAULTS_S and self.world.rng.random() < 0.3:
                self.seen["killed between two keys"] += 1
                asyncio.get_running_loop().call_later(0.01, self._instances[instance].kill)
            await asyncio.sleep(0.1)
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"%d" % state.get("stock", 0)})

    async def work(self, request: Request, instance: int, *, is_saved: bool) -> None:
        """Take some time, now and then enough for the shard to move."""
        if request.number in self._traps:
            await self.spring(request, instance, is_saved=is_saved)
            return
        rng, run = self.world.rng, synod.current_run()
        first = self._fence_of(run)
        seconds = rng.choice((0.0, 0.01, 0.01, 0.1, 0.3, 2.5)) * rng.uniform(0.5, 1) * (request.item in ITEMS)
        await (asyncio.to_thread(self.world.sleep, seconds) if request.kind == "thread" else asyncio.sleep(seconds))
        self.seen["outlived its shard"] += self._fence_of(run) not in (first, None)

    def _fence_of(self, run: synod.Run) -> str | None:
        with contextlib.suppress(synod.LockLost):
            self._fences.append(run.fence())
            return self._fences[-1]
        return None

    async def spring(self, request: Request, instance: int, *, is_saved: bool) -> None:
        """Inject a fault into the instance that has loaded a key, and is about to save it."""
        if request.number in self._sprung or (request.kind == "steps" and not is_saved):
            return
        self._sprung.add(request.number)
        trap, rng, loop = self._traps[request.number], self.world.rng, asyncio.get_running_loop()
        process = self._instances[instance]
        self.seen[trap] += 1
        if trap == "paused owner":  # it saves as soon as it wakes, or once it has written an entry to keep its run
            process.pause(3.5)
            await asyncio.sleep(0.001)
            with contextlib.suppress(synod.SynodError):
                for _ in range(rng.choice((0, 50, 50))):
                    if await self._services[instance].cell.children("/shards/shop/kept"):
                        await asyncio.sleep(0.0002)  # less than a round trip
                        break
        elif trap == "shard move":
            self._must_restart.add(instance)
            first = self._fence_of(synod.current_run())
            await asyncio.sleep(2.0)
            self.seen["outlived its shard"] += self._fence_of(synod.current_run()) not in (first, None)
        elif trap == "broken after a save":
            with contextlib.suppress(synod.SynodError):
                await self._services[instance].cell.delete(synod.current_run().fence())
        elif trap == "lost transaction":
            process.cut(3.5)
        else:
            loop.call_later(0.0002, process.cut, rng.choice((0.3, 0.3, 3.5)))  # the transaction has left by then
            if trap == "killed after the commit":
                loop.call_later(0.2, process.kill)

    # -- the instances and their faults ---------------------------------------------------------------------

    async def instance(self, number: int) -> None:
        async def app(scope, _receive, send) -> None:
            await (self.transfer if scope["path"].endswith(TRANSFER) else self.handle)(number, scope, send)

        async def credit(item: str) -> None:
            synod.state()["stock"] = synod.state().get("stock", 0) + 1

        while True:
            service = self._services[number] = synod.Service(
                "shop",
                app,
                key="/items/{item}",
                keys={"POST /items/{item}/replace": synod.Keyed("/items/{item}", "replace")},
                cell=self.world.hosts.split(",")[number] if self._has_sites else self.world.hosts,
                host="127.0.0.1",
                state=True,
                atomic=False,
                fenced=self.fenced,
                session_timeout_ms=30_000 if self._has_sites else SESSION_MS,
                drain_s=3.0,
            )
            self._credits[number] = service.writes(key="/items/{item}")(credit)
            async with service:
                door = InternalPort(service)  # stands for the web server
                await door.open()
                self._doors[number] = door.peer
                while number not in self._must_restart:  # noqa: ASYNC110 -- set by another process
                    await asyncio.sleep(0.5)
                self._must_restart.remove(number)
            await door.close(0.0)

    async def faults(self) -> None:
        rng = self.world.rng
        await self.opened()
        while self.world.now < FAULTS_S:
            await asyncio.sleep(rng.uniform(0.5, 5.0))
            kind = rng.choice(("kill", "cut", "isolate", "partition", "pause", "suspect", "restart", "restart"))
            number, seconds = rng.randrange(INSTANCES), rng.uniform(0.2, 4.0)
            process = self._instances[number]
            self.seen[kind] += 1
            disturb(process, kind, seconds)
            if kind == "suspect":
                self.suspect(number, seconds)
            if kind == "restart":
                self._must_restart.add(number)

    def suspect(self, number: int, seconds: float) -> None:
        """Lose the probes of an instance, and nothing else. The others take it for dead, and it does not notice."""
        if (instance := self._services[number]._instance) is not None:
            self._suspected_until[instance.name] = self.world.now + seconds

    async def probe(self, client: PeerClient, instance: Instance) -> ProbeResult:
        if self.world.now < self._suspected_until.get(instance.name, 0.0):
            await asyncio.sleep(1.0)
            return ProbeResult.SILENT
        return await probe(client, instance)

    async def operator(self) -> None:
        """Delete the znodes by which recent writes have held their keys."""
        async with synod.connect(self.world.hosts) as cell:
            while self.world.now < FAULTS_S:
                await asyncio.sleep(self.world.rng.uniform(1.0, 6.0))
                with contextlib.suppress(synod.SynodError, IndexError):
                    await cell.delete(self._fences[-1])
                    self.seen["broken lock"] += 1

    # -- the callers ----------------------------------------------------------------------------------------

    async def opened(self) -> None:
        while not self._doors:  # noqa: ASYNC110 -- set by other processes
            await asyncio.sleep(0.2)

    async def caller(self) -> None:
        """Send requests while there are faults. Afterwards, a write and a read of each item must succeed."""
        rng, client = self.world.rng, PeerClient()
        await self.opened()
        while self.world.now < FAULTS_S:
            item = rng.choice(ITEMS)
            await self.send(client, self.request(item, rng.choice(WRITES), has_key=rng.random() < 0.6))
            await self.send(client, self.request(item, "read"))
        await self.insist(client, rng.choice(ITEMS), "add")
        for item in ITEMS:
            await self.insist(client, item, "read")

    async def trapper(self, traps: tuple[str, ...]) -> None:
        """Send a write that springs a trap. While its instance is stuck, change the key through the other instances."""
        rng, client = self.world.rng, PeerClient()
        await self.opened()
        while self.world.now < FAULTS_S:
            trap = rng.choice(traps)
            item = COUNTER if trap == "lost transaction" else "trap"
            changes = ("delete", "add") if trap == "paused owner" else ("add",)  # the same version, or the same bytes
            for kind in changes:
                await self.insist(client, item, kind)
            owner = self._owners[item]
            has_key = trap == "killed after the commit" or (trap != "lost transaction" and rng.random() < 0.3)
            victim = self.request(item, "steps" if trap == "broken after a save" else "add", has_key=has_key)
            self._traps[victim.number] = trap
            sending = asyncio.create_task(self.send(client, victim, door=owner))
            if trap in ("paused owner", "lost transaction", "shard move"):
                await asyncio.sleep(1.2 if trap == "shard move" else 2.5)
                for kind in changes:
                    await self.send(client, self.request(item, kind), door=(owner + 1) % INSTANCES)
            await sending
            await asyncio.sleep(0.5)
            await self.insist(client, item, "read")

    async def payer(self) -> None:
        """Retry each transfer until it succeeds. Both keys must then have changed once for each transfer."""
        client = PeerClient()

        async def stock_after(method: str, item: str) -> int:
            path, headers = f"/items/{item}/{TRANSFER}".encode(), [(b"idempotency-key", b"%d" % self.seen[TRANSFER])]
            while True:
                door = self.world.rng.choice([*self._doors.values()])
                with contextlib.suppress(Broken, NotSent, TimeoutError):
                    async with (
                        asyncio.timeout(12.0),
                        await client.request(
                            door, method, path, headers=headers, body=b"", connect_s=1.0, answer_s=None
                        ) as response,
                    ):
                        if response.status == 200:
                            return int(await response.read())
                await asyncio.sleep(0.3)

        await self.opened()
        while self.world.now < FAULTS_S:
            self.seen[TRANSFER] += 1
            paid, received = -await stock_after("POST", "payer"), await stock_after("GET", "payee")
            if not paid == received == self.seen[TRANSFER]:
                self.world.violated(f"{self.seen[TRANSFER]} transfers took {paid}, and added {received}")

    async def site_splitter(self) -> None:
        """Partition an owner together with its replica, which keeps serving reads. Change its key, and then ask it."""
        client, network = PeerClient(), self.world._world.network
        await self.opened()
        for kind in ("delete", "read"):
            await asyncio.sleep(2.0)
            await self.insist(client, "trap", "delete")
            owner = self._owners["trap"]
            for other in set(range(INSTANCES)) - {owner}:
                network.cut[owner + 1, other + 1] = network.cut[other + 1, owner + 1] = None
            self.suspect(owner, 3.0)
            await asyncio.sleep(2.5)  # the others break its locks
            self.seen[STALE_REPLICA] += await self.send(
                client, self.request("trap", "add"), door=(owner + 1) % INSTANCES
            )
            asyncio.get_running_loop().call_later(0.5, network.heal)
            await self.send(client, self.request("trap", kind), door=owner)
            await self.insist(client, "trap", "read")

    def request(self, item: str, kind: str, *, has_key: bool = False) -> Request:
        self.requests.append(Request(len(self.requests), item, kind, has_key))
        return self.requests[-1]

    async def insist(self, client: PeerClient, item: str, kind: str) -> None:
        """Send new requests until one succeeds."""
        while not await self.send(client, self.request(item, kind)):
            pass

    async def send(self, client: PeerClient, request: Request, door: int | None = None) -> bool:
        """Retry as a caller may, and sometimes repeat a request that has succeeded. Return whether it has."""
        rng = self.world.rng
        for _ in range(5):
            attempt = Attempt(self.world.now)
            request.attempts.append(attempt)
            with contextlib.suppress(Broken, TimeoutError):
                async with asyncio.timeout(rng.choice((1.0, 12.0, 12.0)) if door is None else 12.0):
                    await self.exchange(client, request, self._doors.get(door) or rng.choice([*self._doors.values()]))
            self.seen[attempt.told] += 1
            door = None
            if attempt.told in ("response", "applied") and not (request.has_key and rng.random() < 0.3):
                return True
            await asyncio.sleep(rng.uniform(0.05, 0.7))
            if attempt.told == "unknown" and not request.has_key:
                break
        return False

    async def exchange(self, client: PeerClient, request: Request, door: Peer) -> None:
        """Send the latest attempt of a request, and record what it is told."""
        attempt = request.attempts[-1]
        headers = [(b"x-attempt", b"%d.%d" % (request.number, len(request.attempts) - 1))]
        if request.has_key:
            headers.append((b"idempotency-key", b"%d" % request.number))
        method, path = "GET" if request.kind == "read" else "POST", f"/items/{request.item}/{request.kind}".encode()
        try:
            response = await client.request(door, method, path, headers=headers, body=b"", connect_s=1.0, answer_s=None)
        except NotSent:
            attempt.told = "not applied"
            return
        async with response:
            named = dict(response.headers).get(b"execution")
            execution = None if named is None else self._executions[int(named)]
            if execution is not None:  # the status acknowledges the first step, even if the rest is cut off
                execution.acknowledge([0 if request.kind in ("read", "refuse") else 1], self.world.now)
            body = await response.read()
        attempt.returned = self.world.now
        if execution is not None:
            attempt.told = "response"
            execution.acknowledge(range(1, len(execution.states)), self.world.now)
            self.seen["replayed"] += execution not in attempt.executions
            if body.strip().decode() != execution.states[-1]:
                self.world.violated(f"{request} got {body!r}, but its handler has sent {execution.states[-1]}")
        elif response.status in (422, 500):
            self.world.violated(f"{request} got {response.status} {body!r}")
        elif UNAPPLIED in response.headers:
            attempt.told = "not applied"
        elif json.loads(body)["applied"] == "yes" or b"has saved changes" in body:
            attempt.told = "applied"
            if request.kind not in ("login", "steps", "stream"):
                self.world.violated(f"{request} was applied, but its response was not stored")

    def check(self) -> None:
        if (violation := violation_in(self.requests)) is not None:
            self.world.violated(violation)


def _use_one_bucket(patch: pytest.MonkeyPatch) -> None:
    """Under plans with tiny batches and slow disks, creating 768 directories would take longer than the faults last."""
    response_path = Layout.response_path

    def in_first_bucket(*arguments) -> str:
        directory, bucket, name = response_path(*arguments).rsplit("/", 2)
        return f"{directory}/00/{bucket}{name}"

    patch.setattr(Layout, "response_path", in_first_bucket)
    for module in (_cell_store, _layout):
        patch.setattr(module, "BUCKETS", ("00",))


def world_of(
    seed: int, *, fenced: bool, plan: Plan | None = None, trap: str | None = None
) -> tuple[Outcome, Counter[str]]:
    """Run one seed; return its outcome, and what has happened in it. Without a plan, the seed draws the cell's faults."""
    shops: list[StatefulShop] = []
    with repeatable_writes(seed, shops) as patch:
        patch.setattr(_instance, "probe", lambda *arguments: shops[0].probe(*arguments))
        _use_one_bucket(patch)
        outcome = run(
            lambda world: shops.append(StatefulShop(world, fenced=fenced, trap=trap)),
            seed=seed,
            plan=plan,
            seconds=FAULTS_S,
            patience=180.0,
        )
    return outcome, shops[0].seen


if __name__ == "__main__":
    print_failures(lambda seed: world_of(seed, fenced=seed % 2 == 1))

"""Whole services in the simulator: real `Service` instances, links between them, callers that retry, and a SQLite database.

Each request adds 1 to its item's stock in one or more steps. A step reads the stock, takes some time, writes the stock plus one,
and appends itself to a ledger. In the meantime, instances are killed, restarted, and cut off from the cell and from each other.

    protection  the service     each step                      callers retry             instances are also paused
    ----------  --------------  -----------------------------  ------------------------  -------------------------
    none        fenced=False    unchecked statements           what was not applied      no: that is not promised
    blocks      fenced=False    a `synod.fenced` block         everything, with one key  yes
    fenced      fenced=True     a `synod.fenced` block         everything, with one key  yes

`Database.write` finds lost updates, and `Database.check_once` steps that are applied twice. `Shop.check` compares the ledger
with what the callers were told.

`cd tests; python -m framework.service.shop_world 0 500` runs seeds by hand and prints those that fail.
"""

import asyncio
import contextlib
import gc
import itertools
import logging
import math
import random
import sqlite3
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Literal, NamedTuple

import pytest

import synod
from _waiting import wait_until
from synod.framework.http.asgi._problems import UNAPPLIED
from synod.framework.http.peers import LinkServer
from synod.framework.http.peers._client import Peer, PeerClient
from synod.framework.http.peers._connection import Broken, Connection, NotSent
from synod.framework.http.serving._internal_port import InternalPort, _ServerConnection
from synod.framework.service.instance import _instance
from synod.framework.shards import Ownership
from synod.sim import Outcome, Plan, Process, Simulation, run

Protection = Literal["none", "blocks", "fenced"]
PROTECTIONS: tuple[Protection, ...] = ("none", "blocks", "fenced")

INSTANCES = 3
CALLERS = 6
ITEMS = 4
SHARDS = 4
SESSION_MS = 2_000
FAULTS_S = 20.0

STEPS = {"coroutine": 1, "thread": 1, "shielded": 1, "stream": 3, "checkout": 3, "replace": 2}
"""The kinds of request, and how many steps each has."""

CALM_CELL = Plan.calm(replicas=1)
FAULTY_CELL = replace(Plan.calm(), crashes=True, partitions=True, resets=True, fault_every=2_000_000)

_databases = itertools.count()


until = partial(wait_until, patience_s=math.inf, every_s=0.1)
"""Waits in a simulated process for what another process does. The deadline is that of the simulation."""


def disturb(process: Process, kind: str, seconds: float) -> None:
    """Inject a fault that needs nothing but the process. Other kinds are left to the caller."""
    if kind == "kill":
        process.kill()
    if kind in ("cut", "partition"):
        process.cut(seconds)
    if kind in ("isolate", "partition"):
        process.isolate(seconds)
    if kind == "pause":
        process.pause(seconds)


class Request(NamedTuple):
    """One purchase. All its attempts have the same `id`."""

    item: str
    kind: str
    id: str


class Database:
    """SQLite on another machine. Its write lock is awaited in simulated time, and a dead process's transaction is rolled back."""

    def __init__(self, world: Simulation) -> None:
        self._world = world
        self._uri = f"file:shop-{next(_databases)}?mode=memory&cache=shared"
        self._connections: list[sqlite3.Connection] = []
        self._holder: tuple[asyncio.AbstractEventLoop, sqlite3.Connection] | None = None
        self.unchecked = self._connect()
        self.unchecked.executescript("CREATE TABLE stock (item PRIMARY KEY, n); CREATE TABLE ledger (item, id, step)")

    def _connect(self) -> sqlite3.Connection:
        self._connections.append(sqlite3.connect(self._uri, uri=True, isolation_level=None, check_same_thread=False))
        return self._connections[-1]

    def is_locked(self) -> bool:
        if self._holder is not None and self._holder[0].is_closed():
            self._holder[1].close()
            self._holder = None
        return self._holder is not None

    @contextlib.contextmanager
    def locked(self, loop: asyncio.AbstractEventLoop) -> Iterator[sqlite3.Connection]:
        """Give a thread of the process with this event loop a connection that no other writer will block."""
        while self.is_locked():
            self._world.sleep(0.05)
        with contextlib.closing(self._connect()) as connection:
            self._holder = (loop, connection)
            try:
                yield connection
            finally:
                self._holder = None

    def read(self, connection: sqlite3.Connection, item: str) -> int:
        return connection.execute("SELECT coalesce(max(n), 0) FROM stock WHERE item = ?", [item]).fetchone()[0]

    def write(self, connection: sqlite3.Connection, request: Request, step: int, before: int) -> None:
        if (now := self.read(connection, request.item)) != before:
            self._world.violated(f"lost update: {request} read {before}, and overwrites {now}")
        connection.execute("REPLACE INTO stock VALUES (?, ?)", [request.item, before + 1])
        connection.execute("INSERT INTO ledger VALUES (?, ?, ?)", [request.item, request.id, step])

    def check_once(self, connection: sqlite3.Connection, request: Request) -> None:
        """Check what is committed. Inside a block that an earlier attempt has applied, a step is there twice until the rollback."""
        steps = self.steps_of(connection, request)
        if steps != list(range(len(steps))):
            self._world.violated(f"applied twice, or out of order: {request} has the steps {steps}")

    def steps_of(self, connection: sqlite3.Connection, request: Request) -> list[int]:
        return [step for (step,) in connection.execute("SELECT step FROM ledger WHERE id = ?", [request.id])]

    def close(self) -> None:
        for connection in self._connections:
            connection.close()


class Shop:
    """The processes of one world."""

    def __init__(self, world: Simulation, protection: Protection) -> None:
        self.world = world
        self.protection = protection
        self.database = Database(world)
        self.seen: Counter[str] = Counter()
        self.told: dict[Request, str] = {}
        self._doors: dict[int, Peer] = {}
        self._process_of: dict[asyncio.AbstractEventLoop, Process] = {}
        self._must_restart: set[int] = set()
        self._instances = [world.process(self.instance, number, forever=True) for number in range(INSTANCES)]
        for number in range(CALLERS):
            world.process(self.caller, number)
        world.process(self.faults)
        world.at_end(self.check)

    # -- the application ------------------------------------------------------------------------------------

    async def app(self, scope, receive, send) -> None:
        request = Request(*scope["path"].split("/")[2:])
        start = {"type": "http.response.start", "status": 200, "headers": []}
        is_stream = request.kind == "stream"
        self.seen["forwarded"] += "synod.forwarded" in scope
        self.seen["linked"] += asyncio.current_task().get_coro().cr_code is LinkServer._serve.__code__
        if is_stream:
            await send(start)
        for step in range(STEPS[request.kind]):
            await (self.unchecked_step if self.protection == "none" else self.fenced_step)(request, step)
            if step < STEPS[request.kind] - 1 and self.strikes(0.1):
                asyncio.get_running_loop().call_soon(self.process_here().kill)
            if is_stream:
                await send({"type": "http.response.body", "body": b"part ", "more_body": True})
        if not is_stream:
            await send(start)
        await send({"type": "http.response.body", "body": b"done"})

    def strikes(self, chance: float) -> bool:
        """Whether a fault strikes at a vulnerable moment, which the faults at random times rarely hit."""
        return self.world.now < FAULTS_S and self.world.rng.random() < chance

    def process_here(self) -> Process:
        return self._process_of[asyncio.get_running_loop()]

    async def work(self, request: Request) -> None:
        """Take some time, now and then more than a session timeout."""
        seconds = self.world.rng.choice((0.01, 0.3, 0.3, 6.0 / STEPS[request.kind])) * self.world.rng.uniform(0.5, 1)
        if self.protection == "none" and seconds > 0.1 and request.kind in ("thread", "shielded") and self.strikes(0.4):
            seconds = 5.0
            self.process_here().cut(seconds)
        if request.kind in ("coroutine", "stream"):
            await asyncio.sleep(seconds)
        else:
            await asyncio.to_thread(self.world.sleep, seconds)

    async def unchecked_step(self, request: Request, step: int) -> None:
        async def update() -> None:
            before = self.database.read(self.database.unchecked, request.item)
            await self.work(request)
            self.database.write(self.database.unchecked, request, step, before)
            self.database.check_once(self.database.unchecked, request)

        if request.kind == "shielded":
            await _shielded(update())
        else:
            await update()

    async def fenced_step(self, request: Request, step: int) -> None:
        loop = asyncio.get_running_loop()

        def update() -> None:
            is_last = step == STEPS[request.kind] - 1
            with self.database.locked(loop) as connection:
                with synod.fenced(connection, step=None if is_last else f"step-{step}") as write:
                    self.seen["repeat"] += write.was_applied
                    if not write.is_repeat:
                        before = self.database.read(connection, request.item)
                        self.world.sleep(0.03)
                        self.database.write(connection, request, step, before)
                self.database.check_once(connection, request)

        await self.work(request)
        await (_shielded(asyncio.to_thread(update)) if request.kind == "shielded" else asyncio.to_thread(update))

    # -- the processes --------------------------------------------------------------------------------------

    async def instance(self, number: int) -> None:
        self._process_of[asyncio.get_running_loop()] = self._instances[number]
        while True:
            keys = {
                f"POST /items/{{item}}/{kind}/{{id}}": synod.Keyed(
                    "/items/{item}", "replace" if kind == "replace" else "wait"
                )
                for kind in STEPS
            }
            service = synod.Service(
                "shop",
                self.app,
                keys=keys,
                cell=self.world.hosts,
                host="127.0.0.1",
                fenced=self.protection == "fenced",
                session_timeout_ms=SESSION_MS,
                drain_s=2.0,
            )
            async with service:
                door = InternalPort(service)  # stands for the web server
                await door.open()
                self._doors[number] = door.peer
                while number not in self._must_restart:  # noqa: ASYNC110 -- set by another process
                    await asyncio.sleep(0.5)
                self._must_restart.remove(number)
            await door.close(0.0)

    async def caller(self, number: int) -> None:
        """Buy while there are faults, and once more afterwards: that purchase must succeed."""
        rng, exchange = self.world.rng, PeerClient()
        while not self._doors:  # noqa: ASYNC110 -- set by other processes
            await asyncio.sleep(0.5)
        for count in itertools.count():
            is_last = self.world.now > FAULTS_S
            request = Request(str(rng.randrange(ITEMS)), rng.choice(list(STEPS)), f"{number}-{count}")
            await self.buy(exchange, request._replace(kind="coroutine") if is_last else request)
            if is_last and self.told[request._replace(kind="coroutine")] == "applied":
                return

    async def buy(self, exchange: PeerClient, request: Request) -> None:
        self.told[request] = "not applied"
        for _ in range(4):
            outcome = await self.attempt(exchange, request)
            self.seen[outcome] += 1
            if outcome != "not applied":
                self.told[request] = outcome
            if outcome == "applied" or (outcome == "unknown" and self.protection == "none"):
                return
            await asyncio.sleep(self.world.rng.uniform(0.05, 0.5))

    async def attempt(self, exchange: PeerClient, request: Request) -> str:
        door = self.world.rng.choice(list(self._doors.values()))
        path, headers = "/".join(("/items", *request)).encode(), [(b"idempotency-key", request.id.encode())]
        try:
            async with asyncio.timeout(self.world.rng.choice((2.0, 15.0, 15.0))):
                response = await exchange.request(
                    door, "POST", path, headers=headers, body=b"", connect_s=1.0, answer_s=None
                )
                async with response:
                    body = await response.read()
        except NotSent:
            return "not applied"
        except Broken, TimeoutError:
            return "unknown"
        if response.status == 500 or (response.status == 200 and not body.endswith(b"done")):
            self.world.violated(f"{request} got {response.status} {body!r}")
        return "applied" if response.status == 200 else "not applied" if UNAPPLIED in response.headers else "unknown"

    async def faults(self) -> None:
        rng = random.Random(f"{self.world.seed}/faults")
        kinds = ["kill", "kill", "cut", "cut", "isolate", "partition", "restart"]
        if self.protection != "none":
            kinds.append("pause")
        await asyncio.sleep(2.0)
        while self.world.now < FAULTS_S:
            number, kind, seconds = rng.randrange(INSTANCES), rng.choice(kinds), rng.uniform(0.5, 6.0)
            process = self._instances[number]
            self.seen[kind] += 1
            disturb(process, kind, seconds)
            if kind == "restart":
                self._must_restart.add(number)
            await asyncio.sleep(rng.uniform(0.3, 3.0))

    def check(self) -> None:
        """A request that succeeded has all its steps in the ledger, and one that was "not applied" has none."""
        self.database.is_locked()
        connection = self.database.unchecked
        connection.execute("PRAGMA read_uncommitted = 1")  # a request whose caller has left may still be writing
        for request, told in self.told.items():
            steps = self.database.steps_of(connection, request)
            if {"applied": list(range(STEPS[request.kind])), "not applied": []}.get(told, steps) != steps:
                self.world.violated(f"{request} was {told}, but the ledger has its steps {steps}")


async def _shielded(coroutine) -> None:
    task = asyncio.ensure_future(coroutine)
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    await asyncio.shield(task)


@contextlib.contextmanager
def repeatable(seed: int, shops: list) -> Iterator[None]:
    """Take from the seed what differs between runs, and hide the instances in this process from each other.

    Names, secrets and the wall clock are stored in the cell. Addresses decide the order in a set of connections, and the garbage
    collector decides when an abandoned watch is removed.
    """
    rng = random.Random(f"{seed}/names")
    initialize = _instance.LocalInstance.__init__
    numbers: dict[int, tuple[int, object]] = {}

    def initialize_with_name(member: _instance.LocalInstance, *args, **options) -> None:
        initialize(member, *args, **options)
        member.name = f"instance-{rng.getrandbits(32):08x}"

    def number_of(connection: object) -> int:
        return numbers.setdefault(id(connection), (len(numbers), connection))[0]

    with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as stack:
        patch.setattr(_instance.LocalInstance, "__init__", initialize_with_name)
        patch.setattr(_instance.LocalInstance, "_others", lambda _self: [])
        patch.setattr(synod.Service, "_bypass", lambda _self: "")  # it would name the services of earlier tests
        patch.setattr(_instance, "Ownership", partial(Ownership, count=SHARDS))
        patch.setattr(Connection, "__hash__", number_of)
        patch.setattr(_ServerConnection, "__hash__", number_of)
        patch.setattr("secrets.token_urlsafe", lambda: rng.randbytes(16).hex())
        patch.setattr("time.time", lambda: shops[0].world.now if shops else 0.0)
        stack.callback(gc.enable)
        gc.disable()
        yield


def world_of(seed: int, protection: Protection, plan: Plan = CALM_CELL) -> tuple[Outcome, Counter[str]]:
    """Run one seed; return its outcome, and what has happened in it."""
    shops: list[Shop] = []
    logging.disable(logging.CRITICAL)
    try:
        with repeatable(seed, shops):
            outcome = run(
                lambda world: shops.append(Shop(world, protection)),
                seed=seed,
                plan=plan,
                seconds=FAULTS_S,
                patience=180.0,
            )
    finally:
        logging.disable(logging.NOTSET)
        for shop in shops:
            shop.database.close()
    return outcome, shops[0].seen


def variant(seed: int) -> tuple[Protection, Plan]:
    """Return the kind of world for a seed."""
    return PROTECTIONS[seed % 3], FAULTY_CELL if seed % 4 == 3 else CALM_CELL


if __name__ == "__main__":
    total: Counter[str] = Counter()
    cpu_s = 0.0
    for seed in range(*map(int, sys.argv[1:])):
        outcome, seen = world_of(seed, *variant(seed))
        total += seen
        cpu_s += outcome.seconds
        if outcome.violation is not None:
            print(f"seed {seed} ({variant(seed)[0]}), after {cpu_s:.1f} s of CPU: {outcome.violation}", flush=True)
    print(f"{cpu_s:.1f} s of CPU: {dict(total)}")

"""An edge site in the simulator: real instances in the cell and at the site, an observer, and a link that a test can cut.

A test is a coroutine that runs in the site's first instance. `EdgeWorld.ask` serves a request there.
"""

import asyncio
import contextlib
import json
import os
import random
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

import synod
from framework.service.shop_world import repeatable, until
from synod.base import SECOND, Change
from synod.framework.http.peers import Broken
from synod.sim import Plan, Process, Simulation
from synod.tools.sim import World, _app_sockets, _loop

VOTER, OBSERVER = 1, 2
FOREVER_S = 10_000
LARGE = b"x" * 100_000
"""A request of this size travels by HTTP instead of the link, and the owner does not hold such a response back."""


@dataclass
class Response:
    """What the caller of a request has received, and how long that took."""

    status: int = 0
    headers: dict[bytes, bytes] = field(default_factory=dict)
    body: bytes = b""
    took_s: float = 0.0
    is_aborted: bool = False

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def problem(self) -> tuple[int, str]:
        return self.status, self.json.get("applied")


class Shop:
    """The application of one instance. The last part of a path says what its handler does."""

    def __init__(self, edge: EdgeWorld, place: str, hosts: str, options: dict[str, Any]) -> None:
        self._edge, self._place = edge, place
        options = {
            "key": "/items/{sku}",
            "keys": {"POST /orders": synod.creates()},
            "state": True,
            "atomic": False,
            **options,
        }
        self.service = synod.Service("shop", self._handle, cell=hosts, host="127.0.0.1", fenced=True, **options)

        async def add(sku: str, fails: bool = False) -> int:
            self._add()
            if fails:
                await synod.current_run().save()
                raise ValueError("after the commit")
            return synod.state()["stock"]

        self.add = self.service.writes(key="/items/{sku}")(add)

    def _add(self) -> None:
        self._edge.runs[self._place] += 1
        synod.state()["stock"] = synod.state().get("stock", 0) + 1

    async def _handle(self, scope, _receive, send) -> None:
        action, status = scope["path"].rpartition("/")[2], 200
        if action == "both":
            await self.add("left")
            await self.add("right")
            self.add.send_after(1, "timer")
        elif action == "calls":
            await self.add("left")
            await asyncio.sleep(2)
            await self.add("right")
        elif scope["method"] == "POST" and scope["path"].startswith("/items/"):
            self._add()
        if action == "slow":
            await asyncio.sleep(12)
        elif action == "brief":
            await asyncio.sleep(2)
        elif action == "error":
            await synod.current_run().save()
            status = 500
        elif action in ("stream", "sized"):
            headers = [(b"content-length", b"%d" % (len(LARGE) + 1))] * (action == "sized")
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            await send({"type": "http.response.body", "body": LARGE, "more_body": True})
            await asyncio.sleep(5)
            self._add()
            await synod.current_run().save()
            await send({"type": "http.response.body", "body": b"b", "more_body": True})
            await send({"type": "http.response.body", "body": b""})
            return
        body = json.dumps({"at": self._place}).encode()
        await send(
            {"type": "http.response.start", "status": status, "headers": [(b"content-length", b"%d" % len(body))]}
        )
        await send({"type": "http.response.body", "body": body})


class EdgeWorld:
    """Two instances in the cell, and two at a site whose link has a round trip of `round_trip_s`.

    Attributes:
        runs: how often a write's handler has begun at each place.
        shop: the application of the instance in which the test runs.
        neighbor: that of the site's other instance.
        cell_options: for `Service`, when an instance in the cell starts.
    """

    shop: Shop
    neighbor: Shop

    def __init__(self, seed: int, round_trip_s: float, loss: float, options: dict[str, Any]) -> None:
        self.world = world = World(seed, replace(Plan.calm(replicas=1, clients=0), loss=loss))
        self.simulation = Simulation(world)
        self.runs: Counter[str] = Counter()
        self.cell_options = options
        self.owners: list[Process] = []
        self.in_cell: dict[int, Shop] = {}
        self.must_restart: set[int] = set()
        self.site_loops: set[asyncio.AbstractEventLoop] = set()
        self._one_way_us, self._loss, self._rng = round(round_trip_s * SECOND / 2), loss, random.Random(seed)
        self._is_cut = False

    def add_observer(self) -> None:
        world = self.world
        world.begin()
        world.run(world.now + 2 * SECOND)
        leader = world.machines[VOTER]
        before = leader.replica.configuration
        after = before.added(OBSERVER, "127.0.0.1:7002", "observer")
        leader.replica.change_members(Change(after, before.digest(), world.rng.randbytes(16)), leader.now())
        leader.drain()
        world.run(world.now + 3 * SECOND)
        self.delay_observer(0)
        world.network.loss_until = FOREVER_S * SECOND if self._loss else 0

    # -- the link ---------------------------------------------------------------------------------------

    def delay_observer(self, seconds: float) -> None:
        """Let what the observer receives arrive later than the responses of owners."""
        self.world.network.distances[OBSERVER, VOTER] = self._one_way_us
        self.world.network.distances[VOTER, OBSERVER] = self._one_way_us + round(seconds * SECOND)

    def cut_observer(self) -> None:
        self.world.network.cut[VOTER, OBSERVER] = self.world.network.cut[OBSERVER, VOTER] = None

    def cut_ports(self) -> None:
        """Lose all packets between the site's instances and those in the cell."""
        self._is_cut = True

    def cut(self) -> None:
        self.cut_observer()
        self.cut_ports()

    def mend(self) -> None:
        self._is_cut = False
        self.world.network.cut.clear()
        self.world.network.disconnect(VOTER, OBSERVER)
        self.world.after(1_000, "connect", OBSERVER, VOTER)

    def travel_time(self, world: World, a: asyncio.AbstractEventLoop, b: asyncio.AbstractEventLoop) -> int:
        if (a in self.site_loops) == (b in self.site_loops):
            return world.network.delay() // 2
        resend_us = SECOND * (self._rng.random() < self._loss)
        return FOREVER_S * SECOND if self._is_cut else self._one_way_us + resend_us

    # -- the instances ----------------------------------------------------------------------------------

    async def instance_in_cell(self, number: int) -> None:
        while True:
            shop = Shop(self, "cell", f"replica-{VOTER}:2181", self.cell_options)
            async with shop.service:
                self.in_cell[number] = shop
                await until(lambda: number in self.must_restart)
            self.must_restart.remove(number)

    def at_site(self, **options: Any) -> Shop:
        """Return an application for the running process, which becomes one of `synod run --edge`."""
        self.site_loops.add(asyncio.get_running_loop())
        return Shop(self, "site", f"replica-{OBSERVER}:2181", options)

    async def ask(
        self,
        path: str,
        *,
        body: bytes = b"",
        key: str = "",
        on_message: Callable[[dict], Awaitable[None]] | None = None,
    ) -> Response:
        """Serve a POST at the site. `key` is an `Idempotency-Key`."""
        headers = [(b"idempotency-key", key.encode())] * bool(key)
        scope = {"type": "http", "method": "POST", "path": path, "query_string": b"", "headers": headers}
        response, unread, began = Response(), [body], self.simulation.now

        async def receive() -> dict:
            if not unread:
                await asyncio.Event().wait()
            return {"type": "http.request", "body": unread.pop()}

        async def send(message: dict) -> None:
            if "status" in message:
                response.status, response.headers = message["status"], dict(message["headers"])
            response.body += message.get("body", b"")
            if on_message is not None:
                await on_message(message)

        try:
            await self.shop.service(scope, receive, send)
        except Broken:
            response.is_aborted = True
        response.took_s = self.simulation.now - began
        return response

    async def stock(self, sku: str) -> int:
        """Read at the site, through its other instance."""
        return (await self.neighbor.service.state_of(f"/items/{sku}")).get("stock", 0)

    def owner_of(self, sku: str) -> int:
        name = self.shop.service._instance.ownership.directory.owner_of(f"/items/{sku}").name
        return next(number for number, shop in self.in_cell.items() if shop.service._instance.name == name)


def run_at_site(
    test: Callable[[EdgeWorld], Awaitable[None]],
    *,
    seed: int = 0,
    round_trip_s: float = 0.2,
    loss: float = 0.0,
    site_options: dict[str, Any] | None = None,
    **options: Any,
) -> None:
    """Run a test in a new world. The options are those of `Service`; the site has the cell's unless it gets its own."""
    edge = EdgeWorld(seed, round_trip_s, loss, options)
    world, outcome, get = edge.world, [], os.environ.get

    def variable(name: str, default: str | None = None) -> str | None:
        with contextlib.suppress(RuntimeError):
            if name == "SYNOD_CONFIG" and asyncio.get_running_loop() in edge.site_loops:
                return str(login)
        return get(name, default)

    async def main() -> None:
        try:
            await until(lambda: len(edge.in_cell) == len(edge.owners))
            await asyncio.sleep(3)  # the table settles, and reaches the observer
            edge.shop, edge.neighbor = (edge.at_site(**(site_options or options)) for _ in range(2))
            async with edge.shop.service, edge.neighbor.service:
                await test(edge)
        except BaseException as error:  # noqa: BLE001 -- raised outside the simulator
            outcome.append(error)
        else:
            outcome.append(None)

    with repeatable(seed, []), pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory() as directory:
        login = Path(directory, "client.toml")
        login.write_text('edge = "store-17"')
        patch.setattr(os.environ, "get", variable)
        patch.setattr("time.time", lambda: edge.simulation.now)
        patch.setattr(_app_sockets, "travel_time", edge.travel_time)
        patch.setattr(_loop, "travel_time", edge.travel_time)
        edge.add_observer()
        edge.owners += [edge.simulation.process(edge.instance_in_cell, number, forever=True) for number in range(2)]
        edge.simulation.process(main)
        try:
            while not outcome:
                assert world.now < 600 * SECOND, "the test hangs"
                world.run(world.now + SECOND)
            failure = outcome[0]
        finally:
            for process in world.processes.values():
                process.bury()
    if failure is not None:
        raise failure

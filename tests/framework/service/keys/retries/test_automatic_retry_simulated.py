"""The retries that synod makes by itself are harmless, although an owner stops for good in the middle of a write."""

import asyncio
import itertools
import json

import httpx2
import pytest

import synod
from framework.service.keys.saving.simulated_world import CALM_CELL, SESSION_MS, _use_one_bucket
from framework.service.shop_world import until
from framework.state.simulated_service import Instances, repeatable_writes
from synod.framework.http.peers import Broken, PeerClient
from synod.framework.http.transport._owned_service import OwnedService
from synod.sim import run


class Shop:
    """A service whose writes run `work`. Instance 0 receives them, and another one owns their key."""

    def __init__(self, count, work, **options):
        self.runs: list[int] = []
        self.charges = 0
        self._count, self._work, self._options = count, work, options

    def run(self, sender="instance"):
        """Send one write. Return its status and its body, and the number of times that it was saved."""
        worlds, results = [], []

        def start(world):
            self.world = world
            worlds.append(self)
            self._instances = Instances(world, self._count, self._service)
            self._billing = Instances(world, 1, self._billing_service)
            world.process(call)

        async def call():
            results.extend(await self._call(sender))

        with repeatable_writes(0, worlds) as patch:
            _use_one_bucket(patch)
            if sender == "detour":
                patch.setattr(OwnedService, "_pick", self._pick_a_bystander(OwnedService._pick))
            outcome = run(start, seed=0, plan=CALM_CELL, seconds=0.1, patience=60)
        assert outcome.violation is None
        return results

    def _pick_a_bystander(self, pick):
        def avoiding_the_owner(service, key, tried, affinity):
            if not self.runs:
                return pick(service, key, tried, affinity)
            names = {number: each._instance.name for number, each in self._instances.services.items()}
            owner = service._directory.owner_of(key)
            alive = sorted(name for number, name in names.items() if number not in self.runs)
            chosen = next((name for name in alive if owner is None or name != owner.name), alive[0])
            return pick(service, None, {*names.values()} - {chosen}, affinity)

        return avoiding_the_owner

    async def crash(self):
        """Stop the instance that runs the write."""
        self._instances.processes[self.runs[-1]].pause(3600)
        await asyncio.sleep(0.001)

    def lose_response(self):
        """Let the first owner commit, but not respond."""
        self._instances.processes[self.runs[0]].isolate(3600)

    async def charge(self):
        """Send a write to a route that does not recognize a repeat."""
        transport = synod.Transport(self._instances.services[self.runs[-1]].cell)
        async with httpx2.AsyncClient(transport=transport) as http:
            (await http.post("http://billing/charges")).raise_for_status()

    def _service(self, number):
        async def app(scope, _receive, send):
            body = b"%d" % synod.state().get("saved", 0)
            if scope["method"] == "POST":
                self.runs.append(number)
                synod.state()["saved"] = synod.state().get("saved", 0) + 1
                body = await self._work(self) or b"{}"
            await send({"type": "http.response.start", "status": 200, "headers": []})
            await send({"type": "http.response.body", "body": body})

        options = {"state": True, "atomic": True, "session_timeout_ms": SESSION_MS, **self._options}
        return synod.Service("shop", app, key="/k/{k}", cell=self.world.hosts, host="127.0.0.1", **options)

    def _billing_service(self, _number):
        async def app(_scope, _receive, send):
            self.charges += 1
            await send({"type": "http.response.start", "status": 200, "headers": []})
            await send({"type": "http.response.body", "body": b""})

        keys = {"/k/{k}": synod.Keyed("/k/{k}")}
        return synod.Service("billing", app, keys=keys, cell=self.world.hosts, host="127.0.0.1")

    async def _call(self, sender):
        await self._instances.started()
        await self._billing.started()
        first = self._instances.services[0]._instance
        directory = first.ownership.directory
        await until(lambda: len(directory.table.instances) == self._count)
        await asyncio.sleep(0.5)  # until they have their locks
        key = next(f"/k/{n}" for n in itertools.count() if directory.owner_of(f"/k/{n}").name != first.name)
        if sender in ("transport", "detour"):
            async with (
                synod.connect(self.world.hosts) as cell,
                httpx2.AsyncClient(transport=synod.Transport(cell), timeout=None) as http,
            ):
                try:
                    response = await http.post(f"http://shop{key}")
                    status, body = response.status_code, response.content
                except httpx2.ReadError:
                    status, body = 502, b"{}"
        else:
            headers = [] if sender == "instance" else [(b"idempotency-key", b"mine")]
            for _ in range(1 + (sender == "insisting client")):
                status, body = await self._request(0, "POST", key, headers)
        survivor = min(set(range(self._count)) - set(self.runs), default=self.runs[-1])
        return status, json.loads(body), int((await self._request(survivor, "GET", key, []))[1])

    async def _request(self, at, method, key, headers):
        port = self._instances.ports[at]
        try:
            async with (
                asyncio.timeout(30),
                await PeerClient().request(
                    port, method, key.encode(), headers=headers, body=b"", answer_s=None
                ) as response,
            ):
                return response.status, await response.read()
        except Broken, TimeoutError:  # that instance has crashed too
            return 502, b"0"


@pytest.mark.parametrize(
    ("sender", "count", "runs"),
    [("instance", 2, 1), ("instance", 3, 2), ("instance", 4, 2), ("client", 3, 2), ("transport", 3, 2)],
)
def test_a_request_that_crashes_its_instances_spares_one(sender, count, runs):
    shop = Shop(count, Shop.crash)
    status, _, saved = shop.run(sender)
    assert (status, saved, len(shop.runs)) == (502, 0, runs)


@pytest.mark.parametrize("sender", ["instance", "transport"])
def test_a_retry_gets_the_encrypted_response(sender):
    async def work(shop):
        shop.lose_response()
        return b'"a token"'

    shop = Shop(3, work)
    assert (shop.run(sender), len(shop.runs)) == ([200, "a token", 1], 1)


def test_an_applied_write_without_a_stored_response_is_not_reported_as_rejected():
    async def work(shop):
        shop.lose_response()
        return json.dumps("x" * 5000).encode()

    for count in (3, 4):  # the retry runs at the sender, or at another instance
        status, problem, saved = Shop(count, work).run()
        assert (status, problem["applied"], saved) == (502, "yes", 1)


@pytest.mark.parametrize("pipelined", [False, True])
@pytest.mark.parametrize("sender", ["instance", "client", "transport"])
def test_a_retry_does_not_repeat_a_write_through_transport(sender, pipelined):
    async def work(shop):
        await shop.charge()
        if len(shop.runs) == 1:
            await shop.crash()

    shop = Shop(3, work, pipelined=pipelined)
    status, _, saved = shop.run(sender)
    assert (status, saved, shop.charges) == (502, 0, 1)


def test_a_client_can_still_retry_a_write_that_has_used_transport():
    async def work(shop):
        await shop.charge()
        if len(shop.runs) == 1:
            await shop.crash()

    shop = Shop(4, work)
    assert (shop.run("insisting client"), shop.charges) == ([200, {}, 1], 2)


def test_a_retry_that_crashes_another_owner_behind_a_detour_is_the_last():
    """`Transport` sends the retry to an instance that does not own the key, and that passes it on."""
    shop = Shop(4, Shop.crash)
    assert (shop.run("detour")[0], len(shop.runs)) == (502, 2)


def test_a_write_that_has_used_transport_still_commits_and_stores_its_response():
    async def work(shop):
        await asyncio.gather(shop.charge(), shop.charge())
        shop.lose_response()
        return b'"paid"'

    shop = Shop(3, work)
    assert (shop.run(), shop.charges) == ([200, "paid", 1], 2)

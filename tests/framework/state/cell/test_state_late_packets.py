"""A write that synod has resent is applied once, even if its first attempt arrives minutes late.

In the simulator, an instance loses its session while the packets to it are delayed. The writes that were on their way are resent
to the other instances. The first instance rejoins, takes over all keys, and then receives the first attempts.
"""

import asyncio
from unittest import mock

import httpx2
import pytest

import synod
from framework.service import shop_world
from framework.service.keys.saving.simulated_world import CALM_CELL, SESSION_MS, _use_one_bucket
from framework.state.simulated_service import Instances, repeatable_writes
from framework.state.state_world import accept_generated_keys
from synod.framework.http.peers import BODY_BYTES_MAX, PeerClient
from synod.framework.runs import GENERATED_KEY_PREFIX
from synod.framework.service.keys.transactions import _attempt as _transaction
from synod.framework.service.retries import StoredResponse
from synod.framework.service.retries._lifetime import RETRY_S
from synod.framework.state.cell._reaper import GRACE_S
from synod.sim import Simulation, run

ITEMS = range(24)
WAIT_S, RUN_S = 4.0, 4.0

LATE_S = SESSION_MS / 1000 + RETRY_S + WAIT_S + RUN_S + GRACE_S + 20
"""By then, the record of a write that was sent only once is gone."""


class LateShop:
    """Three instances, and a caller that pays once for each item. Instance 0 gets its packets late."""

    def __init__(self, world: Simulation, sender: str, late_s: float) -> None:
        self.world = world
        self.paid: list[int] = []
        self._sender = sender
        self._late_s = late_s
        self._owners: set[int] = set()
        self._instances = Instances(world, 3, self._service)
        world.process(self._caller)

    def _service(self, number: int) -> synod.Service:
        async def app(scope, _receive, send) -> None:
            state = synod.state()
            self._owners.add(number)
            if scope["method"] == "POST":
                state["paid"] = state.get("paid", 0) + 1
            await send({"type": "http.response.start", "status": 200, "headers": []})
            await send({"type": "http.response.body", "body": b"%d" % state.get("paid", 0)})

        return synod.Service(
            "shop",
            app,
            keys={"/items/{item}": synod.Keyed("/items/{item}", wait_s=WAIT_S, run_s=RUN_S)},
            cell=self.world.hosts,
            host="127.0.0.1",
            state=True,
            atomic=True,
            fenced=True,
            session_timeout_ms=SESSION_MS,
        )

    async def _caller(self) -> None:
        await self._instances.started()
        (victim, *others), client = self._instances.processes, PeerClient()
        while len(self._owners) < 3:
            self._owners.clear()
            await asyncio.sleep(2.0)
            for item in ITEMS:
                async with await client.request(self._instances.ports[1], "PUT", b"/items/%d" % item, [], b""):
                    pass
        async with (
            synod.connect(self.world.hosts) as cell,
            httpx2.AsyncClient(transport=synod.Transport(cell), base_url="http://shop", timeout=None) as http,
        ):

            async def pay(item: int) -> int:
                if self._sender == "transport":
                    return (await http.post(f"/items/{item}")).status_code
                # Such a body travels by HTTP. The owner would close a link that stays silent for so long.
                headers, body = (
                    [(b"idempotency-key", f"{GENERATED_KEY_PREFIX}{item}".encode())],
                    bytes(BODY_BYTES_MAX + 1),
                )
                port, path = self._instances.ports[1 + item % 2], b"/items/%d" % item
                async with await client.request(port, "POST", path, headers=headers, body=body) as response:
                    return response.status

            victim.delay_packets(1.0, by_s=self._late_s)
            victim.cut(6.0)
            arrival = self.world.now + self._late_s
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(_transaction, "forced_restarts", {"every transaction runs twice"})
                assert set(await asyncio.gather(*map(pay, ITEMS))) == {200}
            for other in others:  # otherwise the late attempts might reach an instance that does not own their keys
                other.pause(self._late_s + 60)
            await asyncio.sleep(arrival + 5.0 - self.world.now)
            self.paid = [(await http.get(f"/items/{item}")).json() for item in ITEMS]


def paid_after(sender: str, late_s: float) -> tuple[set[int], int]:
    """Return how often the items were paid, and the number of attempts that got a stored response."""
    shops: list[LateShop] = []
    with (
        mock.patch.object(shop_world, "SHARDS", 16),  # with fewer, an instance may own nothing
        repeatable_writes(0, shops) as patch,
        mock.patch.object(StoredResponse, "replay", autospec=True, side_effect=StoredResponse.replay) as replay,
    ):
        _use_one_bucket(patch)
        accept_generated_keys(patch)
        outcome = run(
            lambda world: shops.append(LateShop(world, sender, late_s)),
            seed=0,
            plan=CALM_CELL,
            seconds=1.0,
            patience=late_s + 60,
        )
    assert outcome.violation is None
    return set(shops[0].paid), replay.call_count


@pytest.mark.slow
@pytest.mark.parametrize("sender", ["transport", "forwarder"])
def test_a_late_first_attempt_finds_the_record_of_its_retry(sender):
    paid, replays = paid_after(sender, LATE_S)
    assert paid == {1}
    assert replays


@pytest.mark.thorough
def test_the_record_of_a_resent_write_lasts_ten_minutes():
    paid, replays = paid_after("transport", 590.0)
    assert paid == {1}
    assert replays

"""The clients and faults of `simulated_bank`: random faults, and two scenarios that random faults would rarely produce.

Money moves between six keys, whose state is in the cell. Besides the faults of the seed's plan, instances are killed,
paused, partitioned and restarted, and lose replies to their saves. Their clocks differ by up to 6 s.

`cd tests; python -m framework.service.tasks.bank_scenarios 0 500` runs seeds by hand and prints those that fail.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Callable

import synod
from framework.service.keys.saving.simulated_world import FAULTS_S, INSTANCES, START_S
from framework.service.shop_world import disturb, until
from framework.service.tasks.simulated_bank import ACCOUNTS, Bank, run_bank
from synod.base import SECOND
from synod.framework.http.peers import PeerClient
from synod.framework.state.cell._cell_store import CellStore

KINDS = ("plain", "plain", "flaky", "early", "refused", "split", "order", "order")
DELAYS_S = (0.0, 0.0, 0.0, 0.2, 3.0, 8.0)
DISTANT_S = 21.0
"""An instance does not keep such a timer in memory, so a scan must find it."""

QUOTA = 20


def random_faults(bank: Bank) -> None:
    """Add faults of the instances to those of the plan. The seed decides the skew."""
    world, rng = bank.world, bank.world.rng
    bank.skew_s = (0.0, 0.5, 6.0)[world.seed % 3]
    if world.seed % 4:  # under many plans, a service that is not running yet cannot start before the faults end
        world._world.calm_until = round(START_S * SECOND)
    for number, process in enumerate(bank.instances):
        process.set_wall_clock(bank.skew_s * number / (INSTANCES - 1))
    _lose_replies(bank, lambda: rng.choice((0.2, 0.2, 0.2, 3.5)) * (world.now < FAULTS_S and rng.random() < 0.02))
    bank.client(_disturb_instances)
    for _ in range(4):
        bank.client(_pay)


def _lose_replies(bank: Bank, cut_s: Callable[[], float]) -> None:
    """Once a transaction with a stored call has left an instance, cut the instance off for `cut_s()` seconds."""
    links = bank.world._world.links
    to_replica, instances = links.to_replica, {process.id: process for process in bank.instances}

    def send_and_cut(client, data: bytes) -> None:
        to_replica(client, data)
        has_value = b'"arguments"' in data or b'"ledger"' in data
        if has_value and b"/calls/" in data and (seconds := cut_s()):
            bank.seen["lost reply"] += 1
            instances[client.id].cut(seconds)

    links.to_replica = send_and_cut


async def _disturb_instances(bank: Bank) -> None:
    rng = bank.world.rng
    await until(lambda: bank.ports)
    while bank.world.now < FAULTS_S:
        await asyncio.sleep(rng.uniform(0.5, 4.0))
        kind = rng.choice(("kill", "cut", "isolate", "partition", "pause", "restart", "clock step"))
        number, seconds = rng.randrange(INSTANCES), rng.uniform(0.2, 4.0)
        process = bank.instances[number]
        bank.seen[kind] += 1
        disturb(process, kind, seconds)
        if kind == "restart":
            bank.must_restart.add(number)
        if kind == "clock step":
            process.set_wall_clock(rng.uniform(0, bank.skew_s))


async def _pay(bank: Bank) -> None:
    """Request transfers, retry them as a client may, and sometimes repeat a request that has succeeded."""
    rng, client = bank.world.rng, PeerClient()
    await until(lambda: bank.ports)
    while bank.world.now < FAULTS_S or not bank.seen["applied"]:
        delay_s = rng.choice((*DELAYS_S, DISTANT_S) if bank.world.now < START_S else DELAYS_S)
        transfer = bank.transfer(rng.choice(KINDS), rng.choice(ACCOUNTS), rng.choice(ACCOUNTS), delay_s)
        has_key = rng.random() < 0.5
        for _ in range(4):
            status = await bank.attempt(client, rng.choice([*bank.ports]), transfer, has_key=has_key)
            await asyncio.sleep(rng.uniform(0.05, 0.5))
            if (status in (200, 409) and rng.random() < 0.8) or (transfer.outcome != "not applied" and not has_key):
                break


async def _owners(bank: Bank, client: PeerClient) -> dict[int, str]:
    """Wait until every instance owns an account, and return one account for each instance."""
    await until(lambda: len(bank.ports) == INSTANCES)
    while True:
        owners = {await bank.owner_of(client, account): account for account in ACCOUNTS}
        if len(owners) == INSTANCES:
            return owners
        await asyncio.sleep(0.5)


def lost_reply(bank: Bank) -> None:
    """A save only creates a call, and its reply is lost. The call has run by the time the sender could resend the save."""
    cuts_s: list[float] = []
    bank.session_ms = 30_000  # the sender keeps its key
    _lose_replies(bank, lambda: cuts_s.pop() if cuts_s else 0.0)

    async def order(bank: Bank) -> None:
        client = PeerClient()
        for _ in range(3):
            accounts = await _owners(bank, client)
            cuts_s.append(20.0)
            transfer = bank.transfer("order", accounts[1], accounts[1])
            request = asyncio.create_task(bank.attempt(client, 0, transfer, at=accounts[0]))
            await until(lambda: not cuts_s)
            while not await bank.run_calls_at(1):  # as the next owner of the sender's shard would
                pass
            bank.seen["ran before the reply"] += not request.done()
            bank.world._world.links.heal_all()
            await request

    bank.client(order)


def small_quota(bank: Bank) -> None:
    """Requests store timers until they are refused. Each timer then needs space, because it sends two calls."""
    bank.drain_s = 2 * DISTANT_S

    async def fill(bank: Bank) -> None:
        client = PeerClient()
        await _owners(bank, client)
        async with synod.connect(bank.world.hosts) as cell:
            store = CellStore(cell, "bank")
            await store.calls.prepare()
            await store.quotas.change(store.layout.calls, entries_max=QUOTA, size_max=1 << 20)
        while await bank.attempt(client, 0, bank.transfer("split", "a", "b", DISTANT_S)) != 507:
            pass

    bank.client(fill)


if __name__ == "__main__":
    total: Counter[str] = Counter()
    for seed in range(*map(int, sys.argv[1:])):
        outcome, seen = run_bank(random_faults, seed)
        total += seen
        if outcome.violation is not None:
            print(f"seed {seed}: {outcome.violation}", flush=True)
    print(dict(total))

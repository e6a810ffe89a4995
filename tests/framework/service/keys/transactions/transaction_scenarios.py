"""The callers and faults of `simulated_transactions`: random histories, and a script for each rule that makes a loan safe.

A random history has bursts of requests for four accounts. Besides the faults of the seed's plan, one request of each burst
meets one of `FAULTS` just before its commit. Some writes are keyless. In the last burst all are, and they arrive at an instance
that has just lost its keys. Odd seeds use `pipelined=True`.

A script only arranges a race. Whether the result is correct is left to the checker.

`cd tests; python -m framework.service.keys.transactions.transaction_scenarios 0 300` runs seeds by hand and prints those that fail.
"""

import asyncio
import contextlib
import string
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial

import synod
from framework.service.keys.saving.simulated_world import CALM_CELL, INSTANCES, SESSION_MS
from framework.service.keys.saving.state_history import Request
from framework.service.keys.transactions.simulated_transactions import END, MIDWAY, AtomicBank, run_atomic_bank
from framework.service.shop_world import until
from framework.state.simulated_service import print_failures
from synod.framework.http.peers import PeerClient
from synod.sim import Outcome, Plan

ACCOUNTS = "abcd"
JOINING = ("transfer", "split", "purge", "claim", "grant", "audit", "reject", "savepoint", "order")
KINDS = (*JOINING, "transfer", "claim", "add", "add", "delete")
OF_THE_COMMIT = ("slow commit", "lost commit", "lost reply", "lost response")
FAULTS = (*OF_THE_COMMIT, "broken lock", "reset", "isolate", "pause", "kill", "shutdown")

BURSTS = 4
BURST_REQUESTS = 8
FAULTS_S = 8.0

# -- random histories -------------------------------------------------------------------------------------------


def run_random(seed: int, plan: Plan | None = None) -> tuple[Outcome, Counter[str]]:
    """Run one random history. Without a plan, the seed draws the cell's faults."""

    def scenario(bank: AtomicBank) -> None:
        bank.world.process(_callers, bank)

    return run_atomic_bank(scenario, seed, plan, faults_s=FAULTS_S, pipelined=seed % 2 == 1, session_ms=SESSION_MS)


async def _callers(bank: AtomicBank) -> None:
    """After the bursts, the stored calls must drain, and every account must be free to join a transaction."""
    rng, client = bank.world.rng, PeerClient()
    await bank.instances.started()
    while bank.seen["bursts"] < BURSTS:  # the plan may kill this process too
        bank.seen["bursts"] += 1
        kinds = [rng.choice(JOINING), *rng.choices(KINDS, k=BURST_REQUESTS - 1)]
        at = await _instance_without_keys(bank) if bank.seen["bursts"] == BURSTS else None
        requests = [
            bank.request(
                kind,
                "".join(rng.sample(ACCOUNTS, 3)),
                has_key=rng.random() < (0.5 if at is None else 0.1),
                is_keyless=at is not None or rng.random() < 0.25,
            )
            for kind in kinds
        ]
        fault = rng.choice(FAULTS) if rng.random() < 0.75 else "slow commit"
        if at is not None and rng.random() < 0.75:
            fault = "lost response"
        bank.hooks[requests[0].number, END] = partial(_inject, bank, fault)
        await asyncio.gather(*(_send(bank, client, request, at) for request in requests))
    await bank.drain_calls()
    for accounts in (ACCOUNTS[:3], ACCOUNTS[1:]):
        await bank.insist(client, "audit", accounts, 0)


async def _instance_without_keys(bank: AtomicBank) -> int:
    """Isolate an instance until the others take its keys over. The cell's faults may prevent that."""
    victim = bank.world.rng.randrange(INSTANCES)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(4.0):
            while bank.has_keys(victim):
                bank.instances.processes[victim].isolate(0.1)
                await asyncio.sleep(0.1)
    return victim


async def _send(bank: AtomicBank, client: PeerClient, request: Request, at: int | None) -> None:
    """Retry as a caller may, and sometimes repeat a request that has succeeded. Then read any account."""
    rng = bank.world.rng
    await asyncio.sleep(rng.uniform(0, rng.choice((0.003, 0.2))))
    for _ in range(3):
        timeout_s = rng.choices((0.01, 6.0), (1, 20))[0]
        has_response = await bank.attempt(client, request, rng.randrange(INSTANCES) if at is None else at, timeout_s)
        may_retry = request.has_key or request.attempts[-1].told == "not applied"
        if not may_retry or (has_response and rng.random() < 0.8):
            break
        await asyncio.sleep(0.1)
    await bank.attempt(client, bank.request("read", rng.choice(ACCOUNTS)), rng.randrange(INSTANCES), 1.0)


async def _inject(bank: AtomicBank, fault: str, coordinator: int) -> None:
    rng, loop, processes = bank.world.rng, asyncio.get_running_loop(), bank.instances.processes
    victim, seconds = rng.randrange(INSTANCES), rng.choice((0.3, 2.5))  # the longer outage ends a session
    bank.seen[fault] += 1
    match fault:
        case "slow commit":
            bank.network.stall(coordinator)
            for lender in set(range(INSTANCES)) - {coordinator}:
                bank.network.reset(lender)
            bank.world.process(_resume_after, bank, rng.choice((0.001, 0.4, 0.4)))
        case "lost commit":
            processes[coordinator].cut(seconds)
        case "lost reply":
            loop.call_later(0.0002, processes[coordinator].cut, seconds)
        case "lost response":
            processes[coordinator].isolate(seconds)
        case "broken lock":
            with contextlib.suppress(synod.SynodError):
                await bank.instances.services[coordinator].cell.delete(synod.current_run().fence())
        case "reset":
            bank.network.reset(victim)
        case "isolate":
            processes[victim].isolate(seconds)
        case "pause":
            processes[victim].pause(seconds)
        case "kill":
            loop.call_later(rng.uniform(0, 0.002), processes[victim].kill)
        case "shutdown":
            bank.instances.must_restart.add(victim)
    if fault not in OF_THE_COMMIT:
        await asyncio.sleep(rng.choice((0.0, seconds)))


async def _resume_after(bank: AtomicBank, seconds: float) -> None:
    await asyncio.sleep(seconds)
    bank.network.resume()


# -- scripts ----------------------------------------------------------------------------------------------------


class Stage:
    """Three accounts in ascending order, each at another instance: that of the coordinator, a lent one, and a third."""

    def __init__(self, bank: AtomicBank, client: PeerClient, owners: dict[str, int]) -> None:
        self.bank, self.network, self._client, self._owners = bank, bank.network, client, owners
        self.own, self.lent, self.third = sorted(owners)
        self.coordinator, self.lender, self.bystander = (owners[account] for account in sorted(owners))

    async def do(self, kind: str, accounts: str) -> None:
        await self.bank.insist(self._client, kind, accounts, self.bystander)

    def start(self, request: Request, at: int | None = None) -> asyncio.Task[bool]:
        """Send a request, by default to its owner, because an instance that forwards it would add an Idempotency-Key."""
        at = self._owners[request.item[0]] if at is None else at
        return asyncio.create_task(self.bank.attempt(self._client, request, at))

    @contextlib.asynccontextmanager
    async def suspended(self, kind: str, point: str = END, accounts: str = "") -> AsyncIterator[asyncio.Task[bool]]:
        """Start a request, and run the block while its handler waits at a point. The handler continues afterward."""
        request, steps = self.bank.request(kind, accounts or self.own + self.lent + self.third), []

        async def wait(_instance: int) -> None:
            steps.append("reached")
            try:
                await until(lambda: "released" in steps)
            finally:
                steps.append("left")

        self.bank.hooks[request.number, point] = wait
        response = self.start(request)
        await until(lambda: steps)
        yield response
        steps.append("released")
        await until(lambda: "left" in steps)

    async def stalled(self, kind: str) -> asyncio.Task[bool]:
        """Start a transaction whose commit does not reach the cell until the network resumes."""
        async with self.suspended(kind) as response:
            self.network.stall(self.coordinator)
        return response


def run_script(script: Callable[[Stage], Awaitable[None]], *, pipelined: bool) -> tuple[Outcome, Counter[str]]:
    """Run a script on a cell without faults, with sessions that outlast it.

    A client drops a silent connection after a sixth of its session at the earliest. A stalled commit must time out before that.
    """

    async def main(bank: AtomicBank) -> None:
        client, accounts = PeerClient(), {}
        await bank.instances.started()
        while len(accounts) < INSTANCES:
            await asyncio.sleep(1.0)
            for account in "abcdef":
                await bank.insist(client, "delete", account, 0)
            accounts = {owner: account for account, owner in bank.owners.items()}
        stage = Stage(bank, client, {account: owner for owner, account in accounts.items()})
        await script(stage)
        await stage.do("audit", stage.own + stage.lent + stage.third)

    return run_atomic_bank(
        lambda bank: bank.world.process(main, bank), 0, CALM_CELL, faults_s=0.1, pipelined=pipelined, session_ms=90_000
    )


async def late_commit(stage: Stage) -> None:
    """A commit arrives after a key that it has read was created, recreated with the same version, changed or deleted."""
    for changes in (["add"], ["delete", "add"], ["add"], ["delete"]):
        response = await stage.stalled("claim")
        stage.network.reset(stage.lender)
        for kind in changes:
            await stage.do(kind, stage.lent)
        await stage.do("read", stage.own)  # so the claim cannot be ordered before the changes
        stage.network.resume()
        await response


async def replaced_coordinator(stage: Stage) -> None:
    """A commit arrives with valid loans, after another instance has changed the coordinator's key."""
    response = await stage.stalled("grant")
    stage.network.loses_revocations = True
    stage.bank.instances.processes[stage.coordinator].isolate(6.0)  # the others break its locks
    await asyncio.wait([response], timeout=4.0)
    await stage.do("add", stage.own)
    await stage.do("read", stage.lent)
    stage.bank.seen["takeovers"] += stage.bank.owners[stage.own] != stage.coordinator and not response.done()
    stage.network.resume()
    await response
    stage.network.loses_revocations = False


async def slow_revocation(stage: Stage) -> None:
    """A write asks for a key whose loan has ended, and the commit arrives before the revocation."""
    response = await stage.stalled("claim")
    stage.network.loses_revocations = True
    stage.network.reset(stage.lender)
    await until(lambda: stage.bank.seen["lost revocations"])
    write = asyncio.create_task(stage.do("add", stage.lent))
    await asyncio.wait([write], timeout=1.0)
    await stage.do("read", stage.own)
    stage.network.resume()
    await response
    stage.network.loses_revocations = False
    await write


async def abandoned_commit(stage: Stage) -> None:
    """The coordinator gives up on a commit and returns its loan. The commit then arrives after all."""
    await (await stage.stalled("claim"))
    await stage.do("add", stage.lent)
    await stage.do("read", stage.own)
    stage.network.resume()


async def unconfirmed_commit(stage: Stage) -> None:
    """A commit is applied, but its reply is lost, and its receipt stays out of reach while a later write follows it."""
    response = await stage.stalled("grant")
    stage.network.resume()
    stage.bank.instances.processes[stage.coordinator].cut(13.0)
    await stage.do("read", stage.lent)
    stage.network.reset(stage.lender)
    await stage.do("add", stage.lent)
    await response


async def torn_read(kind: str, stage: Stage) -> None:
    """A transaction with nothing to save loses a loan, and sees one account before a transfer and the other after it."""
    async with stage.suspended(kind, MIDWAY) as response:
        stage.network.reset(stage.lender)
        await stage.do("transfer", stage.lent + stage.third)
    await response


async def busy_lender(stage: Stage) -> None:
    """A transaction asks for a key whose writes are not saved yet, and commits after they were acknowledged."""
    async with stage.suspended("add", accounts=stage.lent) as first:
        second = stage.start(stage.bank.request("add", stage.lent))
        stage.network.stall(stage.lender)
    third = stage.start(stage.bank.request("add", stage.lent))
    await asyncio.wait([third], timeout=0.1)
    asyncio.get_running_loop().call_later(0.5, stage.network.resume)
    async with stage.suspended("claim") as response:
        await asyncio.gather(first, second, third)
        await stage.do("read", stage.own)
    await response


async def busy_coordinator(stage: Stage) -> None:
    """A transaction follows writes of its own key that are not saved yet, and further writes wait behind it."""
    responses = []
    async with stage.suspended("add") as first:
        for kind in ("add", "delete", "add", "transfer", "add", "add", "grant", "add"):
            responses.append(stage.start(stage.bank.request(kind, stage.own + stage.lent)))
            await asyncio.wait(responses, timeout=0.01)
    if not all(await asyncio.gather(first, *responses)):
        stage.bank.world.violated("a write has failed without a fault")


async def keyless_at_an_instance_without_keys(stage: Stage) -> None:
    """An instance has lost its keys, so it forwards keyless writes. Their receivers commit, but their responses are lost."""
    bank, processes = stage.bank, stage.bank.instances.processes
    processes[stage.bystander].isolate(2.0)
    await asyncio.sleep(2.0)

    async def lose_response(instance: int) -> None:
        if instance == stage.coordinator:
            asyncio.get_running_loop().call_later(0.0001, processes[instance].isolate, 3.0)

    requests = [bank.request("add", account, is_keyless=True) for account in string.ascii_uppercase]
    for request in requests:
        bank.hooks[request.number, END] = lose_response
    await asyncio.gather(*(stage.start(request, stage.bystander) for request in requests))
    for request in requests:
        await stage.do("read", request.item)


if __name__ == "__main__":
    print_failures(run_random)

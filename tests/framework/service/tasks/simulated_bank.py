"""Stored calls and watchers in the simulator: three real instances of a service that moves money between accounts.

    kind of transfer  what its handler does
    ----------------  ---------------------------------------------------------------------------
    plain             debits the source, and sends the credit
    flaky             the same, but the credit's first attempt raises after it has changed the state
    early             the same as plain, but calls `save()` before it responds
    refused           the same as plain, but responds with 409
    split             debits the source, and sends a call that only sends two credits
    order             changes no state, and sends a call that debits the source and sends the credit

Each kind may have a delay. `Bank` is the service and its auditor; `bank_scenarios` has the clients and the faults.
"""

import asyncio
import contextlib
import json
from collections import Counter
from collections.abc import Callable

import pytest

import synod
from framework.service.keys.saving.simulated_world import FAULTS_S, INSTANCES, SESSION_MS, _use_one_bucket
from framework.service.shop_world import SHARDS, until
from framework.service.tasks.bank_audit import Transfer, violation_in
from framework.state.simulated_service import repeatable_writes
from synod.base import STATE_BUCKETS
from synod.formats.state import _layout, _usage
from synod.framework.http.asgi import UNAPPLIED
from synod.framework.http.peers import Broken, NotSent, PeerClient
from synod.framework.http.peers._client import Peer
from synod.framework.http.serving._internal_port import InternalPort
from synod.framework.service.tasks import _outbox
from synod.framework.state.cell import _cell_store
from synod.sim import Outcome, Plan, Simulation, run

ACCOUNTS = tuple("abcdef")
WATCHED = "a"
KEY = "/accounts/{account}"

DRAIN_S = 150.0
"""How long the backlog may take to drain after the faults. It allows for the backoff of a call that has failed six times."""


class Bank:
    """The instances of one world, what their clients have learned, and the auditor."""

    def __init__(self, world: Simulation) -> None:
        self.world = world
        self.seen: Counter[str] = Counter()
        self.transfers: list[Transfer] = []
        self.session_ms = SESSION_MS
        self.drain_s = DRAIN_S
        self.skew_s = 0.0
        """The largest difference between the wall clocks of two instances."""
        self.must_restart: set[int] = set()
        self.services: dict[int, synod.Service] = {}
        self.ports: dict[int, Peer] = {}
        self.instances = [world.process(self._instance, number, forever=True) for number in range(INSTANCES)]
        self._clients = []
        self._loops: dict[int, asyncio.AbstractEventLoop] = {}
        self._failed: set[int] = set()
        self._views: dict[int, list] = {}  # the ledger that each instance's watcher has seen last
        self._longest_view: list = []
        world.process(self._auditor)

    # -- the service ----------------------------------------------------------------------------------------

    def _service(self, instance: int) -> synod.Service:
        async def app(scope, _receive, send) -> None:
            number, status = scope["path"].rpartition("/")[2], 200
            if number != "owner":
                status = await begin(self.transfers[int(number)])
            await send({"type": "http.response.start", "status": status, "headers": []})
            await send({"type": "http.response.body", "body": b"%d" % instance})

        async def begin(transfer: Transfer) -> int:
            due = self.world.now + transfer.delay_s
            if transfer.kind == "order":
                debit.send_after(transfer.delay_s, transfer.source, transfer.number, due)
                return 200
            function = split if transfer.kind == "split" else credit
            function.send_after(transfer.delay_s, transfer.target, transfer.number, due)
            await self._book(transfer.number, -2)
            if transfer.kind == "early":
                await synod.current_run().save()
            return 409 if transfer.kind == "refused" else 200

        service = synod.Service(
            "bank",
            app,
            key=KEY,
            cell=self.world.hosts,
            host="127.0.0.1",
            state=True,
            atomic=False,
            fenced=self.world.seed % 2 == 1,
            session_timeout_ms=self.session_ms,
            drain_s=3.0,
        )

        @service.writes(key=KEY)
        async def credit(account: str, number: int, due: float, amount: int = 2) -> None:
            self._check_time(number, due)
            await self._book(number, amount)
            if self.transfers[number].kind == "flaky" and number not in self._failed:
                self._failed.add(number)
                self.seen["failed call"] += 1
                raise RuntimeError("the first attempt fails")

        @service.writes(key=KEY)
        async def debit(account: str, number: int, due: float) -> None:
            self._check_time(number, due)
            credit.send(self.transfers[number].target, number, self.world.now)
            await self._book(number, -2)

        @service.writes(key=KEY)
        async def split(account: str, number: int, due: float) -> None:
            self._check_time(number, due)
            for _ in range(2):
                credit.send(account, number, self.world.now, amount=1)

        return service

    async def _book(self, number: int, amount: int) -> None:
        """Change the ledger, and take some time, now and then enough for the shard to move."""
        synod.state().setdefault("ledger", []).append([number, amount])
        await asyncio.sleep(self.world.rng.choices((0.0, 0.05, 2.5), (20, 10, 1))[0])

    def _check_time(self, number: int, due: float) -> None:
        early_s = due - self.world.now
        self.seen["call"] += 1
        self.seen["timer"] += self.transfers[number].delay_s > 0
        self.seen["early within the skew"] += early_s > 0
        if early_s > self.skew_s:
            self.world.violated(f"{self.transfers[number]} ran {early_s} s early, with a skew of {self.skew_s} s")

    async def _instance(self, number: int) -> None:
        self._loops[number] = asyncio.get_running_loop()
        while True:
            async with self._service(number) as service:
                port = InternalPort(service)  # stands for the web server
                await port.open()
                self.services[number], self.ports[number] = service, port.peer
                watcher = asyncio.create_task(self._watcher(number))
                await until(lambda: number in self.must_restart)
                self.must_restart.remove(number)
                watcher.cancel()
            await port.close(0.0)

    async def run_calls_at(self, instance: int) -> int:
        """Have an instance deliver all due calls, whoever owns their shards. Return their number."""
        task = self._loops[instance].create_task(self.services[instance].run_calls(within_s=0))
        await until(task.done)
        return task.result()

    # -- its clients ----------------------------------------------------------------------------------------

    def client(self, main, *arguments) -> None:
        """Start a process that the auditor waits for."""
        self._clients.append(self.world.process(main, self, *arguments))

    def transfer(self, kind: str, source: str, target: str, delay_s: float = 0.0) -> Transfer:
        self.transfers.append(Transfer(len(self.transfers), kind, source, target, delay_s))
        return self.transfers[-1]

    async def owner_of(self, client: PeerClient, account: str) -> int:
        while True:
            status, _, body = await self._post(client, 0, f"/accounts/{account}/owner", [])
            if status == 200:
                return int(body)
            await asyncio.sleep(0.1)

    async def attempt(
        self, client: PeerClient, instance: int, transfer: Transfer, *, at: str = "", has_key: bool = False
    ) -> int | None:
        """Request a transfer, at its source unless `at` names another account. Record the outcome, and return the status."""
        before = transfer.outcome
        if before == "not applied" and transfer.kind != "refused":
            transfer.outcome = "unknown"  # this process may be killed while it waits
        headers = [(b"idempotency-key", b"%d" % transfer.number)] if has_key else []
        path = f"/accounts/{at or transfer.source}/{transfer.number}"
        status, is_unapplied, body = await self._post(client, instance, path, headers)
        if status in (422, 500):
            self.world.violated(f"{transfer} got {status} {body!r}")
        if status == 200:
            transfer.outcome = "applied"
        elif is_unapplied:
            transfer.outcome = before
        self.seen[transfer.outcome] += 1
        return status

    async def _post(self, client: PeerClient, instance: int, path: str, headers) -> tuple[int | None, bool, bytes]:
        try:
            async with (
                asyncio.timeout(12.0),
                await client.request(
                    self.ports[instance], "POST", path.encode(), headers=headers, body=b"", connect_s=1.0, answer_s=None
                ) as response,
            ):
                return response.status, UNAPPLIED in response.headers, await response.read()
        except (NotSent, Broken, TimeoutError) as error:
            return None, isinstance(error, NotSent), b""

    # -- the checks -----------------------------------------------------------------------------------------

    async def _watcher(self, instance: int) -> None:
        """Each value must be newer than the previous one, and the first as new as anything that was known before."""
        while True:
            length_min = len(self._longest_view)
            debits = [
                [transfer.number, -2]
                for transfer in self.transfers
                if transfer.source == WATCHED and transfer.outcome == "applied" and transfer.kind != "order"
            ]
            with contextlib.suppress(synod.NotApplied):
                async with contextlib.aclosing(self.services[instance].watch(KEY.format(account=WATCHED))) as states:
                    async for state in states:
                        view = self._views[instance] = state.get("ledger", [])
                        shorter, longer = sorted((view, self._longest_view), key=len)
                        is_stale = len(view) < length_min or any(debit not in view for debit in debits)
                        if is_stale or longer[: len(shorter)] != shorter:
                            self.world.violated(f"a watcher saw {view} after {self._longest_view} and {debits}")
                        self._longest_view, length_min = longer, len(view) + 1
                        self.seen["watched value"] += 1
                        if self.world.rng.random() < 0.2:
                            break
            await asyncio.sleep(0.3)

    async def _auditor(self) -> None:
        await until(lambda: self.world.now > FAULTS_S and all(client.finished for client in self._clients))
        deadline = self.world.now + self.drain_s
        async with synod.connect(self.world.hosts) as cell:
            store = _cell_store.CellStore(cell, "bank")
            while True:
                ledgers, buckets = await _contents(store)
                pending = sum(bucket.children_count for bucket in buckets if bucket is not None)
                if pending or (ledgers, buckets) != await _contents(store):  # two equal readings are a snapshot
                    problem = f"the backlog does not drain: {pending} calls are pending"
                elif (violation := violation_in(self.transfers, ledgers)) is not None:
                    self.world.violated(violation)
                elif [*self._views.values(), self._longest_view] != [ledgers[WATCHED]] * (INSTANCES + 1):
                    problem = f"the watchers remain at {self._views}, but the ledger is {ledgers[WATCHED]}"
                else:
                    return
                if self.world.now > deadline:
                    self.world.violated(problem)
                await asyncio.sleep(1.0)


async def _contents(store: _cell_store.CellStore) -> tuple[dict[str, list], list]:
    """Return the ledger of each account, and the `Stat` of each bucket of calls."""
    states = await asyncio.gather(*(store.read(KEY.format(account=account)) for account in ACCOUNTS))
    ledgers = {account: json.loads(state).get("ledger", []) for account, state in zip(ACCOUNTS, states, strict=True)}
    return ledgers, [await store.cell.exists(f"{store.layout.calls}/{bucket}") for bucket in STATE_BUCKETS[:SHARDS]]


def _use_one_bucket_per_shard(patch: pytest.MonkeyPatch) -> None:
    _use_one_bucket(patch)  # for responses
    for module, name in ((_cell_store, "BUCKETS"), (_layout, "BUCKETS"), (_outbox, "STATE_BUCKETS")):
        patch.setattr(module, name, STATE_BUCKETS[:SHARDS])
    patch.setattr(_usage, "_DIRECTORIES", 1 + SHARDS)


def run_bank(scenario: Callable[[Bank], None], seed: int, plan: Plan | None = None) -> tuple[Outcome, Counter[str]]:
    """Run one seed; return its outcome, and what has happened in it. Without a plan, the seed draws the cell's faults."""
    banks: list[Bank] = []

    def start(world: Simulation) -> None:
        banks.append(Bank(world))
        scenario(banks[0])

    with repeatable_writes(seed, banks) as patch:
        _use_one_bucket_per_shard(patch)
        outcome = run(start, seed=seed, plan=plan, seconds=FAULTS_S, patience=2 * DRAIN_S)
    return outcome, banks[0].seen

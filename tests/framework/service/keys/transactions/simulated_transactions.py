"""A service with `atomic=True` in the simulator: three real instances, whose handlers record what they read and write.

A request names up to three accounts, and the first is its own key. A keyless write changes the first through a function instead.
An account whose balance reaches 0 is deleted.

    kind of request  what its handler does
    ---------------  --------------------------------------------------------------------------------------------
    add, delete      changes only the first account
    transfer         moves 1 from the first account to the second
    split            moves 1 each to the second and the third, with `gather`
    purge            deletes the first and the second
    claim            only reads the second, and changes the first. Two opposing claims would be write skew
    grant            only reads the first, and changes the second
    audit            reads all, and changes nothing
    reject           changes the first, reads the second, changes the third, and responds with 409
    savepoint        a transfer, after a function has changed the second and the third, sent a call, and raised
    order            a transfer whose function sends a stored call, which is a transfer from the second to the third
    read             a GET of the first account, which waits for no transaction

`transaction_scenarios` has the callers and the faults, and `transaction_history` checks the result.
"""

import asyncio
import contextlib
import math
import struct
from collections import Counter
from collections.abc import Awaitable, Callable

import synod
from framework.service.keys.saving.simulated_world import INSTANCES, _text
from framework.service.keys.saving.state_history import EMPTY, Attempt, Request
from framework.service.keys.transactions.transaction_history import Transaction, violation_in
from framework.service.tasks.simulated_bank import DRAIN_S, KEY, _use_one_bucket_per_shard
from framework.state.simulated_service import Instances, postpone_faults, repeatable_writes, until_no_call_is_stored
from synod.client import Unavailable
from synod.framework.http.peers import Broken, PeerClient
from synod.framework.service.keys.transactions import KeyedAttempt
from synod.framework.state.location import LocatedStore
from synod.sim import Outcome, Plan, Simulation, run
from synod.tools.sim._app_sockets import Socket
from synod.wire import OP_CHECK

MIDWAY = "between the second and the third account"
END = "before the commit"

Hook = Callable[[int], Awaitable[None]]
"""Runs once inside a handler, and gets the number of its instance."""


class DeclinedError(Exception):
    """Rolls a function back."""


class Network:
    """The faults that make a commit late: bytes that take long to reach the cell, and resets between instances."""

    def __init__(self, world: Simulation, instances: Instances, seen: Counter[str]) -> None:
        self.loses_revocations = False
        self._processes = instances.processes
        self._seen = seen
        self._stalled: dict[int, list] = {}  # by process
        self._revoked: set[bytes] = set()  # the check of each revoked loan, as a commit encodes it
        links = world._world.links
        self._to_replica, links.to_replica = links.to_replica, self._send

    def stall(self, instance: int) -> None:
        """Hold back what an instance sends to the cell, until `resume`. Its connection stays open."""
        self._stalled.setdefault(self._processes[instance].id, [])

    def resume(self) -> None:
        stalled, self._stalled = self._stalled, {}
        for messages in stalled.values():
            for connection, data in messages:
                self._send(connection, data)

    def reset(self, instance: int) -> None:
        """Break an instance's connections to other processes, so that it gives up on its loans."""
        for transport in list(self._processes[instance]._loops[-1]._transports):
            if isinstance(transport, Socket):
                transport.abort()

    def _send(self, connection, data: bytes) -> None:
        if connection.id in self._stalled:
            self._stalled[connection.id].append((connection, data))
        elif connection.conn:
            self._seen["late commits"] += any(check in data for check in self._revoked)
            self._to_replica(connection, data)

    async def revoke(self, revoke, store: LocatedStore, loan) -> None:
        if self.loses_revocations:
            self._seen["lost revocations"] += 1
            raise Unavailable("the revocation was not sent")
        await revoke(store, loan)
        self._seen["revocations"] += 1
        fence, version, *_ = loan.terms
        self._revoked.add(struct.pack(f">i?ii{len(fence)}si", OP_CHECK, False, -1, len(fence), fence.encode(), version))


class AtomicBank:
    """The service of one world, and its history."""

    def __init__(self, world: Simulation, *, pipelined: bool, session_ms: int) -> None:
        self.world = world
        self.seen: Counter[str] = Counter()
        self.hooks: dict[tuple[int, str], Hook] = {}
        """By the number of a request, and `MIDWAY` or `END`."""
        self.owners: dict[str, int] = {}
        """The instance that has coordinated each account's latest request."""
        self.instances = Instances(world, INSTANCES, self._service)
        self.network = Network(world, self.instances, self.seen)
        self._options = {"pipelined": pipelined, "session_timeout_ms": session_ms}
        self._requests: list[Request] = []
        self._keyless: set[int] = set()  # the numbers of requests
        self._transactions: list[Transaction] = []
        self._changes: list[dict[str, str]] = []  # of each transaction; its writes once its handler has succeeded
        self._calls: dict[int, Request] = {}  # by the number of the transaction that has sent each
        world.at_end(self._check)

    # -- the service ----------------------------------------------------------------------------------------

    def _service(self, instance: int) -> synod.Service:
        async def app(scope, _receive, send) -> None:
            index, attempt = map(int, dict(scope["headers"])[b"x-attempt"].split(b"."))
            request = self._requests[index]
            number = await execute(request, request.attempts[attempt])
            status, headers = 409 if request.kind == "reject" else 200, [(b"execution", b"%d" % number)]
            await send({"type": "http.response.start", "status": status, "headers": headers})
            await send({"type": "http.response.body", "body": b""})

        async def execute(request: Request, attempt: Attempt) -> int:
            transaction = self._begin(attempt)
            if request.kind != "read" and request.number not in self._keyless:
                self.owners[request.item[0]] = instance
            await handle(request, transaction.number, *request.item)
            await self._reach(request, END, instance)
            if request.kind != "reject":
                transaction.writes = self._changes[transaction.number]
            return transaction.number

        async def handle(request: Request, number: int, first: str, second: str = "", third: str = "") -> None:
            amounts = {"add": 1, "claim": 1, "split": -2, "delete": None, "purge": None}
            amount = 0 if request.kind in ("grant", "audit", "read") else amounts.get(request.kind, -1)
            if request.number in self._keyless:
                await change(first, number, amount)
            else:
                self._change(number, first, amount)
            match request.kind:
                case "transfer" | "grant" | "call":
                    await change(second, number, 1)
                case "split":
                    await asyncio.gather(change(second, number, 1), change(third, number, 1))
                case "purge":
                    await change(second, number, None)
                case "claim" | "audit" | "reject":
                    self._observe(number, second, await service.state_of(KEY.format(account=second)))
                    if request.kind != "claim":
                        await self._reach(request, MIDWAY, instance)
                        await change(third, number, int(request.kind == "reject"))
                case "savepoint":
                    before = {**self._changes[number]}
                    with contextlib.suppress(DeclinedError):
                        await decline(second, number, third)
                    self._changes[number] = before
                    await change(second, number, 1)
                case "order":
                    await order(second, number, third)

        service = synod.Service(
            "bank",
            app,
            key=KEY,
            cell=self.world.hosts,
            host="127.0.0.1",
            state=True,
            atomic=True,
            drain_s=3.0,
            **self._options,
        )

        @service.writes(key=KEY)
        async def change(account: str, number: int, amount: int | None) -> None:
            self._change(number, account, amount)

        @service.writes(key=KEY)
        async def decline(account: str, number: int, other: str) -> None:
            self._change(number, account, 100)
            await change(other, number, 100)
            pass_on.send(account, number)
            raise DeclinedError

        @service.writes(key=KEY)
        async def order(account: str, number: int, other: str) -> None:
            self._change(number, account, 1)
            self._calls[number] = self.request("call", account + other)
            self._calls[number].attempts.append(Attempt(self.world.now))
            pass_on.send(account, number)

        @service.writes(key=KEY)
        async def pass_on(account: str, sender: int) -> None:
            if sender not in self._calls or not self._transactions[sender].writes:
                self.world.violated(f"a call of {self._transactions[sender]} runs, although it was rolled back")
            self._acknowledge(sender)
            await execute(self._calls[sender], self._calls[sender].attempts[0])

        return service

    def _begin(self, attempt: Attempt) -> Transaction:
        self._transactions.append(Transaction(len(self._transactions)))
        self._changes.append({})
        attempt.executions.append(self._transactions[-1])
        return self._transactions[-1]

    def _observe(self, number: int, account: str, state: dict) -> None:
        """Record the first read of an account. A later read must show only the transaction's own changes."""
        loaded = self._transactions[number].reads.setdefault(account, _text(state))
        if _text(state) != (expected := self._changes[number].get(account, loaded)):
            self.world.violated(f"transaction {number} finds {state} in {account}, instead of {expected}")

    def _change(self, number: int, account: str, amount: int | None) -> None:
        """Add to the balance of the current key. None deletes the account, and 0 only reads it."""
        state = synod.state()
        self._observe(number, account, state)
        if amount or (amount is None and state):
            balance = 0 if amount is None else state.get("balance", 0) + amount
            state.clear()
            state.update({"balance": balance, "by": number} if balance else {})
            self._changes[number][account] = _text(state)

    async def _reach(self, request: Request, point: str, instance: int) -> None:
        if (hook := self.hooks.pop((request.number, point), None)) is not None:
            await hook(instance)

    # -- its callers ----------------------------------------------------------------------------------------

    def request(self, kind: str, accounts: str, *, has_key: bool = False, is_keyless: bool = False) -> Request:
        """`has_key` stands for an Idempotency-Key, and `is_keyless` for a route without a key."""
        if is_keyless:
            self._keyless.add(len(self._requests))
        self._requests.append(Request(len(self._requests), accounts, kind, has_key))
        return self._requests[-1]

    async def attempt(self, client: PeerClient, request: Request, at: int, timeout_s: float = 30.0) -> bool:
        """Send a request to an instance once. Return whether the application's response has arrived."""
        request.attempts.append(attempt := Attempt(self.world.now))
        self.seen["attempts"] += 1
        self.seen["attempts during the plan"] += not self.world._world.healed
        is_keyless = request.number in self._keyless
        path = b"/keyless" if is_keyless else KEY.format(account=request.item[0]).encode()
        self.seen["keyless writes at an instance without keys"] += is_keyless and not self.has_keys(at)
        with contextlib.suppress(Broken, TimeoutError):
            async with asyncio.timeout(timeout_s):
                if await self.instances.exchange(client, at, request, path, self._acknowledge):
                    self.seen["replayed"] += 1
        self.seen[attempt.told] += 1
        return attempt.told == "response"

    def has_keys(self, instance: int) -> bool:
        """Return whether an instance has a shard, as far as it knows."""
        local = self.instances.services[instance]._instance
        return local is not None and local.name in local.ownership.directory.table.instances

    async def insist(self, client: PeerClient, kind: str, accounts: str, at: int) -> None:
        """Send new requests until one succeeds."""
        while not await self.attempt(client, self.request(kind, accounts), at):  # noqa: ASYNC110 -- a retry
            await asyncio.sleep(0.3)

    async def drain_calls(self) -> None:
        """Wait until no call is stored. The call of each sender that is acknowledged now has been applied by then."""
        calls = [call for sender, call in self._calls.items() if self._transactions[sender].acknowledged < math.inf]
        await until_no_call_is_stored(self.world, "bank")
        for call in calls:
            call.attempts[0].told, call.attempts[0].returned = "applied", self.world.now

    def _acknowledge(self, number: int) -> None:
        transaction = self._transactions[number]
        transaction.acknowledged = min(transaction.acknowledged, self.world.now)

    def _check(self) -> None:
        if (violation := violation_in(self._requests)) is not None:
            self.world.violated(violation)
        self.seen["histories"] += 1
        for request in self._requests:
            self.seen[request.kind] += any(attempt.told in ("response", "applied") for attempt in request.attempts)
        for transaction in self._transactions:
            if transaction.acknowledged < math.inf and transaction.writes and len(transaction.reads) > 1:
                only_read = transaction.reads.keys() - transaction.writes.keys()
                self.seen["commits of several keys"] += 1
                self.seen["commits that rest on an absent key"] += EMPTY in map(transaction.reads.get, only_read)


def run_atomic_bank(
    scenario: Callable[[AtomicBank], None], seed: int, plan: Plan | None, *, faults_s: float, **options
) -> tuple[Outcome, Counter[str]]:
    """Run one seed; return its outcome, and what has happened in it. Without a plan, the seed draws the cell's faults."""
    banks: list[AtomicBank] = []
    revoke, next_attempt = LocatedStore.revoke, KeyedAttempt.next_attempt

    def start(world: Simulation) -> None:
        banks.append(AtomicBank(world, **options))
        scenario(banks[0])

    def count_restart(*arguments):
        banks[0].seen["restarts"] += 1
        return next_attempt(*arguments)

    with repeatable_writes(seed, banks) as patch:
        postpone_faults(patch, banks)
        patch.setattr(LocatedStore, "revoke", lambda store, loan: banks[0].network.revoke(revoke, store, loan))
        patch.setattr(KeyedAttempt, "next_attempt", count_restart)
        _use_one_bucket_per_shard(patch)
        outcome = run(start, seed=seed, plan=plan, seconds=faults_s, patience=2 * DRAIN_S)
    return outcome, +banks[0].seen

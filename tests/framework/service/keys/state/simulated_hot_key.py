"""One contended key of a pipelined service in the simulator: two real instances, and bursts of requests that each meet a fault.

    kind of request   what its handler does
    ----------------  ------------------------------------------------------------------------
    add               adds 1 to the stock
    delete            empties the state
    refuse            responds with 409 and the state that it saw, so nothing is saved
    send              adds 1, and sends a stored call that adds 1 to the same key
    order             only sends that call
    effect            calls `confirm()`, relies on the state that it saw, and adds 1
    steps             adds 1, calls `save()`, and adds 1 again
    stream            adds 1 before the first part of its response
    read              returns the state

`state_history` checks the result. To that checker, a stored call is a request whose execution acknowledges its sender.

`cd tests; python -m framework.service.keys.state.simulated_hot_key 0 500` runs seeds by hand and prints those that fail.
"""

import asyncio
import contextlib
from collections import Counter

import synod
from framework.service.keys.saving.simulated_world import CALM_CELL, SESSION_MS, _text
from framework.service.keys.saving.state_history import Attempt, Execution, Request, violation_in
from framework.service.tasks.simulated_bank import DRAIN_S, _use_one_bucket_per_shard
from framework.state.simulated_service import (
    Instances,
    print_failures,
    repeatable_writes,
    until_no_call_is_stored,
)
from synod.framework.http.peers import Broken, PeerClient
from synod.framework.service.keys.state._pipeline import Pipeline
from synod.framework.state.cell._cell_store import CellStore
from synod.framework.state.commit import Commit, Committer
from synod.sim import Outcome, Simulation, run

KEY = "/items/{item}"
BURSTS = 2
BURST_REQUESTS = 16
EXPIRY_S = 3.0
"""An outage of this length ends an instance's session."""

KINDS = (*("add", "refuse", "send") * 4, "delete", "delete", "order", "order", "effect", "steps", "stream", "read")
FAULTS = ("lost transaction", "lost reply", "broken lock", "changed version", "pause", "kill", "restart")


class HotKey:
    """The processes of one world, and its history."""

    def __init__(self, world: Simulation, faults: tuple[str, ...]) -> None:
        self.world = world
        self._faults = faults
        self.seen: Counter[str] = Counter()
        self._requests: list[Request] = []
        self._executions: list[Execution] = []
        self._calls: dict[int, Request] = {}  # by the number of the execution that has sent each
        self._owner = 0
        self._commits_until_fault = 0
        self._refusal_s = 0.0
        self._instances = Instances(world, 2, self._service)
        world.process(self._callers)
        world.at_end(self._check)

    # -- the service ----------------------------------------------------------------------------------------

    def _service(self, instance: int) -> synod.Service:
        async def app(scope, _receive, send) -> None:
            number, attempt = map(int, dict(scope["headers"])[b"x-attempt"].split(b"."))
            kind = self._requests[number].kind
            execution = self._begin(self._requests[number].attempts[attempt])
            if kind != "read":
                self._owner = instance
            if kind == "effect":
                await synod.current_run().confirm()
                observer = self._request("read")  # counts even if the write is not applied
                observed = Execution(-1, execution.states[:1], {0: self.world.now})
                observer.attempts.append(
                    Attempt(self._requests[number].attempts[attempt].called, executions=[observed])
                )
            if kind in ("send", "order"):
                self._calls[execution.number] = call = self._request("call")
                call.attempts.append(Attempt(self.world.now))
                restock.send("hot", execution.number)
            if kind == "refuse":
                await asyncio.sleep(self._refusal_s)
            elif kind != "read":
                await self._step(execution, kind)
            if kind == "steps":
                await synod.current_run().save()
                execution.acknowledge([1], self.world.now)
                await self._step(execution, kind)
            headers = [(b"execution", b"%d" % execution.number)]
            await send({"type": "http.response.start", "status": 409 if kind == "refuse" else 200, "headers": headers})
            if kind == "stream":
                await send({"type": "http.response.body", "body": b" ", "more_body": True})
            await send({"type": "http.response.body", "body": execution.states[-1].encode()})
            if self.world.rng.random() < 0.1:  # a dependency's teardown
                await asyncio.sleep(0.001)

        service = synod.Service(
            "shop",
            app,
            key=KEY,
            cell=self.world.hosts,
            host="127.0.0.1",
            state=True,
            atomic=False,
            pipelined=True,
            fenced=self.world.seed % 2 == 1,
            session_timeout_ms=SESSION_MS,
            drain_s=3.0,
        )

        @service.writes(key=KEY)
        async def restock(item: str, sender: int) -> None:
            self._executions[sender].acknowledge([1], self.world.now)
            await self._step(self._begin(self._calls[sender].attempts[0]), "add")

        return service

    def _begin(self, attempt: Attempt) -> Execution:
        self._executions.append(Execution(len(self._executions), [_text(synod.state())]))
        attempt.executions.append(self._executions[-1])
        return self._executions[-1]

    async def _step(self, execution: Execution, kind: str) -> None:
        if self.world.rng.random() < 0.2:
            await asyncio.sleep(self.world.rng.uniform(0, 0.002))
        state = synod.state()
        if kind == "delete":
            state.clear()
        elif kind != "order":
            state.update(stock=state.get("stock", 0) + 1, by=execution.number)
        execution.states.append(_text(state))

    # -- the faults -----------------------------------------------------------------------------------------

    async def commit(self, apply, committer: Committer, group: list[Commit], outcomes: dict) -> None:
        """Count the commit of a group. Random faults would rarely hit that moment, so they are injected here."""
        pipeline = group[0].holder
        if not isinstance(pipeline, Pipeline):
            await apply(committer, group, outcomes)
            return
        self._commits_until_fault -= 1
        if self._commits_until_fault == 0:
            with contextlib.suppress(synod.SynodError):
                await self._inject(self.world.rng.choice(self._faults), pipeline)
        is_shared, has_failed = len(group) > 1, True
        try:
            await apply(committer, group, outcomes)
            has_failed = any(outcomes.values())
        except synod.OutcomeUnknown:
            self.seen["groups with an unknown outcome"] += 1
            raise
        finally:
            self.seen["failed groups"] += has_failed
            self.seen["failed shared groups"] += has_failed and is_shared
        if is_shared and not has_failed:
            self.seen["shared groups"] += 1
            self.seen["shared groups without a change"] += not any(commit.writes for commit in group)
            self.seen["shared groups with a delivery"] += any(commit.delivered for commit in group)

    async def _inject(self, fault: str, pipeline: Pipeline) -> None:
        rng, loop = self.world.rng, asyncio.get_running_loop()
        process, cell = self._instances.processes[self._owner], self._instances.services[self._owner].cell
        self.seen[fault] += 1
        if fault == "lost transaction":
            process.cut(rng.choice((0.3, EXPIRY_S)))
        elif fault == "lost reply":
            loop.call_later(0.0002, process.cut, rng.choice((0.3, EXPIRY_S, EXPIRY_S)))
        elif fault == "broken lock":
            await cell.delete(pipeline.fence())
        elif fault == "changed version":
            path = CellStore(cell, "shop").layout.key_path(pipeline.key)
            value, stat = await cell.get(path)
            await cell.set(path, value, version=stat.version)
        elif fault == "pause":
            process.pause(EXPIRY_S)
            await asyncio.sleep(0.001)
        elif fault == "kill":
            loop.call_later(rng.uniform(0, 0.003), process.kill)
        else:  # the shard moves while the group is uncommitted
            self._instances.must_restart.add(self._owner)
            await asyncio.sleep(rng.choice((0.15, 1.5)))

    # -- the callers ----------------------------------------------------------------------------------------

    async def _callers(self) -> None:
        client = PeerClient()
        await self._instances.started()
        for burst in range(BURSTS):
            await self._insist(client, "add")
            await (self._sold_out if burst == 0 and self.world.seed % 5 == 1 else self._burst)(client)
        await self._drain_calls()
        await self._insist(client, "read")

    async def _burst(self, client: PeerClient) -> None:
        """Send requests within a few round trips, and some of those with an Idempotency-Key twice."""
        rng = self.world.rng
        self._commits_until_fault = rng.randint(1, 5)
        kinds = rng.choice((KINDS, KINDS, rng.sample(KINDS, 4)))
        requests = [self._request(rng.choice(kinds), has_key=rng.random() < 0.6) for _ in range(BURST_REQUESTS)]
        requests += [request for request in requests if request.has_key and rng.random() < 0.3]
        spread_s = rng.choice((0.002, 0.02))
        await asyncio.gather(*(self._send(client, request, rng.uniform(0, spread_s)) for request in requests))

    async def _sold_out(self, client: PeerClient) -> None:
        """Keep a partitioned owner's pipeline alive with refusals, while the other instance takes the key and changes it."""
        owner, self._refusal_s = self._owner, 0.3
        delays = (0.0, 0.0, *(0.3 * number for number in range(12)))
        refusals = asyncio.gather(*(self._send(client, self._request("refuse"), delay, owner) for delay in delays))
        await asyncio.sleep(0.5)
        self._instances.processes[owner].cut(EXPIRY_S + 0.5)
        await self._send(client, self._request("add"), 2.3, 1 - owner)
        self._refusal_s = 0.1
        await refusals
        self._refusal_s = 0.0

    async def _drain_calls(self) -> None:
        """Wait until no call is stored. The call of each acknowledged sender has been applied by then."""
        await until_no_call_is_stored(self.world, "shop")
        for sender, call in self._calls.items():
            if 1 in self._executions[sender].acknowledged:
                call.attempts[0].told, call.attempts[0].returned = "applied", self.world.now
                self.seen["calls"] += 1

    def _request(self, kind: str, *, has_key: bool = False) -> Request:
        self._requests.append(Request(len(self._requests), "hot", kind, has_key))
        return self._requests[-1]

    async def _insist(self, client: PeerClient, kind: str) -> None:
        while not await self._send(client, self._request(kind)):
            pass

    async def _send(self, client: PeerClient, request: Request, delay_s: float = 0.0, at: int | None = None) -> bool:
        """Send a request, and retry it if it has an Idempotency-Key. Return whether it has succeeded."""
        await asyncio.sleep(delay_s)
        for _ in range(3 if request.has_key else 1):
            request.attempts.append(attempt := Attempt(self.world.now))
            with contextlib.suppress(Broken, TimeoutError):
                async with asyncio.timeout(self.world.rng.choices((0.01, 12.0), (1, 20))[0]):
                    await self._exchange(client, request, self.world.rng.randrange(2) if at is None else at)
            self.seen[attempt.told] += 1
            if attempt.told in ("response", "applied"):
                return True
            await asyncio.sleep(0.3)
        return False

    async def _exchange(self, client: PeerClient, request: Request, at: int) -> None:
        def acknowledge(number: int) -> None:
            execution = self._executions[number]
            execution.acknowledge(range(1, len(execution.states)) or [0], self.world.now)

        if await self._instances.exchange(client, at, request, b"/items/hot", acknowledge):
            self.seen["replayed"] += 1

    def _check(self) -> None:
        if (violation := violation_in(self._requests)) is not None:
            self.world.violated(violation)
        self.seen["histories"] += 1


def run_hot_key(seed: int, faults: tuple[str, ...] = FAULTS) -> tuple[Outcome, Counter[str]]:
    """Run one seed; return its outcome, and what has happened in it."""
    worlds: list[HotKey] = []
    apply = Committer._apply
    with repeatable_writes(seed, worlds) as patch:
        patch.setattr(Committer, "_apply", lambda *arguments: worlds[0].commit(apply, *arguments))
        _use_one_bucket_per_shard(patch)
        outcome = run(
            lambda world: worlds.append(HotKey(world, faults)),
            seed=seed,
            plan=CALM_CELL,
            seconds=0.1,
            patience=DRAIN_S,
        )
    return outcome, worlds[0].seen


if __name__ == "__main__":
    print_failures(run_hot_key)

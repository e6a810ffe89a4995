"""Injects the planned faults into running replicas, and undoes them. The name comes from Jepsen.

Only one fault at a time deletes disks or changes members. The first fault of each such class waits until the others have
ended, so a short run may last about 20 s longer than `--seconds`. Later ones are skipped instead.

`emptied-disk` hits a minority of the voters, and the leader as often as others. The emptied replica is formatted with the
same config, started twice, and finally replaced. `older-disk` copies the directory of a running replica, waits until
clients have received more responses, and holds back other faults until the copy is restored. That replica must exit by
itself, also after a restart, and is then replaced.

Start with `run`, then `_fault` and the methods below it, one for each fault class.
"""

import asyncio
import contextlib
import os
import random
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final

from synod.base import UserError

from ._history import History
from ._majority import Outages
from ._network import CLIENTS, Link, Network
from ._operator import MemberChanger
from ._plan import FAULTS, Planned
from ._replicas import STOP_S, Replicas

NEEDS_STRACE: Final = ("sync-error", "write-error", "slow-disk", "disk-hang")
NEEDS_ROOT: Final = ("disk-full",)

DISK_CHECK_S: Final = 60.0
"""Longest wait for a replica that starts with an older disk: on a busy machine a start can take 15 s."""

LATE_LOOK_S: Final = 3.0
"""Time after which a replica that serves is no longer expected to end: on a busy machine, a peer may check its disk
late."""

NOTICED_S: Final = 8.0
"""Time within which every replica writes or syncs something, because it takes part in each write of the cell."""

WENT_ON_S: Final = 10.0
"""Longest time until a replica with a failed disk must have ended. It takes much less on an idle machine."""

DELAY_S: Final = (0.005, 0.25)
LOST: Final = (0.02, 0.3)
"""Smallest and largest share of lost data."""

SYNC_S: Final = (0.02, 0.4)
JUMPS_S: Final = (2.0, 3_600.0, 86_400.0, 10 * 365 * 86_400.0)
LET_GO_S: Final = 5.0
MEMBERS_S: Final = 15.0
SETTLED_S: Final = 30.0

IN_FLIGHT_MAX: Final = 8
"""Maximum number of slots that a replica has accepted beyond those that are chosen."""

ANSWERS: Final = 30
"""Answers to wait for, which show that the cell works and that its replicas have voted since."""

ANSWERS_S: Final = 10.0
MEET_S: Final = 0.7
"""Time within which replicas on one machine connect; replicas that refuse each other never do."""

VOTE_S: Final = 3.0
"""Time within which replicas that believe to be a quorum elect a leader."""

WRITING_S: Final = 2.0
"""Longest wait for unsynced writes. Clients write all the time, so a longer wait would not help."""

FREE_S: Final = 10.0
"""Longest wait for a replica that is reserved by another fault; most faults are shorter."""

WHOLE_S: Final = 20.0
"""Longest wait for the end of all other faults."""

ALL_LOSE_POWER: Final = 0.7
"""Share of power cuts that affect all replicas; the others affect one."""

EXIT_LEFT: Final = 1
EXIT_UNAVAILABLE: Final = 3

SYNCS: Final = "fsync,fdatasync"
WRITES: Final = "pwrite64"


def possible(fault: str) -> str | None:
    """Return why this machine cannot inject a class of faults; None if it can."""
    if fault in NEEDS_STRACE and shutil.which("strace") is None:
        return "strace is not installed"
    if fault in (*NEEDS_ROOT, *NEEDS_STRACE) and os.geteuid() != 0:
        return "it needs root"
    return None


def chosen(wanted: str | None, missing: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """Return the classes to use, and the omitted ones with the reason.

    Args:
        wanted: names separated by commas; None for all possible classes.
        missing: classes that the network cannot inject, with the reason.

    Raises:
        UserError: a requested class is unknown, or impossible on this machine.
    """
    out = {fault: why for fault in FAULTS if (why := missing.get(fault) or possible(fault)) is not None}
    if wanted is None:
        return [fault for fault in FAULTS if fault not in out], out
    faults = list(dict.fromkeys(name.strip() for name in wanted.split(",") if name.strip()))
    for fault in faults:
        if fault not in FAULTS:
            raise UserError(f"--faults: unknown fault {fault!r}. The faults are: {', '.join(FAULTS)}")
        if fault in out:
            raise UserError(f"--faults: {fault} is not available here: {out[fault]}. Omit it.")
    if not faults:
        raise UserError(f"--faults is empty. The faults are: {', '.join(FAULTS)}")
    return faults, {}


class Nemesis:
    """Injects the faults of a plan, and records each in the history.

    Args:
        plan: the faults, ordered by time.
        scratch: a directory for the output of strace.
    """

    def __init__(
        self, replicas: Replicas, network: Network, history: History, plan: Sequence[Planned], scratch: Path
    ) -> None:
        self.fired: Counter[str] = Counter()
        self.skipped: Counter[str] = Counter()
        self.now = ""
        self._replicas = replicas
        self._network = network
        self._history = history
        self._plan = plan
        self._scratch = scratch
        self._operator = MemberChanger(replicas)
        self._outages = Outages()
        self._started_pids = {i: replicas.pid(i) for i in replicas.ids}  # processes that have finished starting
        self._had_majority: bool | None = None
        self._changing = asyncio.Lock()
        # The first fault of each class. It waits for its turn, so that short runs include it too.
        self._first = set({planned.fault: planned for planned in reversed(plan)}.values())
        self._waiting = 0
        self._paused = False
        self._busy: set[int] = set()
        self._tracing: dict[int, subprocess.Popen[bytes]] = {}
        self._active: list[str] = []
        self._faults: dict[str, Callable[[Planned], Awaitable[bool]]] = {
            "kill": self._kill_one,
            "pause": self._pause,
            "partition": self._partition,
            "one-way": self._one_way,
            "isolate": self._isolate,
            "chain": self._chain,
            "loss": self._loss,
            "delay": self._delay,
            "restart": self._restart,
            "power": self._power,
            "answers": self._answers,
            "transfer": self._transfer,
            "members": self._members,
            "clock": self._clock,
            "sync-error": lambda planned: self._disk_error(planned, SYNCS),
            "write-error": lambda planned: self._disk_error(planned, WRITES),
            "slow-disk": self._slow_disk,
            "disk-hang": self._disk_hang,
            "disk-full": self._disk_full,
            "emptied-disk": self._emptied_disk,
            "older-disk": self._older_disk,
            "power-cut": self._power_cut,
        }
        assert self._faults.keys() == FAULTS.keys()

    async def run(self) -> None:
        """Inject the planned faults, and wait until the last one has ended."""
        began = time.monotonic()
        watching = asyncio.create_task(self._watch())
        watching_starts = asyncio.create_task(self._watch_starts())
        try:
            async with asyncio.TaskGroup() as group:
                for planned in self._plan:
                    await asyncio.sleep(max(0.0, began + planned.at - time.monotonic()))
                    group.create_task(self._fault(planned))
        finally:
            watching.cancel()
            watching_starts.cancel()
        self._record_majority()

    async def heal(self) -> None:
        """End all faults, and start all replicas."""
        self._network.heal()
        for i in tuple(self._tracing):
            await self._untrace(i)
        for i in self._replicas.small_disks:
            self._replicas.empty_disk(i)
        self._record_ends()
        for i in self._replicas.ids:
            if self._replicas.running(i):
                self._replicas.resume(i)
            elif i not in self._operator.lost:
                self._start(i)
        self._started_pids = self._running_pids()  # no fault interrupts a start any more
        self._record_majority()
        if not await self._operator.settle(SETTLED_S):
            self._history.event("stuck", what="the change of the cell's members", seconds=SETTLED_S)

    async def _watch(self) -> None:
        """Record replicas that end by themselves, and start them again. Also record when a majority is available."""
        while True:
            self._record_ends()
            self._record_majority()
            await asyncio.sleep(0.05)

    async def _watch_starts(self) -> None:
        """Notice when a new process first responds."""

        async def check(i: int, pid: int) -> None:
            if await self._replicas.status(i) is not None:
                self._started_pids[i] = pid

        while True:
            starting = self._running_pids().items() - self._started_pids.items()
            await asyncio.gather(asyncio.sleep(0.1), *(check(i, pid) for i, pid in starting))

    def _running_pids(self) -> dict[int, int]:
        return {i: self._replicas.pid(i) for i in self._replicas.ids if self._replicas.running(i)}

    def _record_majority(self) -> None:
        running = {i for i, _ in self._running_pids().items() & self._started_pids.items()} - self._operator.lost
        available = self._outages.leave_majority(voters=self._operator.voters, running=running)
        if available != self._had_majority:
            self._had_majority = available
            self._history.event("majority", available=available)

    def _record_ends(self) -> None:
        for i, code in self._replicas.ended().items():
            if code == EXIT_LEFT and i in self._operator.gone:
                self._replicas.expect_end(i)  # started again by another fault; it knows that it was removed
                continue
            self._history.event("ended", replica=i, code=code, said=self._replicas.last_error(i))
            self._start(i)

    def _start(self, i: int) -> None:
        self._history.event("started", replica=i)
        self._replicas.start(i)

    async def _fault(self, planned: Planned) -> None:
        while self._paused:
            if planned not in self._first:
                self.skipped[planned.fault] += 1
                return
            await asyncio.sleep(0.05)
        self._active.append(planned.fault)
        self.now = " ".join(self._active)
        try:
            fired = await self._faults[planned.fault](planned)
        finally:
            self._active.remove(planned.fault)
            self.now = " ".join(self._active)
        (self.fired if fired else self.skipped)[planned.fault] += 1

    def _record(self, planned: Planned, **what: object) -> None:
        self._history.event("fault", fault=planned.fault, lasts=planned.lasts, **what)

    # -- choosing a replica --------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _reserved(self, ids: Iterable[int]) -> Iterator[None]:
        """Keep other faults away from these replicas while the body runs."""
        ids = frozenset(ids)
        self._busy |= ids
        try:
            yield
        finally:
            self._busy -= ids

    @contextlib.asynccontextmanager
    async def _target(
        self, planned: Planned, among: Sequence[int] | None = None, *, wait_s: float = 0.0
    ) -> AsyncIterator[tuple[int, bool] | None]:
        """Reserve the replica that a fault is for.

        Args:
            planned: says whether it should lead.
            among: the replicas that qualify; all by default.
            wait_s: longest wait for a replica that no other fault has reserved.

        Yields:
            Its id and whether it leads; None if none is free.
        """
        until = time.monotonic() + wait_s
        while True:
            target = await self._free(planned, among)
            if target is not None or time.monotonic() >= until:
                break
            await asyncio.sleep(0.05)
        if target is None:
            yield None
            return
        with self._reserved([target[0]]):
            yield target

    async def _free(self, planned: Planned, among: Sequence[int] | None) -> tuple[int, bool] | None:
        leader = await self._replicas.leader()
        free = [i for i in (among or self._replicas.ids) if i not in self._busy and self._replicas.running(i)]
        if planned.target == "leader" and leader in free:
            free = [leader]
        elif planned.target == "follower" and leader in free and len(free) > 1:
            free.remove(leader)
        if not free:
            return None
        i = free[int(planned.pick * len(free))]
        return i, i == leader

    # -- processes -----------------------------------------------------------------------------------------

    async def _for_a_while(self, planned: Planned, begin: Callable[[int], None], end: Callable[[int], None]) -> bool:
        async with self._target(planned) as target:
            if target is None:
                return False
            i, leads = target
            self._record(planned, replica=i, leads=leads)
            begin(i)
            with self._outages.of(i):
                await asyncio.sleep(planned.lasts)
            end(i)
            return True

    async def _kill_one(self, planned: Planned) -> bool:
        return await self._for_a_while(planned, self._replicas.kill, self._start)

    async def _pause(self, planned: Planned) -> bool:
        return await self._for_a_while(planned, self._replicas.pause, self._replicas.resume)

    async def _power(self, planned: Planned) -> bool:
        down = [i for i in self._replicas.ids if i not in self._busy and self._replicas.running(i)]
        if len(down) <= len(self._replicas.ids) // 2:
            return False
        with self._reserved(down):
            self._record(planned, replicas=down)
            self._kill(*down)
            await asyncio.sleep(planned.lasts)
            for i in down:
                self._start(i)
        return True

    async def _restart(self, planned: Planned) -> bool:
        """Restart one replica after another, and wait for each, as in an upgrade."""
        first = int(planned.pick * len(self._replicas.ids))
        order = [*self._replicas.ids[first:], *self._replicas.ids[:first]]
        done = []
        for i in order:
            if i in self._busy or not self._replicas.running(i):
                continue
            with self._reserved([i]):
                done.append(i)
                self._record(planned, replica=i, nth=len(done))
                self._replicas.terminate(i)
                code = await self._replicas.wait_ended(i, STOP_S)
                if code not in (0, -15):  # -15: it had not installed its signal handlers yet
                    said = f"it still runs {STOP_S:g} s after SIGTERM"
                    if code is not None:
                        said = self._replicas.last_error(i)
                    self._history.event("ended", replica=i, code=code, said=said)
                    self._replicas.kill(i)
                await asyncio.sleep(planned.lasts)
                self._start(i)
            await self._replicas.wait_ready(NOTICED_S, [i])
        return bool(done)

    async def _transfer(self, planned: Planned) -> bool:
        leader = await self._replicas.leader()
        if leader is None or leader in self._busy:
            return False
        self._record(planned, replica=leader)
        return await self._replicas.transfer_leader(leader)

    async def _members(self, planned: Planned) -> bool:
        """Add a replica and remove another one, or delete a replica's disk and replace the replica."""
        async with self._exclusively(planned) as mine:
            return mine and await self._change(planned)

    @contextlib.asynccontextmanager
    async def _exclusively(self, planned: Planned) -> AsyncIterator[bool]:
        """Wait until no other fault deletes disks or changes members, and the members are complete again.

        The first fault of a class waits for its turn; later ones are skipped if another fault has it.
        """
        if self._changing.locked() and planned not in self._first:
            yield False
            return
        self._waiting += 1
        try:
            await self._changing.acquire()
        finally:
            self._waiting -= 1
        try:
            yield await self._operator.settle(MEMBERS_S)
        finally:
            self._changing.release()

    async def _change(self, planned: Planned) -> bool:
        operator, spare = self._operator, self._replicas.spare
        async with self._target(planned) as target:
            if target is None:
                return False
            i, leads = target
            with self._reserved([spare]):
                self._record(planned, replica=i, leads=leads, replaced_by=i if planned.drop else spare)
                if planned.drop:
                    self._replicas.kill(i)
                    self._replicas.wipe(i)
                    operator.lost.add(i)
                    await asyncio.sleep(planned.lasts)
                else:
                    operator.goal = operator.goal - {i} | {spare}
                done = await operator.settle(MEMBERS_S)
                self._history.event("members", done=done, ids=self._replicas.ids)
        return True

    async def _clock(self, planned: Planned) -> bool:
        i = self._replicas.ids[int(planned.pick * len(self._replicas.ids))]
        seconds = JUMPS_S[int(planned.strength * len(JUMPS_S))] * (1 if planned.drop else -1)
        self._record(planned, replica=i, seconds=seconds)
        self._replicas.jump(i, seconds)
        return True

    # -- the network ---------------------------------------------------------------------------------------------

    async def _cut(self, planned: Planned, links: set[Link], **what: object) -> bool:
        self._record(planned, drop=planned.drop, **what)
        self._network.cut(links, drop=planned.drop and planned.strength < 0.5)
        try:
            with self._outages.of(*links):
                await asyncio.sleep(planned.lasts)
        finally:
            self._network.mend(links, drop=planned.drop)
        return True

    async def _partition(self, planned: Planned) -> bool:
        ids = list(self._replicas.ids)
        random.Random(planned.pick).shuffle(ids)
        size = 1 + int(planned.strength * (len(ids) // 2))
        few, many = ids[:size], ids[size:]
        links = {link for a in few for b in many for link in ((a, b), (b, a))}
        return await self._cut(planned, links, apart=[sorted(few), sorted(many)])

    async def _one_way(self, planned: Planned) -> bool:
        i, others = await self._one_and_others(planned)
        deaf = others if planned.strength < 0.5 else others[:1]
        return await self._cut(planned, {(i, j) for j in deaf}, speaks=i, unheard_by=deaf)

    async def _one_and_others(self, planned: Planned) -> tuple[int, list[int]]:
        ids = list(self._replicas.ids)
        random.Random(planned.pick).shuffle(ids)
        leader = await self._replicas.leader() if planned.target == "leader" else None
        i = ids[0] if leader is None else leader
        return i, [j for j in ids if j != i]

    async def _isolate(self, planned: Planned) -> bool:
        leader = await self._replicas.leader()
        if leader is None:
            return False
        links = {link for j in self._replicas.ids if j != leader for link in ((leader, j), (j, leader))}
        return await self._cut(planned, links, replica=leader)

    async def _chain(self, planned: Planned) -> bool:
        """Cut links so that replicas see different peers: in a row several may reach a quorum, in a star only one."""
        ids = list(self._replicas.ids)
        random.Random(planned.pick).shuffle(ids)
        row = planned.strength < 0.5
        joined = set(pairwise(ids)) if row else {(ids[0], j) for j in ids[1:]}
        links = {(a, b) for a in ids for b in ids if a != b and (a, b) not in joined and (b, a) not in joined}
        return await self._cut(planned, links, row=ids) if row else await self._cut(planned, links, star=ids)

    async def _loss(self, planned: Planned) -> bool:
        i, others = await self._one_and_others(planned)
        ids = [i, *others]
        links = {(a, b) for a in ids for b in ids if a != b and (planned.strength < 0.5 or i in (a, b))}
        share = LOST[0] + planned.pick * (LOST[1] - LOST[0])
        self._record(planned, share=round(share, 3), of="all" if planned.strength < 0.5 else i)
        self._network.lose(links, share)
        try:
            await asyncio.sleep(planned.lasts)
        finally:
            self._network.lose(links, 0)
        return True

    async def _delay(self, planned: Planned) -> bool:
        i, others = await self._one_and_others(planned)
        ids = [i, *others]
        links = {(a, b) for a in ids for b in ids if a != b and (planned.strength < 0.5 or i in (a, b))}
        seconds = DELAY_S[0] + planned.pick * (DELAY_S[1] - DELAY_S[0])
        self._record(planned, ms=round(seconds * 1000), of="all" if planned.strength < 0.5 else i)
        self._network.delay(links, seconds, seconds)
        try:
            await asyncio.sleep(planned.lasts)
        finally:
            self._network.delay(links, 0, 0)
        return True

    async def _answers(self, planned: Planned) -> bool:
        i, _ = await self._one_and_others(planned)
        self._record(planned, replica=i, drop=planned.drop)
        self._network.cut({(i, CLIENTS)}, drop=False)
        try:
            await asyncio.sleep(planned.lasts)
        finally:
            self._network.mend({(i, CLIENTS)}, drop=planned.drop)
        return True

    # -- disks ---------------------------------------------------------------------------------------------

    def _trace(self, i: int, calls: str, inject: str) -> Path:
        """Attach strace to a replica, and let it tamper with these system calls."""
        notes = self._scratch / f"strace-{i}-{time.monotonic_ns()}"
        meddle = ["-e", f"trace={calls}", "-e", f"inject={calls}:{inject}"]
        self._tracing[i] = subprocess.Popen(
            ["strace", "-f", "-qq", "-o", str(notes), *meddle, "-p", str(self._replicas.pid(i))],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        return notes

    async def _untrace(self, i: int) -> None:
        """Detach strace. This must not block, because the clients run on the same event loop."""
        tracer = self._tracing.pop(i, None)
        if tracer is None:
            return
        tracer.terminate()
        until = time.monotonic() + LET_GO_S
        while tracer.poll() is None:
            if time.monotonic() > until:
                tracer.kill()
                tracer.wait()
            await asyncio.sleep(0.02)

    async def _disk_error(self, planned: Planned, calls: str) -> bool:
        async with self._target(planned, self._replicas.threads) as target:
            if target is None:
                return False
            i, leads = target
            self._replicas.expect_end(i)
            notes = self._trace(i, calls, "error=EIO")
            until = time.monotonic() + NOTICED_S
            refused: float | None = None
            while (code := await self._replicas.wait_ended(i, 0.05)) is None and time.monotonic() < until:
                if refused is None and _injected(notes):
                    refused = time.monotonic()
                    until = refused + WENT_ON_S
                    self._record(planned, replica=i, leads=leads)
            await self._untrace(i)
            times = _injected(notes)
            if refused is None and times:
                self._record(planned, replica=i, leads=leads)
            if code is None:
                if refused is not None:
                    self._history.event("went-on", replica=i, seconds=time.monotonic() - refused)
                self._replicas.kill(i)
            elif code != EXIT_UNAVAILABLE or not times:
                self._history.event("ended", replica=i, code=code, said=self._replicas.last_error(i))
            if times > 1:
                self._history.event("tried-again", replica=i, times=times, calls=calls)
            await asyncio.sleep(planned.lasts)
            self._start(i)
            return times > 0

    async def _slow_disk(self, planned: Planned) -> bool:
        return await self._late_disk(planned, SYNC_S[0] + planned.strength * (SYNC_S[1] - SYNC_S[0]))

    async def _disk_hang(self, planned: Planned) -> bool:
        return await self._late_disk(planned, planned.lasts)

    async def _late_disk(self, planned: Planned, seconds: float) -> bool:
        async with self._target(planned, self._replicas.threads) as target:
            if target is None:
                return False
            i, leads = target
            self._record(planned, replica=i, leads=leads, ms=round(seconds * 1000))
            notes = self._trace(i, SYNCS, f"delay_enter={round(seconds * 1e6)}")
            with self._outages.of(i) if planned.fault == "disk-hang" else contextlib.nullcontext():
                await asyncio.sleep(planned.lasts)
            await self._untrace(i)
            return _injected(notes) > 0

    async def _disk_full(self, planned: Planned) -> bool:
        async with self._target(planned, self._replicas.small_disks) as target:
            if target is None:
                return False
            i, leads = target
            try:
                # A replica that is starting would fail: it needs disk space for the number of this start.
                if await self._replicas.status(i) is None or not self._replicas.fill_disk(i):
                    return False
                self._record(planned, replica=i, leads=leads)
                with self._outages.of(i):
                    await asyncio.sleep(planned.lasts)
                status = await self._replicas.status(i)
                self._history.event("was-full", replica=i, abstained=None if status is None else status["abstaining"])
            finally:
                self._replicas.empty_disk(i)
            return True

    async def _emptied_disk(self, planned: Planned) -> bool:
        """Empty the disks of a minority, and check that these replicas do not vote for what they have forgotten.

        If no other fault is active, the steps make a violation certain to show. A minority is down while the others
        acknowledge writes. Then the disk of one of the others is emptied, all replicas that remember the writes stop,
        and the minority starts again. Together with the emptied replica it has the size of a quorum, and must not act
        as one.
        """
        async with self._exclusively(planned) as mine:
            if not mine:
                return False
            async with self._target(planned, wait_s=FREE_S) as target:
                if target is None:
                    return False
                await self._empty_disks(planned, *target)
                return True

    async def _empty_disks(self, planned: Planned, i: int, leads: bool) -> None:
        others = [j for j in self._replicas.ids if j != i]
        random.Random(planned.pick).shuffle(others)
        few = len(others) // 2
        absent, rest = others[:few], others[few:]
        emptied = [i, *rest[: int(planned.strength * few)]]
        witnesses = [j for j in rest if j not in emptied]
        whole = not any(j in self._busy or not self._replicas.running(j) for j in others)
        if not whole:
            absent, emptied, witnesses = [], [i], []
        with self._reserved({*absent, *emptied, *witnesses} - {i}):
            self._kill(*absent)
            if whole:
                await self._wait_for_answers()
            self._record(planned, replica=i, leads=leads, emptied=emptied, witnesses=witnesses, absent=absent)
            self._operator.lost.update(emptied)
            self._kill(*emptied)
            for j in emptied:
                self._replicas.empty(j)
            # Start them twice, as an operator does with a replica that is refused: the second start finds some data.
            for _ in range(2):
                self._kill(*emptied)
                for j in emptied:
                    self._start(j)
                    self._replicas.expect_end(j)  # it may also say why it does not vote, and end
                await self._replicas.wait_met(NOTICED_S, emptied, [])
                await self._replicas.wait_met(MEET_S, emptied, witnesses)
            if whole:
                self._kill(*witnesses)
                for j in absent:
                    self._start(j)
                await self._check_votes("emptied", emptied, absent)
                for j in witnesses:
                    self._start(j)
            else:
                await asyncio.sleep(planned.lasts)
            # Reserved until here: with one voter less, most other faults would only stop the cell.
            done = await self._operator.settle(MEMBERS_S)
            self._history.event("members", done=done, ids=self._replicas.ids)

    async def _check_votes(self, disk: str, forgetful: list[int], others: list[int]) -> None:
        """Check whether these replicas elect a leader: that would need the vote of a forgetful disk."""
        both = [*forgetful, *others]
        await self._replicas.wait_met(NOTICED_S, others, [])
        until = time.monotonic() + VOTE_S
        led = False
        while not led and time.monotonic() < until:
            led = any(await asyncio.gather(*(self._replicas.ready(j) for j in both)))
            await asyncio.sleep(0.05)
        self._history.event("forgetful", disk=disk, replicas=forgetful, beside=others, voted=led)
        if led:
            await self._wait_for_answers()  # these may conflict with earlier responses, which the checker finds

    async def _wait_for_answers(self) -> None:
        """Wait until clients have received some more answers."""
        enough = self._history.counts["ok"] + ANSWERS
        until = time.monotonic() + ANSWERS_S
        while self._history.counts["ok"] < enough:
            await asyncio.sleep(0.02)
            if time.monotonic() > until:
                return

    async def _older_disk(self, planned: Planned) -> bool:
        """Restore an older copy of a data directory, while all other replicas run."""
        async with self._exclusively(planned) as mine:
            if not mine:
                return False
            async with self._target(planned, wait_s=FREE_S) as target:
                return target is not None and await self._restore_older_disk(planned, target[0])

    async def _restore_older_disk(self, planned: Planned, i: int) -> bool:
        # Paused for the copy, the replica notices nothing: a leader still leads, and tells its peers nothing new.
        if not await self._replicas.copy_disk(i):
            return False
        async with self._without_other_faults() as whole:
            # A replica that was cut off since the copy has shown its peers nothing that the copy lacks.
            if not whole or not await self._has_kept_up(i):
                return False
            await self._wait_for_answers()
            await asyncio.sleep(planned.lasts)
            leads = await self._replicas.leader() == i
            self._record(planned, replica=i, leads=leads)
            self._kill(i)
            self._replicas.put_back(i)
            self._start(i)
            self._replicas.expect_end(i)
            refused = await self._ends_or_serves(i)
        if refused:
            # Its peers have refused it. It must remember that after another start.
            self._start(i)
            self._replicas.expect_end(i)
            refused = await self._ends_or_serves(i)
        self._history.event("forgetful", disk="older", replicas=[i], beside=[], voted=not refused)
        if refused:
            self._operator.lost.add(i)
        done = await self._operator.settle(MEMBERS_S)
        self._history.event("members", done=done, ids=self._replicas.ids)
        return True

    async def _has_kept_up(self, i: int) -> bool:
        """Wait until the leader has heard from a replica that it has slots that were proposed after this call."""
        leader = await self._replicas.leader()
        first = None if leader is None else await self._replicas.status(leader)
        until = time.monotonic() + ANSWERS_S
        while leader is not None and first is not None and time.monotonic() < until:
            status = await self._replicas.status(leader) or first
            lag = next((peer["lag"] for peer in status["peers"] if peer["id"] == i), 0)
            if lag is not None and status["applied_slot"] - lag > first["applied_slot"] + IN_FLIGHT_MAX:
                return True
            await asyncio.sleep(0.02)
        return False

    async def _ends_or_serves(self, i: int) -> bool:
        """Wait until a replica has ended by itself or serves; return whether it has ended.

        On a busy machine, a peer may check its disk shortly after it has begun to serve, and make it end then.
        """
        until = time.monotonic() + DISK_CHECK_S
        while time.monotonic() < until:
            if await self._replicas.wait_ended(i, 0.05) is not None:
                return True
            if await self._replicas.ready(i):
                return await self._replicas.wait_ended(i, LATE_LOOK_S) is not None
        return False

    @contextlib.asynccontextmanager
    async def _without_other_faults(self) -> AsyncIterator[bool]:
        """Prevent new faults, and wait until all others have ended and all replicas are ready.

        Yields:
            Whether that was reached in time.
        """
        self._paused = True
        try:
            until = time.monotonic() + WHOLE_S
            while others := len(self._active) - self._waiting - 1:
                await asyncio.sleep(0.05)
                if time.monotonic() > until:
                    break
            yield not others and not await self._replicas.wait_ready(NOTICED_S)
        finally:
            self._paused = False

    async def _power_cut(self, planned: Planned) -> bool:
        """Kill replicas while they write, and undo part of their unsynced writes."""
        if planned in self._first:
            async with self._exclusively(planned):
                return await self._cut_power(planned)
        return self._active.count(planned.fault) == 1 and await self._cut_power(planned)

    async def _cut_power(self, planned: Planned) -> bool:
        await self._wait_for_answers()  # otherwise the cell may not have recovered from the previous cut
        if planned.strength < ALL_LOSE_POWER:
            cut = [i for i in self._replicas.ids if i not in self._busy and self._replicas.running(i)]
            with self._reserved(cut):
                # Replicas that are down lose power as well: the kernel's cache has outlived their processes.
                return bool(cut) and await self._lose_power(planned, cut, all_lose=True)
        async with self._target(planned) as target:
            return target is not None and await self._lose_power(planned, [target[0]], all_lose=False)

    async def _lose_power(self, planned: Planned, cut: list[int], *, all_lose: bool) -> bool:
        await self._pause_while_writing(cut)
        self._kill(*cut)
        down = [i for i in self._replicas.ids if all_lose and i not in cut and not self._replicas.running(i)]
        lost = {i: self._replicas.lose_power(i, random.Random(f"{planned.pick}/{i}")) for i in (*cut, *down)}
        self._record(planned, replicas=cut, down=down, lost=lost)
        await asyncio.sleep(planned.lasts)
        for i in cut:
            self._start(i)
        return True

    async def _pause_while_writing(self, ids: list[int]) -> None:
        """Pause replicas at a moment when most of them have unsynced writes."""
        until = time.monotonic() + WRITING_S
        while True:
            for i in ids:
                self._replicas.pause(i)
            writing = sum(self._replicas.writes(i) for i in ids)
            if 2 * writing > len(ids) or time.monotonic() > until:
                return
            for i in ids:
                self._replicas.resume(i)
            await asyncio.sleep(0.003)

    def _kill(self, *ids: int) -> None:
        for i in ids:
            self._replicas.kill(i)

    def stop(self) -> None:
        """End all strace processes."""
        for tracer in self._tracing.values():
            tracer.kill()
            tracer.wait()
        self._tracing.clear()


def _injected(notes: Path) -> int:
    """Return how often strace has injected an error or a delay."""
    try:
        told = notes.read_text(errors="replace")
    except OSError:
        return 0
    return told.count("(INJECTED)") + told.count("(DELAYED)")

"""The `synod torment` command: performs one run from an empty directory to the verdict, or checks a recorded one."""

import asyncio
import contextlib
import os
import secrets
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from synod.base import OutcomeUnknown, SynodError, UserError
from synod.client import Unavailable, connect
from synod.server import event_loop

from ._checker import check_history
from ._fault_proxy import FaultProxy
from ._history import History, read_history
from ._namespaces import NetworkNamespaces, why_no_namespaces
from ._nemesis import Nemesis, chosen
from ._network import Network
from ._plan import draw_plan
from ._renewals import Renewals
from ._replicas import NotStarted, Replicas
from ._report import report
from ._workloads import ROOT, SESSION_TIMEOUT_MS, Load, ephemerals_left, read_final

HOLDS: Final = 0
BROKEN: Final = 1

LOGIN: Final = "SYNOD_CONFIG"
"""The environment variable that names the login of all clients in this process."""

REACH_S: Final = 5.0
"""Longest wait for the connection to a user's own cell."""

START_S: Final = 30.0
HEALED_S: Final = 30.0
"""Time after the last fault within which each replica must be ready and each worker must succeed once."""

EQUAL_S: Final = 30.0
"""Longest wait for equal digests: one is computed every 1,024 slots."""

CALM_S: Final = 10.0
SESSIONS_END_S: Final = 4.0
"""Extra time, after two session timeouts, until all ephemerals of abandoned sessions are deleted."""

GRACE_S: Final = 30.0
"""Maximum wait after that in a user's cell. A session may last six election timeouts longer, and these are not known."""


@dataclass(frozen=True, slots=True)
class Options:
    """The options of a run; see `synod torment --help`."""

    seconds: float = 60.0
    replicas: int = 3
    seed: int | None = None
    faults: str | None = None
    network: Literal["proxy", "namespaces"] = "proxy"
    cell: str | None = None
    history: str | None = None
    check: str | None = None
    json: bool = False
    python: str = sys.executable
    tls: bool = False


def command(options: Options) -> int:
    """Do a run, or check a recorded one; return 0 if every promise holds, else 1.

    Raises:
        UserError: the options or the file cannot be used.
        NotStarted: a process did not start; everything was stopped again.
    """
    if options.check is not None:
        recorded = read_history(Path(options.check))
        verdict = check_history(recorded.records)
        report(recorded, verdict, as_json=options.json, path=options.check)
        return HOLDS if verdict.holds else BROKEN
    seed = secrets.randbits(32) if options.seed is None else options.seed
    network = _network(options, seed)
    faults, missing = ([], {}) if options.cell is not None else chosen(options.faults, network.missing)
    directory = Path(tempfile.mkdtemp(prefix="synod-torment-"))
    path = directory / "history.jsonl" if options.history is None else Path(options.history)
    kept = False
    run = Run(options, directory, path, seed, faults, missing, network)
    before = signal.signal(signal.SIGTERM, _interrupt)
    try:
        with asyncio.Runner(loop_factory=event_loop()) as runner:
            interrupted = runner.run(_until_told(run))
        signal.signal(signal.SIGTERM, _interrupt)  # the loop has removed the handler
        if interrupted:
            raise KeyboardInterrupt
        run.stop()
        recorded = read_history(path)
        verdict = check_history(recorded.records)
        kept = not verdict.holds
        told = str(path) if kept or options.history is not None else None
        report(recorded, verdict, as_json=options.json, path=told)
    except KeyboardInterrupt, UserError:
        raise
    except BaseException as failure:
        # If a user's own cell is unreachable, the history contains nothing of interest.
        kept = options.cell is None or not isinstance(failure, Unavailable)
        raise
    finally:
        run.stop()
        signal.signal(signal.SIGTERM, before)
        if kept:
            sys.stderr.write(f"history and logs are kept in {directory}\n")
        else:
            shutil.rmtree(directory, ignore_errors=True)
    return HOLDS if verdict.holds else BROKEN


def _network(options: Options, seed: int) -> Network:
    """The network of a run.

    Raises:
        UserError: this machine or these options do not allow it.
    """
    if options.cell is not None and options.tls:
        raise UserError(
            "--tls cannot be combined with --cell. For an existing cell, your client config file decides whether "
            "TLS is used."
        )
    if options.network == "proxy":
        return FaultProxy(seed, encrypted=options.tls)
    if options.cell is not None:
        raise UserError("--network cannot be combined with --cell")
    why = why_no_namespaces()
    if why is not None:
        raise UserError(f"--network namespaces is not available here: {why}. Omit it to use a proxy.")
    return NetworkNamespaces()


async def _until_told(run: Run) -> bool:
    """Do the run; SIGTERM stops it as Ctrl-C does. Return whether SIGTERM arrived."""
    task = asyncio.current_task()
    assert task is not None
    told = asyncio.Event()

    def tell() -> None:
        told.set()
        task.cancel()

    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, tell)
    try:
        await run.run()
    except asyncio.CancelledError:
        if not told.is_set():
            raise
    return told.is_set()


def _interrupt(_number: int, _frame: object) -> None:
    raise KeyboardInterrupt


class Run:
    """One run: the cell, its clients and the faults.

    Args:
        path: the history file.
        seed: determines the plan and the clients' choices.
        faults: the fault classes to inject.
        missing: the classes that cannot be injected on this machine, with the reason.
    """

    def __init__(
        self,
        options: Options,
        directory: Path,
        path: Path,
        seed: int,
        faults: list[str],
        missing: Mapping[str, str],
        network: Network,
    ) -> None:
        self._options = options
        self._directory = directory
        self._path = path
        self._seed = seed
        self._faults = faults
        self._missing = missing
        self._network = network
        self._replicas: Replicas | None = None
        self._nemesis: Nemesis | None = None
        self._renewals: Renewals | None = None
        self._login_before = os.environ.get(LOGIN)

    async def run(self) -> None:
        """Start the cell and the clients, inject and heal faults, read the final state, and record all of it."""
        options = self._options
        own = options.cell is None
        about: dict[str, object] = {
            "seed": self._seed,
            "seconds": options.seconds,
            "replicas": options.replicas if own else 0,
            "faults": self._faults,
            "missing": dict(self._missing),
            "network": options.network if own else None,
            "tls": options.tls,
        }
        with History(self._path, about) as history:
            if own:
                hosts = await self._start_cell(history)
            else:
                assert options.cell is not None
                hosts = options.cell
            root = f"{ROOT}/{secrets.token_hex(6)}"
            patience = START_S if own else REACH_S
            async with connect(hosts, timeout=patience, session_timeout_ms=SESSION_TIMEOUT_MS) as cell:
                load = Load(hosts, root, history, self._seed)
                await load.prepare(cell)
                granted_s = cell.session_timeout_ms / 1000
            if not own:
                self._say(f"all znodes are created below {root}, which is deleted at the end")
            try:
                await self._torment(load, history)
            finally:
                await load.abandon()
            await asyncio.sleep(2 * granted_s + SESSIONS_END_S)
            if not own:
                await _wait_for_expiries(hosts, root)
            await self._end(load, history, hosts)
            history.event("end")
        if self._replicas is not None:
            self._replicas.close_connections()

    async def _start_cell(self, history: History) -> str:
        """Start a cell; return its addresses once it serves."""
        count = self._options.replicas
        few = (count - 1) // 2
        small = range(count - few + 1, count + 1) if "disk-full" in self._faults else ()
        self._replicas = replicas = Replicas(
            self._directory,
            count,
            self._network,
            seed=self._seed,
            small_disks=tuple(small),
            python=(self._options.python,),
            tls=self._options.tls,
        )
        if replicas.certificates is not None:
            self._renewals = Renewals(replicas, replicas.certificates, history, self._seed)
            os.environ[LOGIN] = str(replicas.certificates.login)  # for all clients
        self._network.start()
        for i in replicas.ids:
            history.event("started", replica=i)
            replicas.start(i)
        late = await replicas.wait_ready(START_S)
        if late:
            raise NotStarted(f"replica {late[0]} did not start: {replicas.last_error(late[0])}")
        return replicas.hosts

    async def _torment(self, load: Load, history: History) -> None:
        history.last_answer = history.now()
        plan = draw_plan(self._seed, self._options.seconds, self._faults)
        self._say(
            f"seed {self._seed}: {len(plan)} faults in {self._options.seconds:g} s, {len(load.workers)} clients"
            + "".join(f"; no {fault}: {why}" for fault, why in self._missing.items())
        )
        load.start()
        until = time.monotonic() + self._options.seconds
        showing = asyncio.create_task(self._show(history, until))
        renewals = self._renewals
        renewing = None if renewals is None else asyncio.create_task(renewals.run())
        try:
            if self._replicas is not None:
                self._nemesis = Nemesis(self._replicas, self._network, history, plan, self._directory)
                await self._nemesis.run()
            await asyncio.sleep(max(0.0, until - time.monotonic()))
            if renewals is not None and renewing is not None:
                renewals.end()
                await renewing
            if self._nemesis is not None:
                await self._nemesis.heal()
            history.event("healed")
            await self._demand_progress(load, history)
        finally:
            showing.cancel()
        history.event("calm")
        await load.stop(CALM_S)
        failure = load.failed()
        if failure is not None:
            raise failure

    async def _demand_progress(self, load: Load, history: History) -> None:
        before = {worker.number: worker.successes for worker in load.workers}
        late = {worker.number: worker for worker in load.workers}
        until = time.monotonic() + HEALED_S
        ready = asyncio.create_task(self._replicas.wait_ready(HEALED_S)) if self._replicas is not None else None
        while late and time.monotonic() < until and load.failed() is None:
            await asyncio.sleep(0.05)
            for number, worker in tuple(late.items()):
                if worker.successes > before[number]:
                    del late[number]
                    history.event("came-on", client=number, what=worker.name)
        while self._renewals is not None and (behind := await self._renewals.behind()):
            if time.monotonic() > until:
                history.event("stuck", what=f"the new certificate of replica {behind[0]}", seconds=HEALED_S)
                break
            await asyncio.sleep(0.05)
        for number, worker in late.items():
            history.event("stuck", what=f"client {number} ({worker.name})", seconds=HEALED_S)
        if ready is not None:
            for i in await ready:
                history.event("stuck", what=f"replica {i}", seconds=HEALED_S)

    async def _end(self, load: Load, history: History, hosts: str) -> None:
        """Read the final state from each replica, and compare their digests."""
        replicas = self._replicas
        readers = {0: hosts} if replicas is None else {i: replicas.host(i) for i in replicas.ids}
        whole = True
        for i, host in readers.items():
            try:
                async with connect(host, timeout=START_S) as cell:
                    await read_final(cell, load.root, history, i, whole=whole)
                    whole = False
            except SynodError as failure:
                history.event("stuck", what=f"reading through {host} ({failure})", seconds=START_S)
        if replicas is not None:
            await self._digests(replicas, history, hosts)
            led, reasons = replicas.elections()
            history.event("elections", led=led, reasons=reasons, disturbed=self._network.evidence())
        await self._clean_up(load.root, hosts)

    async def _clean_up(self, root: str, hosts: str) -> None:
        """Delete all znodes of the run from the cell; try again if an election interrupts that."""
        until = time.monotonic() + START_S
        for path in (root, ROOT):
            while time.monotonic() < until:
                try:
                    async with connect(hosts, timeout=START_S) as cell:
                        await cell.delete(path, recursive=path == root)
                except OutcomeUnknown, Unavailable:
                    continue
                except SynodError:  # deleted by an earlier attempt, or in use by another run
                    pass
                break

    async def _digests(self, replicas: Replicas, history: History, hosts: str) -> None:
        """Write until all replicas have a digest of the same slot; a busy replica skips some."""
        writing = asyncio.create_task(self._write_on(hosts))
        until = time.monotonic() + EQUAL_S
        seen: dict[int, set[int]] = {}
        try:
            while time.monotonic() < until:
                for status in await asyncio.gather(*(replicas.status(i) for i in replicas.ids)):
                    if status is None or not status["digest_slot"]:
                        continue
                    slot, i = status["digest_slot"], status["id"]
                    if i not in seen.setdefault(slot, set()):
                        seen[slot].add(i)
                        history.event("digest", replica=i, slot=slot, digest=status["digest"])
                    if len(seen[slot]) == len(replicas.ids):
                        history.event("equal", slot=slot)
                        return
                await asyncio.sleep(0.1)
        finally:
            writing.cancel()

    async def _write_on(self, hosts: str) -> None:
        """Write until cancelled. The writes are sequential, so that each gets its own slot."""
        while True:
            with contextlib.suppress(SynodError):
                async with connect(hosts, timeout=START_S) as cell:
                    while True:
                        await cell.set(ROOT, b"")

    async def _show(self, history: History, until: float) -> None:
        """Show progress: a live line on a terminal, otherwise a line every ten seconds."""
        live = sys.stderr.isatty()
        step = 0.5 if live else 10.0
        before = 0
        while True:
            await asyncio.sleep(step)
            history.flush()
            done = history.counts["ok"]
            left = until - time.monotonic()
            silent = (history.now() - history.last_answer) / 1e6
            fired = 0 if self._nemesis is None else sum(self._nemesis.fired.values())
            text = (f"{left:4.0f} s left" if left > 0 else "healing    ") + (
                f"  {done} responses, {(done - before) / step:.0f}/s, {history.counts['unknown']} unknown, {fired} "
                "faults"
            )
            if silent > 1:
                text += f", no response for {silent:.1f} s"
            if self._nemesis is not None and self._nemesis.now:
                text += f"  [{self._nemesis.now}]"
            before = done
            sys.stderr.write(f"\r\x1b[K{text[:110]}" if live else text + "\n")
            sys.stderr.flush()

    def _say(self, text: str) -> None:
        sys.stderr.write(text + "\n")
        sys.stderr.flush()

    def stop(self) -> None:
        """End everything that runs; can be called more than once."""
        if self._nemesis is not None:
            self._nemesis.stop()
        if self._replicas is not None:
            self._replicas.stop()
        self._network.stop()
        if self._login_before is None:
            os.environ.pop(LOGIN, None)
        else:
            os.environ[LOGIN] = self._login_before


async def _wait_for_expiries(hosts: str, root: str) -> None:
    """Wait until no ephemeral of the run is left, for at most `GRACE_S`. The final read reports what is wrong."""
    with contextlib.suppress(TimeoutError, SynodError):
        async with asyncio.timeout(GRACE_S), connect(hosts, timeout=START_S) as cell:
            while await ephemerals_left(cell, root):  # noqa: ASYNC110 -- several paths, which nothing announces together
                await asyncio.sleep(0.2)

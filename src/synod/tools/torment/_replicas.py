"""The replica processes of a run: their configs, signals, disks and admin ports."""

import asyncio
import contextlib
import os
import random
import re
import secrets
import shutil
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Awaitable, Sequence
from pathlib import Path
from typing import Final

from synod.admin import REQUEST_ERRORS, AsyncAdminClient, MemberEntry, ReplicaStatus
from synod.base import InlineTable, SynodError, format_toml, host_of
from synod.client._internal import credentials_in
from synod.processes import ChildProcess, stop_all
from synod.runtime.platform import stop_signal
from synod.tools.torment import _clocks, _launch, _power_cut
lazy from synod.core.storage import Identity, RealFileSystem, format_directory, new_disk_number
lazy from synod.server import load_config

from ._certificates import SUBJECT, Certificates
from ._network import Network

STATUS_S: Final = 1.0
OPERATE_S: Final = 5.0
STOP_S: Final = 15.0
DISK_BYTES: Final = 2 << 30
"""Size of a small disk, which is in memory, while it is not full."""

SETTINGS: Final = {
    "session": {"timeout_ms_min": 1_000},
    "limits": {"snapshot_log_bytes": 1 << 20},
}
"""Settings for short sessions, so that some expire in every run, and for many snapshots."""

EPOCH_NS: Final = 10**17
"""Largest start value of a replica's monotonic clock: a machine may have been up for three years."""

DRIFT: Final = 30_000
"""Largest error of a replica's clock rate, in millionths: half of what the margin of a client's lease allows."""

LEADS: Final = re.compile(r" election: replica \d+ leads with ballot ")
REASONS: Final = {
    "silence": re.compile(r" election: replica \d+ was silent$"),
    "closed connection": re.compile(r" election: the connection to replica \d+ closed$"),
    "hand-over": re.compile(r" election: replica \d+ hands over$"),
}
"""The reasons for an election, as replicas log them."""


async def wait_paused(pid: int, seconds: float) -> bool:
    """Wait until all threads of a child have stopped after SIGSTOP; return False if they do not in time.

    The signal does not interrupt a system call on a file: a thread may still write, rename or delete after it.
    """
    until = time.monotonic() + seconds
    with contextlib.suppress(ChildProcessError):  # it has ended
        while stop_signal(pid, consume=False) is None:
            if time.monotonic() >= until:
                return False
            await asyncio.sleep(0.001)
        return True
    return False


class NotStarted(SynodError):
    """A process did not start."""


class Replicas:
    """The processes of a cell.

    Args:
        directory: holds all their files; initially empty.
        network: connects the replicas; not started yet.
        seed: determines the replicas' clocks.
        small_disks: replicas whose data is on a file system that can be filled (needs root).
        python: the command that runs the replicas.
        tls: whether all connections use TLS.
    """

    def __init__(
        self,
        directory: Path,
        count: int,
        network: Network,
        *,
        seed: int = 0,
        small_disks: Sequence[int] = (),
        python: Sequence[str] = (sys.executable,),
        tls: bool = False,
    ) -> None:
        self.ids = list(range(1, count + 1))
        self.small_disks = tuple(small_disks)
        self._directory = directory
        self._network = network
        self._python = tuple(python)
        self._rng = random.Random(f"{seed}/clocks")
        self._running: dict[int, ChildProcess] = {}
        self._mounted: list[Path] = []
        self._expected: set[int] = set()
        # One more than there are, for a replica that is added later.
        self._addresses = network.lay([*self.ids, count + 1])
        self._admin = {i: AsyncAdminClient(addresses.http) for i, addresses in self._addresses.items()}
        self._wall_ns = dict.fromkeys(self._addresses, 0)
        self._disks: dict[int, Path] = {}
        self._cell_id = secrets.token_hex(16)
        self._first = self._peers(self.ids)
        for i in self._addresses:
            self._home(i).mkdir(mode=0o700, parents=True)
            names = network.names(i).items()
            self._hosts(i).write_text("".join(f"{address} {name}\n" for name, address in names))
        hosts = {i: [host_of(addresses.client)] for i, addresses in self._addresses.items()}
        self.certificates = Certificates(directory, self._cell_id, hosts) if tls else None
        self._login = None if self.certificates is None else credentials_in(self.certificates.login)
        for i in self.ids:
            self._format(i, 1)

    @property
    def spare(self) -> int:
        """The replica that has an address and is not a member."""
        return next(i for i in self._addresses if i not in self.ids)

    @property
    def threads(self) -> list[int]:
        """Replicas that write their log in a thread.

        strace can tamper with their system calls. The others use io_uring.
        """
        return [i for i in self._addresses if i % 2]

    @property
    def hosts(self) -> str:
        """The addresses of the cell for clients."""
        return ",".join(addresses.client_front for addresses in self._addresses.values())

    def host(self, i: int) -> str:
        """Return the address of one replica without the proxy."""
        return self._addresses[i].client

    def _home(self, i: int) -> Path:
        return self._directory / f"replica-{i}"

    def _peers(self, ids: Sequence[int]) -> list[dict[str, object]]:
        return [{"id": i, "address": self._addresses[i].peer_front} for i in ids]

    def _format(self, i: int, incarnation: int, contacts: Sequence[int] = ()) -> None:
        """Write the config of a replica, and format a new data directory for this incarnation."""
        home, addresses = self._home(i), self._addresses[i]
        disk = home / "disk"
        if i in self.small_disks and disk not in self._mounted:
            disk.mkdir()
            options = f"size={DISK_BYTES},mode=0700"
            subprocess.run(["mount", "-t", "tmpfs", "-o", options, "synod", str(disk)], check=True)
            self._mounted.append(disk)
        config: dict[str, object] = {
            "id": i,
            "cell_id": self._cell_id,
            "incarnation": incarnation,
            "io_uring": i not in self.threads,
            "data_dir": str(self._data(i, incarnation).relative_to(home)),
            "listen": {"client": addresses.client, "peer": addresses.peer, "http": addresses.http},
            **SETTINGS,
            "peers": self._first,
            "contacts": self._peers(contacts) or None,
        }
        if self.certificates is not None:
            files = self.certificates.files(i)
            config["tls"] = InlineTable(ca=str(files.ca), cert=str(files.cert), key=str(files.key))
            config["auth"] = {"operators": [SUBJECT]}
        (home / "synod.toml").write_text(format_toml(config))
        self._make_disk(i)

    def _make_disk(self, i: int) -> None:
        """Format the data directory, as `synod format` does."""
        config = load_config(str(self._home(i) / "synod.toml"))
        identity = Identity(i, config.incarnation, config.configuration, new_disk_number())
        format_directory(RealFileSystem(), config.data_dir, identity)
        self._disks[i] = Path(config.data_dir)
        _power_cut.forget(self._disks[i], self._notes(i))

    def _data(self, i: int, incarnation: int) -> Path:
        return self._home(i) / ("disk" if i in self.small_disks else "") / f"data-{incarnation}"

    # -- one replica ---------------------------------------------------------------------------------------

    def start(self, i: int) -> None:
        """Start a replica. Call this in the main thread: the child ends together with the thread that started it.

        Each start gets a new monotonic clock, as if the machine had been replaced.
        """
        self._expected.discard(i)
        _clocks.write_clock(
            self._clock(i),
            wall_ns=self._wall_ns[i],
            epoch_ns=self._rng.randrange(EPOCH_NS),
            rate=_clocks.MILLION + self._rng.randint(-DRIFT, DRIFT),
        )
        self._running[i] = ChildProcess(
            # -P keeps the modules beside _launch.py out of the import path.
            [
                *(*self._python, "-P", _launch.__file__),
                *(self._clock(i), self._hosts(i), self._disks[i], self._notes(i)),
                *("serve", self._home(i) / "synod.toml"),
            ],
            self._home(i) / "log",
            orphan_signal=signal.SIGKILL,  # a paused replica does not react to SIGTERM
            prepare=self._network.enter(i),
        )

    def _clock(self, i: int) -> Path:
        return self._home(i) / "clock"

    def _hosts(self, i: int) -> Path:
        return self._home(i) / "hosts"

    def _notes(self, i: int) -> Path:
        return self._home(i) / "unsynced"

    def jump(self, i: int, seconds: float) -> None:
        """Move its wall clock by some seconds."""
        self._wall_ns[i] += round(seconds * 1e9)
        with self._clock(i).open("r+b") as file:
            file.write(self._wall_ns[i].to_bytes(8, "little", signed=True))

    def pid(self, i: int) -> int:
        """Return its process id."""
        return self._running[i].pid

    def running(self, i: int) -> bool:
        """Whether its process runs."""
        return i in self._running and self._running[i].is_running

    def kill(self, i: int) -> None:
        """Kill it (SIGKILL)."""
        self._expected.add(i)
        self._running[i].kill()

    def pause(self, i: int) -> None:
        """Pause it (SIGSTOP)."""
        self._running[i].send_signal(signal.SIGSTOP)

    def resume(self, i: int) -> None:
        """Continue it (SIGCONT)."""
        self._running[i].send_signal(signal.SIGCONT)

    def expect_end(self, i: int) -> None:
        """From now on, do not report its end as unexpected."""
        self._expected.add(i)

    def terminate(self, i: int) -> None:
        """Stop it (SIGTERM)."""
        self._expected.add(i)
        self._running[i].terminate()

    async def wait_ended(self, i: int, seconds: float) -> int | None:
        """Wait for its end; return the exit code, or None if it still runs."""
        until = time.monotonic() + seconds
        while True:
            code = self._running[i].poll()
            if code is not None or time.monotonic() >= until:
                return code
            await asyncio.sleep(0.02)

    def ended(self) -> dict[int, int]:
        """Return the exit codes of replicas that ended unexpectedly."""
        codes = {i: process.poll() for i, process in self._running.items() if i not in self._expected}
        return {i: code for i, code in codes.items() if code is not None}

    def last_error(self, i: int) -> str:
        """Return its last message."""
        process = self._running[i]
        return process.last_error(lines=40) or "".join(process.log_tail(1)) or "nothing"

    def elections(self) -> tuple[int, dict[str, int]]:
        """Return the number of elections won, and how often replicas had each reason to hold one."""
        led = 0
        reasons = dict.fromkeys(REASONS, 0)
        for i in (i for i in self._addresses if (self._home(i) / "log").exists()):
            for line in (self._home(i) / "log").read_text(errors="replace").splitlines():
                led += LEADS.search(line) is not None
                for reason, pattern in REASONS.items():
                    reasons[reason] += pattern.search(line) is not None
        return led, reasons

    # -- as members ----------------------------------------------------------------------------------------

    def wipe(self, i: int) -> None:
        """Delete the data of a replica that does not run."""
        for data in (self._home(i) / ("disk" if i in self.small_disks else "")).glob("data-*"):
            shutil.rmtree(data)

    def join(self, i: int, incarnation: int, members: Sequence[int]) -> None:
        """Start an admitted replica on an empty disk."""
        if self.running(i):
            self.kill(i)
        self.wipe(i)
        self._format(i, incarnation, [j for j in members if j != i])
        if i not in self.ids:
            self.ids = sorted([*self.ids, i])
        self.start(i)

    def leave(self, i: int) -> None:
        """Forget a removed replica, and kill it if it still runs."""
        if self.running(i):
            self.kill(i)
        self.ids = [j for j in self.ids if j != i]

    async def members(self) -> dict[int, MemberEntry] | None:
        """Ask the leader for the members, by id; None if no leader answers."""
        leader = await self.leader()
        listed = None if leader is None else await _attempt(self._admin[leader].members(tls=self._tls()))
        return None if listed is None else {member["id"]: member for member in listed["members"]}

    async def operate(self, action: str, i: int) -> None:
        """Ask the leader for a change of one member. `members` shows whether it was made."""
        leader, addresses = await self.leader(), self._addresses[i]
        if leader is not None:
            asked = {"id": i, "address": addresses.peer_front, "client": addresses.client, "http": addresses.http}
            await _attempt(self._admin[leader].operate(action, asked, tls=self._tls()), OPERATE_S)

    # -- its disk ------------------------------------------------------------------------------------------

    def empty(self, i: int) -> None:
        """Delete the data of a replica that does not run, and format its directory again with the same config."""
        self.wipe(i)
        self._make_disk(i)

    async def copy_disk(self, i: int) -> bool:
        """Pause a running replica and copy its data; return False if it could not be paused."""
        copy = self._copy(i)
        if copy.exists():
            shutil.rmtree(copy)
        self.pause(i)
        try:
            if paused := await wait_paused(self.pid(i), STOP_S):
                shutil.copytree(self._disks[i], copy)
            return paused
        finally:
            self.resume(i)

    def put_back(self, i: int) -> None:
        """Replace the data of a replica that does not run by the copy."""
        shutil.rmtree(self._disks[i])
        shutil.copytree(self._copy(i), self._disks[i])
        shutil.rmtree(self._copy(i))
        _power_cut.forget(self._disks[i], self._notes(i))

    def _copy(self, i: int) -> Path:
        return self._home(i) / "copy"

    def writes(self, i: int) -> bool:
        """Whether it has unsynced writes."""
        return _power_cut.pending(self._notes(i))

    def lose_power(self, i: int, rng: random.Random) -> dict[str, int]:
        """Undo part of the unsynced writes of a replica that does not run; see `_power_cut.lose_power`."""
        if not self._disks[i].exists():  # deleted by another fault, and not yet replaced
            return {}
        return _power_cut.lose_power(self._disks[i], self._notes(i), rng)

    def fill_disk(self, i: int) -> bool:
        """Make its small disk full; return whether that worked."""
        disk = self._home(i) / "disk"
        for _ in range(5):
            found = os.statvfs(disk)
            used = (found.f_blocks - found.f_bfree) * found.f_frsize
            if self._resize(disk, used):
                return True
        return False

    def empty_disk(self, i: int) -> None:
        """Free space on its small disk again."""
        self._resize(self._home(i) / "disk", DISK_BYTES)

    def _resize(self, disk: Path, size: int) -> bool:
        command = ["mount", "-o", f"remount,size={size}", str(disk)]
        return subprocess.run(command, check=False, stderr=subprocess.DEVNULL).returncode == 0

    # -- status ---------------------------------------------------------------------------------------------

    async def status(self, i: int) -> ReplicaStatus | None:
        """Return its `/status`; None if it does not answer."""
        return await _attempt(self._admin[i].status(tls=self._tls()))

    async def ready(self, i: int) -> bool:
        """Whether it is in contact with a leader that has a quorum."""
        return bool(await _attempt(self._admin[i].is_ready(tls=self._tls())))

    async def transfer_leader(self, i: int) -> bool:
        """Ask a leader to transfer its leadership; return whether it did."""
        return await _attempt(self._admin[i].operate("transfer-leader", {}, tls=self._tls()), OPERATE_S) is not None

    def _tls(self) -> ssl.SSLContext | None:
        return None if self._login is None else self._login.tls()

    def close_connections(self) -> None:
        """Close the idle connections to all admin ports."""
        for client in self._admin.values():
            client.close()

    async def certificate(self, i: int) -> bytes | None:
        """Return the certificate that a replica presents; None if it does not respond."""
        return await _attempt(self._admin[i].certificate(self._tls()))

    async def reload(self, i: int) -> None:
        """Tell it to reload its certificate, if it has already installed its signal handlers."""
        process = self._running.get(i)
        if process is not None and await self.status(i) is not None and self._running.get(i) is process:
            process.send_signal(signal.SIGHUP)

    async def leader(self) -> int | None:
        """Return the leader; if two replicas claim to lead, the one with the higher ballot."""
        found = await asyncio.gather(*(self.status(i) for i in self.ids if self.running(i)))
        leading = [status for status in found if status is not None and status["role"] == "leader"]
        best = max(leading, key=lambda status: tuple(status["ballot"]), default=None)
        return None if best is None else int(best["id"])

    # -- all of them ---------------------------------------------------------------------------------------

    async def wait_ready(self, seconds: float, ids: Sequence[int] | None = None) -> list[int]:
        """Wait until these replicas, by default all, are ready; return those that are not in time."""
        ids = self.ids if ids is None else ids
        until = time.monotonic() + seconds
        while True:
            found = await asyncio.gather(*(self.ready(i) for i in ids))
            missing = [i for i, ready in zip(ids, found, strict=True) if not ready]
            if not missing or time.monotonic() > until:
                return missing
            await asyncio.sleep(0.1)

    async def wait_met(self, seconds: float, ids: Sequence[int], peers: Sequence[int]) -> bool:
        """Wait until each of these replicas answers and is connected to each of these peers.

        Returns:
            Whether that was reached in time.
        """
        until = time.monotonic() + seconds
        while time.monotonic() < until and all(self.running(i) for i in ids):
            found = await asyncio.gather(*(self.status(i) for i in ids))
            if all(status is not None and set(peers) <= _connected(status) for status in found):
                return True
            await asyncio.sleep(0.05)
        return False

    def stop(self) -> None:
        """End every process, whatever its state, and unmount the disks."""
        self.close_connections()
        stop_all(self._running.values(), STOP_S)
        self._running.clear()
        for disk in self._mounted:
            subprocess.run(["umount", "-l", disk], check=False, stderr=subprocess.DEVNULL)
        self._mounted.clear()


async def _attempt[T](request: Awaitable[T], seconds: float = STATUS_S) -> T | None:
    """Return the result of a request to an admin port; None if it fails, is refused or takes too long."""
    with contextlib.suppress(*REQUEST_ERRORS, SynodError):  # includes TimeoutError
        async with asyncio.timeout(seconds):
            return await request
    return None


def _connected(status: ReplicaStatus) -> set[int]:
    return {peer["id"] for peer in status["peers"] if peer["connected"]}

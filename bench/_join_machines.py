"""Machines that run `synod run shop:app --join`, for `bench.join` and for `tests/deploy`.

Each machine is a network namespace with its own host name, `/etc/hosts` and working directory. This process is the load
balancer, in another namespace that bridges them. It needs root. Nothing here starts a thread, so that tests can start the
commands as forks of this process.
"""

import asyncio
import contextlib
import ctypes
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from synod.processes import dying_with_parent
from synod.tools.torment import NetworkNamespaces

from ._join_load import Balancer

APP: Final = """
import synod
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route

async def count(request):
    item = synod.state()
    if request.method == "POST":
        item["count"] = item.get("count", 0) + 1
    return PlainTextResponse(str(item.get("count", 0)))

api = Starlette(routes=[Route("/items/{sku}", count, methods=["GET", "POST"])])
app = synod.Service("shop", api, key="/items/{sku}", state=True, fenced=True)
"""

SYNOD: Final = (sys.executable, "-m", "synod")
NETWORK: Final = "10.77.0"
LAPTOP: Final = "laptop"
"""The machine on which an operator runs commands."""

PATIENCE_S: Final = 120.0
"""Longest wait for one step, on a busy machine."""

_CLONE_NEWNS, _CLONE_NEWUTS = 0x00020000, 0x04000000
_MS_BIND, _MS_REC, _MS_PRIVATE = 0x1000, 0x4000, 0x40000


async def until(condition: Callable[[], Awaitable[object] | object], what: str, *, every_s: float = 0.02) -> None:
    """Wait for a condition, or raise `TimeoutError` with its name."""
    try:
        async with asyncio.timeout(PATIENCE_S):
            while not (await found if isinstance(found := condition(), Awaitable) else found):  # noqa: ASYNC110 -- other processes announce nothing
                await asyncio.sleep(every_s)
    except TimeoutError:
        raise TimeoutError(f"never came: {what}") from None


class Machine:
    """One machine, which runs at most one `synod run`."""

    def __init__(self, name: str, directory: Path, addresses: dict[str, str], enter: Callable[[], None]) -> None:
        self.name, self.address = name, addresses[name]
        self.directory = directory / name
        self.log = self.directory / "log"
        self.process: subprocess.Popen[bytes] | None = None
        self._enter_network = enter
        self.directory.mkdir()
        self.log.touch()
        as_on_debian = {**addresses, "localhost": "127.0.0.1", name: "127.0.1.1"}
        (self.directory / "hosts").write_text("".join(f"{ip} {host}\n" for host, ip in as_on_debian.items()))
        (self.directory / "nsswitch.conf").write_text("hosts: files\n")

    def _enter(self, end_with_parent: Callable[[], None]) -> None:
        """Move a new process to this machine."""
        self._enter_network()
        end_with_parent()
        libc = ctypes.CDLL(None, use_errno=True)
        failed = libc.unshare(_CLONE_NEWNS | _CLONE_NEWUTS) or libc.mount(None, b"/", None, _MS_REC | _MS_PRIVATE, None)
        for name in ("hosts", "nsswitch.conf"):
            failed = failed or libc.mount(bytes(self.directory / name), f"/etc/{name}".encode(), None, _MS_BIND, None)
        if failed:
            raise OSError(ctypes.get_errno(), f"cannot give {self.name} its own names")
        socket.sethostname(self.name)

    def launch(
        self, words: Sequence[object], variables: dict[str, str], output: Path, *, program: Sequence[str] = SYNOD
    ) -> subprocess.Popen[bytes]:
        """Start a program here, by default `synod`. Its errors go to the log."""
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("SYNOD_")}
        inherited.pop("PYTHONDONTWRITEBYTECODE", None)  # an installed package has bytecode
        with output.open("a") as out, self.log.open("a") as log:
            return subprocess.Popen(
                [*program, *map(str, words)],
                cwd=self.directory,
                env={**inherited, "HOME": str(self.directory), **variables},
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=log,
                preexec_fn=partial(self._enter, dying_with_parent(signal.SIGKILL)),
            )

    def kill(self) -> None:
        """Kill the command and all of its descendants, and wait until they have ended."""
        if self.process is None or self.process.poll() is not None:
            return
        family = list(_family(self.process.pid))
        for pid in family:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        while not all(map(_has_ended, family)):
            time.sleep(0.001)  # polls, because not every build of Python has `os.pidfd_open`
        self.process.wait()

    def wipe(self) -> None:
        """Lose the disk."""
        shutil.rmtree(self.directory / "synod-data")

    def block(self, port: int | None) -> None:
        """Let the firewall drop what arrives at this port from the network; None opens all ports."""
        rules = "add chain ip synod firewall { type filter hook input priority 0; }; flush chain ip synod firewall"
        if port is not None:
            rules += f"; add rule ip synod firewall iifname v0 tcp dport {port} drop"
        subprocess.run(["nft", rules], preexec_fn=self._enter_network, check=True)


def _ip(command: str, enter: Callable[[], None] | None = None) -> None:
    subprocess.run(["ip", *command.split()], preexec_fn=enter, check=True)


def _family(pid: int) -> Iterator[int]:
    yield pid
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            for child in children.read_text().split():
                yield from _family(int(child))


def _has_ended(pid: int) -> bool:
    """A zombie keeps its files and ports until its other threads have ended too."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return True
    return "State:\tZ" in status and "Threads:\t1\n" in status


class Cluster:
    """Machines with names of one letter, and their load balancer. A string such as `"abc"` stands for several machines."""

    def __init__(self, machines: dict[str, Machine]) -> None:
        self.machines = machines
        self.balancer = Balancer()
        self.secret = ""

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    async def synod(self, *words: object, cell: str = "") -> str | None:
        """Run a command on the laptop, as an operator of these machines. Return its output, or None if it fails."""
        output = self[LAPTOP].directory / "output"
        output.unlink(missing_ok=True)
        variables = {"SYNOD_SECRET": self.secret, "SYNOD_CELL": ",".join(cell)} if cell else {}
        process = self[LAPTOP].process = self[LAPTOP].launch(words, variables, output)
        await until(lambda: process.poll() is not None, f"the end of synod {words}")
        return None if process.returncode else output.read_text()

    async def new_secret(self) -> None:
        """Give a new secret to the machines that start from now on."""
        printed = await self.synod("secret")
        assert printed is not None
        self.secret = printed.strip()

    async def members(self, cell: str) -> dict[str, dict[str, Any]]:
        """Return what `synod member list` shows, by host; nothing if the cell does not respond."""
        printed = await self.synod("member", "list", "--json", cell=cell)
        members = [] if printed is None else json.loads(printed)["members"]
        return {member["address"].partition(":")[0]: member for member in members}

    async def voters_are(self, names: str) -> dict[str, dict[str, Any]]:
        """Wait until exactly these machines are the members, and all are connected voters. Return the members."""
        members: dict[str, dict[str, Any]] = {}

        async def are_voters() -> bool:
            nonlocal members
            members = await self.members(names)
            are_well = all(member["role"] == "voter" and member["connected"] for member in members.values())
            return are_well and set(members) == set(names)

        await until(are_voters, f"the voters {names}", every_s=0.5)
        return members

    def start(self, names: str, listed: str, *options: object) -> None:
        """Run the same command on these machines."""
        words = ("run", "shop:app", "--host", "0.0.0.0", "--join", ",".join(listed), *options)
        for machine in map(self.__getitem__, names):
            machine.process = machine.launch(words, {"SYNOD_SECRET": self.secret}, machine.log)
            self.balancer.add(machine.address)

    async def ready(self, names: str) -> None:
        """Wait until these machines pass the health check."""

        def is_ready(machine: Machine) -> bool:
            assert machine.process is not None
            assert machine.process.poll() is None, f"{machine.name} has exited with {machine.process.returncode}"
            return machine.address in self.balancer.healthy

        await until(lambda: all(is_ready(self[name]) for name in names), f"the readiness of {names}")

    async def stop(self, names: str) -> None:
        """Send SIGTERM, and wait for a clean exit."""
        processes = {name: process for name in names if (process := self[name].process) is not None}
        for process in processes.values():
            process.terminate()
        for name, process in processes.items():
            await until(lambda process=process: process.poll() is not None, f"the end of {name}")
            self.balancer.remove(self[name].address)
            assert process.returncode == 0, f"{name} has exited with {process.returncode}"

    def crash(self, name: str) -> None:
        """Kill all processes of a machine."""
        self[name].kill()
        self.balancer.remove(self[name].address)

    async def deploy(self, names: str, listed: str, *options: object, keep_disks: bool = True) -> None:
        """Restart one machine after the other, as docs/operations/deploy.md says."""
        for name in names:
            await self.stop(name)
            if not keep_disks:
                self[name].wipe()
            self.start(name, listed, *options)
            await self.ready(name)

    @contextlib.contextmanager
    def cable_cut(self, name: str) -> Iterator[None]:
        """Drop all packets to and from a machine. Its interface stays up."""
        port = "p" + self[name].address.rpartition(".")[2]
        _ip(f"link set {port} nomaster")
        yield
        _ip(f"link set {port} master br0")


@contextlib.asynccontextmanager
async def cluster_of(directory: Path, names: str, app: str = APP) -> AsyncIterator[Cluster]:
    """Connect machines that have the application and a secret, and run nothing yet. After a failure, print their logs."""
    numbers = {name: number for number, name in enumerate([*names, LAPTOP], 1)}
    addresses = {name: f"{NETWORK}.{number}" for name, number in numbers.items()}
    spaces = NetworkNamespaces()
    with contextlib.ExitStack() as stack:
        stack.callback(spaces.stop)
        spaces.lay(list(numbers.values()))  # its own addresses are loopback addresses, which synod treats differently
        _ip(f"addr add {NETWORK}.254/24 dev br0")
        cluster = Cluster({name: Machine(name, directory, addresses, spaces.enter(numbers[name])) for name in numbers})
        stack.callback(cluster.balancer.close)
        for name, machine in cluster.machines.items():
            _ip(f"addr add {machine.address}/24 dev v0", spaces.enter(numbers[name]))
            _ip("route add local 127.0.1.1 dev lo table local", spaces.enter(numbers[name]))  # `lay` has removed it
            (machine.directory / "shop.py").write_text(app)
            stack.callback(machine.kill)
        try:
            await cluster.new_secret()
            yield cluster
        except BaseException:
            for name, machine in cluster.machines.items():
                print(f"-- {name}", *machine.log.read_text().splitlines()[-60:], sep="\n", file=sys.stderr)
            raise

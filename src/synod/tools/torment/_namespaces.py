"""A network of Linux namespaces: each replica has its own network stack, and packets are really dropped.

This shows effects that a proxy cannot: TCP retransmits with exponential backoff, connections are half open, and connection attempts
time out. The clients and the nemesis are in another namespace, the hub, which bridges all others. Without TLS, replicas accept only
loopback addresses, so they use 127.77.0.0/24, which each namespace is configured to route.

The namespaces are anonymous, so they disappear with their processes. Start with `NetworkNamespaces.lay`, then `_rules`.
"""

import contextlib
import functools
import os
import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from ._network import CLIENTS, Addresses, Link
from ._replicas import NotStarted

OWN: Final = "/proc/thread-self/ns/net"

NETWORK: Final = "127.77.0"
HUB: Final = 254
CLIENT_PORT, PEER_PORT, HTTP_PORT = 2181, 2182, 2183

NO_DELAY: Final = "namespaces lose packets and delay none"


def why_no_namespaces() -> str | None:
    """Return why this machine cannot have such a network; None if it can."""
    if os.geteuid() != 0:
        return "it needs root"
    for program, package in (("ip", "iproute2"), ("nft", "nftables")):
        if shutil.which(program) is None:
            return f"the command {program} is not installed (Debian: {package})"
    return None


class NetworkNamespaces:
    """The `Network` implemented by namespaces. Only the main thread may use it; that thread is in the hub from `lay` to `stop`."""

    missing: Mapping[str, str] = {"delay": NO_DELAY}

    def __init__(self) -> None:
        self._cuts: Counter[Link] = Counter()
        self._losses: dict[Link, float] = {}
        self._namespaces: dict[int, int] = {}  # descriptors; the hub is that of CLIENTS
        self._before = -1

    def lay(self, ids: Sequence[int]) -> dict[int, Addresses]:
        """See `Network`.

        Raises:
            NotStarted: the kernel does not allow it.
        """
        self._before = os.open(OWN, os.O_RDONLY | os.O_CLOEXEC)
        for i in (*ids, CLIENTS):
            with _refusal_as_not_started():
                os.unshare(os.CLONE_NEWNET)  # type: ignore[attr-defined, unused-ignore]  # only on Linux
            self._namespaces[i] = os.open(OWN, os.O_RDONLY | os.O_CLOEXEC)
        _ip("link set lo up", "link add br0 type bridge", "link set br0 up")
        _route_loopback("br0")
        _ip(f"addr add {NETWORK}.{HUB}/24 dev br0")
        for i in ids:
            _ip(
                f"link add p{i} type veth peer name v0 netns /proc/{os.getpid()}/fd/{self._namespaces[i]}",
                f"link set p{i} master br0 up",
            )
            with self._within(i):
                _ip("link set lo up")
                _route_loopback("v0")
                _ip(f"addr add {NETWORK}.{i}/24 dev v0", "link set v0 up")
        for i in self._namespaces:
            self._apply(i)
        return {i: _place(f"{NETWORK}.{i}") for i in ids}

    @contextlib.contextmanager
    def _within(self, i: int) -> Iterator[None]:
        _enter(self._namespaces[i])
        try:
            yield
        finally:
            _enter(self._namespaces[CLIENTS])

    def names(self, i: int) -> Mapping[str, str]:  # noqa: ARG002 -- replicas use addresses
        """See `Network`: none."""
        return {}

    def enter(self, i: int) -> Callable[[], None]:
        """See `Network`."""
        return functools.partial(_enter, self._namespaces[i])

    def start(self) -> None:
        """See `Network`; the namespaces already forward packets."""

    def stop(self) -> None:
        """Return this process to its own namespace; the others disappear by themselves."""
        if self._before < 0:
            return
        _enter(self._before)
        for space in (self._before, *self._namespaces.values()):
            os.close(space)
        self._namespaces.clear()
        self._before = -1

    def cut(self, links: Iterable[Link], *, drop: bool) -> None:  # noqa: ARG002 -- packets are dropped, never refused
        """See `Network`."""
        wanted = frozenset(links)
        self._cuts.update(wanted)
        self._apply_all(wanted)

    def mend(self, links: Iterable[Link], *, drop: bool) -> None:  # noqa: ARG002 -- the same
        """See `Network`."""
        wanted = frozenset(links)
        self._cuts.subtract(wanted)
        self._apply_all(wanted)

    def delay(self, links: Iterable[Link], seconds: float, jitter: float) -> None:
        """See `missing`."""
        raise NotImplementedError(NO_DELAY)

    def lose(self, links: Iterable[Link], share: float) -> None:
        """See `Network`."""
        wanted = frozenset(links)
        for link in wanted:
            if share:
                self._losses[link] = share
            else:
                self._losses.pop(link, None)
        self._apply_all(wanted)

    def heal(self) -> None:
        """See `Network`."""
        self._cuts.clear()
        self._losses.clear()
        for i in self._namespaces:
            self._apply(i)

    def evidence(self) -> int:
        """Return the number of lost packets."""
        lost = 0
        for i in self._namespaces:
            with self._within(i):
                told = _run("nft", "list", "counter", "ip", "synod", "lost")
            lost += sum(int(packets) for packets in re.findall(r"packets (\d+)", told))
        return lost

    def _apply_all(self, links: frozenset[Link]) -> None:
        for i in {b for _, b in links}:
            self._apply(i)

    def _apply(self, i: int) -> None:
        with self._within(i):
            _run("nft", "-f", "-", told=self._rules(i))

    def _rules(self, i: int) -> str:
        """Return the complete packet filter of a namespace. It always accepts HTTP, which the nemesis uses to watch."""
        rules = [f"tcp sport {HTTP_PORT} accept", f"tcp dport {HTTP_PORT} accept"]
        for (a, b), count in sorted(self._cuts.items()):
            if b == i and count > 0:
                rules.append(f"ip saddr {_address(a)} counter name lost drop")
        for (a, b), share in sorted(self._losses.items()):
            if b == i:
                rules.append(
                    f"ip saddr {_address(a)} numgen random mod 1000 < {round(share * 1000)} counter name lost drop"
                )
        return "\n".join(
            (
                "add table ip synod",
                "add counter ip synod lost",
                "add chain ip synod in { type filter hook input priority 0; }",
                "flush chain ip synod in",
                *(f"add rule ip synod in {rule}" for rule in rules),
                "",
            )
        )


def _address(i: int) -> str:
    return f"{NETWORK}.{HUB if i == CLIENTS else i}"


def _place(host: str) -> Addresses:
    client, peer, http = (f"{host}:{port}" for port in (CLIENT_PORT, PEER_PORT, HTTP_PORT))
    return Addresses(client=client, peer=peer, http=http, client_front=client, peer_front=peer)


def _route_loopback(device: str) -> None:
    """Route loopback addresses through a device, except 127.0.0.0/24."""
    for where in ("all", device):
        for name, value in (("route_localnet", "1"), ("rp_filter", "0")):
            Path(f"/proc/sys/net/ipv4/conf/{where}/{name}").write_text(value)
    _ip(
        "route del local 127.0.0.0/8 dev lo table local",
        "route add local 127.0.0.0/24 dev lo table local src 127.0.0.1",
    )


def _ip(*commands: str) -> None:
    for command in commands:
        _run("ip", *command.split())


def _run(*command: str, told: str = "") -> str:
    done = subprocess.run(command, input=told, capture_output=True, text=True, check=False)
    if done.returncode:
        raise NotStarted(f"cannot set up network namespaces: `{' '.join(command)}` failed: {done.stderr.strip()}")
    return done.stdout


def _enter(space: int) -> None:
    with _refusal_as_not_started():
        os.setns(space, os.CLONE_NEWNET)  # type: ignore[attr-defined, unused-ignore]  # only on Linux


@contextlib.contextmanager
def _refusal_as_not_started() -> Iterator[None]:
    try:
        yield
    except OSError as refusal:
        raise NotStarted(f"cannot set up network namespaces: {refusal.strerror}") from refusal

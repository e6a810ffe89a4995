"""Decides which addresses belong to this machine, and which of them it gives to other machines.

The usual shortcuts are wrong on common servers. Debian resolves a machine's own name to 127.0.1.1, and with
`ip_nonlocal_bind` a socket can be bound to any address. So this module asks the routing table, by connecting a UDP socket,
which sends nothing. Its functions block while they resolve names.
"""

import contextlib
import ipaddress
import logging
import os
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from synod.base import host_of, is_ip_address, is_loopback

from . import platform

_log = logging.getLogger("synod.service")

HOST: Final = "SYNOD_HOST"

LOOPBACK: Final = "127.0.0.1"

_ANY_PORT: Final = 9


def host_variable() -> str:
    """Return `SYNOD_HOST`, without the quotes that an env file may leave, or the brackets of a lone IPv6 address."""
    text = os.environ.get(HOST, "").strip().strip("\"'").lower()
    return text.strip("[]") if text.endswith("]") else text


def chosen_host() -> str:
    """Return the host of `SYNOD_HOST`. On a machine of a cell, the variable may be its entry, with the replica's port."""
    text = host_variable()
    has_port = text.count(":") == 1 or text.startswith("[")
    return host_of(text) if has_port else text


def means_loopback(host: str) -> bool:
    """Whether a host is loopback on every machine, unlike a name that only its own machine resolves to loopback."""
    return is_loopback(host) or "localhost" in host.lower()


def addresses_of(host: str) -> list[str]:
    """Return the IP addresses of a host, best first; none if it does not resolve."""
    try:
        return [str(found[4][0]) for found in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except OSError, UnicodeError:
        return []


def is_own_address(address: str) -> bool:
    """Whether an IP address belongs to this machine: it can send to that address from the same address."""
    with contextlib.suppress(OSError), _udp_socket(address) as probe:
        # IPv6 chooses that source by itself. IPv4 would choose the interface's primary address, but refuses to route
        # from an address that is not local.
        if probe.family == socket.AF_INET:
            probe.bind((address, 0))
        probe.connect((address, _ANY_PORT))
        return bool(probe.getsockname()[0] == probe.getpeername()[0])
    return False


def published_address(chosen: str, replicas: Sequence[str]) -> str:
    """Return the address at which an instance listens for the other instances.

    It is the first of these that is not loopback: an address of `chosen`, the address on the route to a replica, and that
    of the main interface. Loopback remains if no host names a machine, or if the user has asked for localhost.

    Args:
        chosen: the host that the user has set, or empty.
        replicas: the hosts of the cell, best first.
    """
    addresses = addresses_of(chosen) if chosen else [LOOPBACK]
    external = [address for address in addresses if not is_loopback(address)]
    if own := next(filter(is_own_address, external), None):
        return own
    if not any(map(is_loopback, addresses)):  # listening fails with the reason, unless `ip_nonlocal_bind` is set
        _log.warning("%s is not an address of this machine. Correct SYNOD_HOST or host=.", chosen)
        return chosen
    machines = [host for host in (*replicas, chosen) if host and not means_loopback(host)]
    if not machines:
        return chosen or LOOPBACK
    if chosen not in ("localhost", LOOPBACK, "::1") and (own := next(_addresses_toward(machines), None)):
        return own
    _log.warning(
        "this instance has the loopback address %s, so instances on other machines cannot reach it. Set SYNOD_HOST or "
        "host= to this machine's IP address.",
        chosen or LOOPBACK,
    )
    return chosen or LOOPBACK


def check_ip_version(*, listening: str, published: str) -> None:
    """Warn if the port of `synod run` listens on all addresses of one IP version, and is published with the other.

    Args:
        listening: the IP address to which the port is bound. `::` accepts no IPv4 connections.
        published: the result of `published_address`.
    """
    bound = ipaddress.ip_address(listening)
    if not bound.is_unspecified or not is_ip_address(published) or is_loopback(published):
        return
    if bound.version != ipaddress.ip_address(published).version:
        _log.warning(
            "--host %s accepts only IPv%d connections, so `synod proxy` and other callers cannot reach the application "
            "at this machine's address %s. Pass %s to `synod run`.",
            listening,
            bound.version,
            published,
            "--host ::" if bound.version == 4 else "--host 0.0.0.0",
        )


def _addresses_toward(machines: Sequence[str]) -> Iterator[str]:
    """Yield the addresses of this machine that the given machines and their clients are likely to reach."""
    has_own_name = False
    for host in machines:
        for address in addresses_of(host):
            if is_loopback(address):
                has_own_name = True
            elif not is_loopback(source := _source_to(address)):
                yield source
    if has_own_name:
        yield from _interface_addresses()


def _source_to(address: str) -> str:
    """Return this machine's address on the route to another one; loopback if there is no route."""
    with contextlib.suppress(OSError), _udp_socket(address) as probe:
        probe.connect((address, _ANY_PORT))
        return str(probe.getsockname()[0])
    return LOOPBACK


def _interface_addresses() -> list[str]:
    """Return the addresses of the interfaces on Linux, starting with the interface of the default route."""
    found: list[str] = []
    for interface, *_ in _table("/proc/net/route")[1:]:  # sorted by destination
        with contextlib.suppress(OSError):
            found.append(platform.interface_address(interface))
    found += [str(ipaddress.IPv6Address(int(row[0], 16))) for row in _table("/proc/net/if_inet6")]
    return [address for address in found if not is_loopback(address) and is_own_address(address)]


def _table(path: str) -> list[list[str]]:
    try:
        return [line.split() for line in os.fsdecode(Path(path).read_bytes()).splitlines()]
    except OSError:
        return []


def _udp_socket(address: str) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)

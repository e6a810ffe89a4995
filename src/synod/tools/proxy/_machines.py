"""Turns the entries of a service's instances into the list of its machines.

A machine is one `synod run`: the instances that share a public address. Anyone who can write to the cell can write an entry,
so an address is parsed into numbers, and a mount path is percent-encoded. No other text of an entry reaches HAProxy.
"""

import socket
import statistics
from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final, NamedTuple
from urllib.parse import quote

from synod.formats.services import Instance, process_of
from synod.runtime.own_address import is_own_address

WEIGHT_MAX: Final = 256
"""HAProxy's largest weight. Its `random` rule is most even with large weights."""

_MOUNT_CHARS_MAX: Final = 200
"""Longer than any real prefix, and short enough for a line of the configuration."""


class Address(NamedTuple):
    """An IP address and a port."""

    ip: IPv4Address | IPv6Address
    port: int

    def __str__(self) -> str:
        return f"[{self.ip}]:{self.port}" if isinstance(self.ip, IPv6Address) else f"{self.ip}:{self.port}"

    @classmethod
    def parse(cls, text: str) -> Address | None:
        """Read `IP:PORT`. Return None unless it can be the address of a machine."""
        host, _, port = text.rpartition(":")
        if "%" in host:  # the zone of an IPv6 address may be any text
            return None
        try:
            address = cls(ip_address(host.removeprefix("[").removesuffix("]")), int(port))
        except ValueError:
            return None
        if address.ip.is_unspecified or address.ip.is_multicast or not 0 < address.port < 2**16:
            return None
        return address


@dataclass(frozen=True)
class Machines:
    """What HAProxy must know of a service.

    Attributes:
        weights: from 0 to `WEIGHT_MAX`. A machine with 0 gets no new requests.
        stores_responses: whether every instance recognizes the retry of any write that its port accepts.
        mount_path: precedes the path of the health check; percent-encoded.
    """

    weights: Mapping[Address, int] = field(default_factory=dict)
    stores_responses: bool = False
    mount_path: str = ""


class _Unusable(Exception):
    """The proxy cannot send requests to an instance. The message has the reason and the cure."""


def machines_of(entries: Mapping[str, bytes], *, is_weighted: bool) -> tuple[Machines, list[str]]:
    """Return the machines that the entries describe, and warnings for the operator."""
    instances = {name: Instance.decode(name, value) for name, value in sorted(entries.items())}
    usable: list[tuple[Address, Instance]] = []
    warnings = []
    for name, instance in instances.items():
        if instance is None:
            warnings.append(f"ignoring the instance {name!r}: its entry in the cell is invalid. Delete that znode.")
            continue
        try:
            usable.append((_public_address(instance), instance))
        except _Unusable as reason:
            warnings.append(f"ignoring the instance {name!r}: {reason}")
    if not usable:
        return Machines(), warnings

    weights = _weights(usable, is_weighted=is_weighted)
    if not any(weights.values()):
        warnings.append("every machine is drained, is stopping or has weight 0, so all that are ready get requests")
        weights = dict.fromkeys(weights, WEIGHT_MAX)
    # Ignored and drained instances count too, because a write may be forwarded to them.
    stores_responses = all(instance is not None and instance.stores_responses for instance in instances.values())
    bypasses = [instance.bypass for _, instance in usable if instance.bypass]
    if stores_responses and bypasses:
        stores_responses = False
        warnings.append(
            f"writes are not retried, because {bypasses[0][:200]!r} may handle some without storing their responses. "
            "Move such routes and middleware into the service, and give each service its own process."
        )
    mount = statistics.mode(instance.mount_path for _, instance in usable)[:_MOUNT_CHARS_MAX].strip("/")
    return Machines(weights, stores_responses, quote(f"/{mount}", errors="replace") if mount else ""), warnings


def _public_address(instance: Instance) -> Address:
    if not instance.public_address:
        raise _Unusable("it has no public address, as under uvicorn or gunicorn. Start it with `synod run`.")
    address = Address.parse(instance.public_address)
    if address is None:
        raise _Unusable(
            f"its public address {instance.public_address[:100]!r} is not a machine's IP address with a port. "
            "Check --host and SYNOD_HOST of its `synod run`."
        )
    if address.ip.is_loopback and not _runs_here(instance):
        raise _Unusable(
            f"it listens on loopback ({address}) on another machine. Pass --host 0.0.0.0 to `synod run`, or "
            "--host :: for IPv6."
        )
    return address


def _runs_here(instance: Instance) -> bool:
    """Judge by the instance's internal address, or by the host in its name if that address is loopback too."""
    internal = Address.parse(instance.address)
    if internal is not None and not internal.ip.is_loopback:
        return is_own_address(str(internal.ip))
    host = process_of(instance.name).rpartition(":")[0]
    return host in ("", socket.gethostname())


def _weights(usable: list[tuple[Address, Instance]], *, is_weighted: bool) -> dict[Address, int]:
    """Add up the weights of each machine's instances, and scale the sums to HAProxy's range."""
    unit = max(instance.weight for _, instance in usable)  # keeps a sum of huge weights finite
    sums: dict[Address, float] = {}
    for address, instance in usable:
        if instance.weight > 0:
            sums[address] = sums.get(address, 0) + instance.weight / unit
    weights = dict.fromkeys(sorted((address for address, _ in usable), key=str), 0)
    for address, total in sums.items():
        weights[address] = max(1, round(WEIGHT_MAX * total / max(sums.values()))) if is_weighted else WEIGHT_MAX
    return weights

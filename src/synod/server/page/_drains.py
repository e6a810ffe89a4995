"""Finds the registry entries of a service instance, and the operators' requests to drain instances.

`/drains/SERVICE/INSTANCE` exists while the instance should take no new requests. It records who requested the drain,
when and why. The instance watches that znode, and publishes a weight of 0 in response (`synod.framework.shards.Drain`).

The dashboard cannot set the weight itself, because the instance would overwrite it. If an instance does not respond, the
request is withdrawn and the operator is told.

Any client that may change a service's entries below `/services` or `/shards` may also change its drain requests. A
drained instance that is killed, and is back before its old session has expired, stays drained until it is resumed: it
looks like another worker at the same address.
"""

from collections.abc import Collection
from typing import Final

from synod.base import DRAINS_PATH, SERVICES_PATH, SHARDS_PATH, is_ip_address
from synod.formats.services import (
    DrainRequest,
    Instance,
    RegistryEntry,
    process_of,
)
lazy from synod.core.tree import Tree, Znode

from ._authorized_view import AuthorizedView, text

DRAINS: Final = DRAINS_PATH.encode()

DIRECTORIES: Final = (SERVICES_PATH.encode() + b"/%b", SHARDS_PATH.encode() + b"/%b/instances")
"""Where a service has the entries of its instances: those that callers balance over, and those that own keys."""


def entries_of(view: AuthorizedView, service: str, instance: str) -> dict[bytes, RegistryEntry | Instance]:
    """Return the entries of an instance, or of a machine's instances, by their paths in both directories.

    Args:
        view: of the caller.
        service: the name of the service.
        instance: the name of an entry, or the address in it. If no entry has that, one of the `_aliases` of a machine.
    """
    registry, owners = (directory % service.encode(errors="surrogatepass") for directory in DIRECTORIES)
    entries: list[tuple[bytes, str, RegistryEntry | Instance]] = [
        *((registry, name, entry) for name, entry in view.records(registry, RegistryEntry.decode)),
        *((owners, entry.name, entry) for entry in instances_in(view, owners)),
    ]
    exact: dict[bytes, RegistryEntry | Instance] = {}
    by_alias: dict[bytes, RegistryEntry | Instance] = {}
    for directory, name, entry in entries:
        path = directory + b"/" + name.encode()
        if instance in (name, address_of(entry.address or "")):
            exact[path] = entry
        elif instance.lower() in _aliases(entry):
            by_alias[path] = entry
    if exact:
        return exact
    return by_alias if _is_one_machine(by_alias.values()) else {}


def _aliases(entry: RegistryEntry | Instance) -> set[str]:
    """Return an instance's `HOST:PID`, and its machine's names and addresses with and without the public port."""
    address = address_of(entry.address or "")
    public = entry.public_address if isinstance(entry, Instance) else address
    host_name = _host(_process(entry))
    short_name = host_name if is_ip_address(host_name) else host_name.partition(".")[0]
    aliases = {_process(entry)}
    for host in filter(None, (host_name, short_name, _host(address), _host(public))):
        aliases |= {host, host.strip("[]")}
        if public:
            aliases.add(f"{host}:{public.rpartition(':')[2]}")
    return {alias.lower() for alias in aliases}


def _is_one_machine(entries: Collection[RegistryEntry | Instance]) -> bool:
    """Machines can share an alias: clones have one host name, and behind local proxies all have `127.0.0.1:8000`."""
    host_names = {_host(_process(entry)) for entry in entries} - {""}
    internal_hosts = {_host(entry.address) for entry in entries if isinstance(entry, Instance)} - {""}
    return len(host_names) <= 1 and len(internal_hosts) <= 1


def _process(entry: RegistryEntry | Instance) -> str:
    return process_of(entry.name) if isinstance(entry, Instance) else entry.process


def _host(place: str) -> str:
    """Return the host in `HOST:PORT` or `HOST:PID`."""
    return place.rpartition(":")[0]


def instances_in(view: AuthorizedView, directory: bytes) -> list[Instance]:
    """Return the instances that own keys. They contain secrets, so a response must name each field that it shows."""
    values = ((text(name), view.value(directory + b"/" + name)) for name in view.names(directory))
    return [instance for name, value in values if value and (instance := Instance.decode(name, value))]


def guard_of(tree: Tree, service: str, chroot: bytes = b"") -> Znode:
    """Return the znode whose access list counts for what the page stores about a service: that of its instances."""
    name = service.encode(errors="surrogatepass")
    paths = [*(chroot + directory % name for directory in DIRECTORIES), chroot, b"/"]
    return next(node for path in paths if (node := tree.nodes.get(path)) is not None)


def address_of(url: str) -> str:
    """Return the host and port of an instance."""
    return url.rpartition("//")[2]


def drain_requests(view: AuthorizedView, service: bytes) -> dict[str, DrainRequest]:
    """Return the wishes for the instances of a service, by the names of their entries."""
    return dict(view.records(DRAINS + b"/" + service, DrainRequest.decode))

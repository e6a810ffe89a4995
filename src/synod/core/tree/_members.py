"""The values of the reserved znodes that publish the cell's membership, starting at feature level 2.

`/zookeeper/config` uses ZooKeeper's format, from which Curator discovers the client addresses. `/zookeeper/synod` holds
the configuration as JSON, with the feature level and the addresses recorded in the log.
"""

import contextlib
import json

from synod.base import ConfigError, Configuration

from ._limits import ZOOKEEPER_LEVEL

type Addresses = dict[int, tuple[str, str]]
"""Where each replica serves clients and its HTTP, as `host:port`. The second is empty without HTTP."""

_ADDRESSES = "addresses"


def features_value(level: int, configuration: bytes, addresses: Addresses) -> bytes:
    """The value of `/zookeeper/synod`."""
    document: dict[str, object] = {"feature_level": level}
    if level >= ZOOKEEPER_LEVEL:
        with contextlib.suppress(ValueError):  # a tree without a cell, as in tests, has no configuration
            document |= json.loads(configuration)
            document[_ADDRESSES] = {str(id_): addresses[id_] for id_ in sorted(addresses)}
    return json.dumps(document, sort_keys=True).encode()


def addresses_in(features: bytes) -> Addresses:
    """The addresses in a value of `/zookeeper/synod`, which no client can write from feature level 2 on."""
    known = json.loads(features).get(_ADDRESSES, {})
    return {int(id_): (str(client), str(http)) for id_, (client, http) in known.items()}


def moved(before: bytes, after: bytes, addresses: Addresses) -> Addresses:
    """The addresses that stay valid after a change of the members: those of replicas that are the same as before."""
    old, new = Configuration.decode(before), Configuration.decode(after)
    kept: Addresses = {}
    for id_, known in addresses.items():
        was, is_ = old.member(id_), new.member(id_)
        if was is not None and is_ is not None and (was.address, was.incarnation) == (is_.address, is_.incarnation):
            kept[id_] = known
    return kept


def config_value(configuration: bytes, addresses: Addresses, version: int) -> bytes:
    """The value of `/zookeeper/config`: a line for each member, and the version in hexadecimal.

    Clients use only the addresses that they find here. So it has those of all voters, or none. Observers are listed
    without one: they may be far away.

    The second port of a line is the HTTP port, because a replica has no election port.
    """
    try:
        members = Configuration.decode(configuration).members
    except ConfigError:
        members = ()
    voters = [member.id for member in members if member.role == "voter"]
    is_complete = all(id_ in addresses for id_ in voters)
    lines: list[str] = []
    for member in members:
        client, http = addresses.get(member.id, ("", ""))
        host, _, port = member.address.rpartition(":")
        # ZooKeeper's second port is for elections. Its clients refuse a line whose two ports are equal.
        other = next((p for p in (_port(http), _port(client), "1", "2") if p not in ("", port)), "")
        line = f"server.{member.id}={host}:{port}:{other}"
        if member.role != "voter":
            lines.append(f"{line}:observer")
        else:
            lines.append(f"{line}:participant;{client}" if is_complete else f"{line}:participant")
    return "\n".join([*lines, f"version={version:x}"]).encode()


def _port(address: str) -> str:
    return address.rpartition(":")[2]

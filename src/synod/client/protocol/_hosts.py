"""Parses a cell's addresses, and chooses the order and the backoff of connection attempts.

This module does no I/O; the random generator is an argument.
"""

import re
from collections.abc import Sequence
from typing import Final

from synod.base import MILLISECOND, SECOND, Address, BadArguments, ConfigError, Micros, Rng
from synod.wire import validate_path

PORT_DEFAULT: Final = 2181

LOCAL: Final = "local"
"""In place of the addresses: the cell inside this process, for development."""

_BACK_OFF_MIN: Final = 50 * MILLISECOND
_BACK_OFF_MAX: Final = 2 * SECOND
"""Minimum and maximum backoff after a round of failed attempts. The maximum is about the time in which a replica
restarts, and a cell can bear one attempt a second from each client."""


def split_chroot(hosts: str) -> tuple[str, str]:
    """Split `a:2181,b:2181/team` into its addresses and its chroot.

    Returns:
        The addresses, and the path of the chroot znode; the path is empty if there is no chroot.

    Raises:
        ConfigError: the chroot is malformed.
    """
    if not isinstance(hosts, str):
        raise ConfigError(f"the addresses of a cell must be a single str, 'host:port,host:port', got {hosts!r}")
    if "://" in hosts:
        raise ConfigError(f"{hosts!r} is a URL. Write a cell's address as host:port, without a scheme.")
    addresses, slash, rest = _unquoted(hosts).partition("/")
    chroot = (slash + rest).removesuffix("/")
    if "," in chroot:
        raise ConfigError(f"{hosts!r}: write the chroot once, after the last address, as in a:2181,b:2181/team")
    if chroot:
        try:
            validate_path(chroot)
        except BadArguments as invalid:
            raise ConfigError(f"{hosts!r} has an invalid chroot: {invalid}") from None
        if chroot == "/" or chroot.split("/")[1] == "zookeeper" or any(map(str.isspace, chroot)):
            raise ConfigError(
                f"{hosts!r} has an invalid chroot: use a path such as /team/prod, without spaces and outside /zookeeper"
            )
    return addresses, chroot


def is_local(hosts: str | None) -> bool:
    """Whether these addresses are the word `local`, with or without a chroot."""
    return isinstance(hosts, str) and _unquoted(hosts).partition("/")[0].strip() == LOCAL


def parse_hosts(hosts: str) -> tuple[Address, ...]:
    """Parse `host:port,host:port`. The default port is 2181; an IPv6 address is written in brackets.

    A chroot after the last address is checked and left out: see `split_chroot`.

    Raises:
        ConfigError: it is empty or malformed.
    """
    listed, _ = split_chroot(hosts)
    addresses = tuple(_parse_host(_unquoted(part)) for part in listed.split(",") if part.strip())
    if not addresses:
        raise ConfigError(
            f"{hosts!r} contains no address. Expected host:port, or several addresses separated by commas."
        )
    return addresses


def parse_one_host(text: str, source: str) -> Address:
    """Parse the address of one replica. `source` names the setting in the message.

    Raises:
        ConfigError: it is malformed, or a list.
    """
    try:
        [address] = parse_hosts(text)
    except ConfigError, ValueError:
        raise ConfigError(f"{source} must be the address of one replica, got {text!r}") from None
    return address


def _unquoted(text: str) -> str:
    """Remove the quotes around a value, which `docker run --env-file` and some templates leave."""
    quoted = re.fullmatch(r"""\s*(["'])([^"']*)\1\s*""", text)
    return (quoted[2] if quoted else text).strip()


def _parse_host(text: str) -> Address:
    if re.search("[\"'\u2018\u2019\u201c\u201d]", text):
        raise ConfigError(f"{text!r} is not a valid address, because it has a quote. Write a list as host,host,host.")
    if any(character.isspace() or character == ";" for character in text):
        raise ConfigError(
            f"{text!r} is not a valid address. Separate addresses with commas, as in host:port,host:port."
        )
    if text.startswith("["):
        host, bracket, tail = text[1:].partition("]")
        if not bracket or (tail and not tail.startswith(":")):
            raise ConfigError(f"{text!r} is not a valid address. Write an IPv6 address as [::1]:2181.")
        port = tail[1:]
    else:
        host, _, port = text.partition(":")
        if ":" in port:
            raise ConfigError(
                f"{text!r} is not a valid address. Expected host:port, or several addresses separated by commas. "
                "Write an IPv6 address as [::1]:2181."
            )
    if not host:
        raise ConfigError(f"{text!r} has no host. Expected host:port.")
    if not port:
        return Address(host, PORT_DEFAULT)
    if not (port.isascii() and port.isdigit() and 0 < int(port) < 65_536):
        raise ConfigError(f"{text!r} has an invalid port. Expected host:port, with a port from 1 to 65535.")
    return Address(host, int(port))


class Hosts:
    """Returns the addresses in random order, each once per round, with a growing backoff between rounds.

    The order is random so that the clients of a failed replica spread over the others. A host name may resolve to
    several replicas: `resolved` adds each of their addresses to the round.

    A `preferred` address comes first in each round, unless its own connection has just ended. A client never gives up a
    working connection to return to it, because that would interrupt the session just as the loss of a replica does.
    """

    def __init__(self, addresses: Sequence[Address], rng: Rng, preferred: Address | None = None) -> None:
        if not addresses:
            raise ConfigError("a cell needs at least one address")
        self.addresses = tuple(dict.fromkeys(addresses))
        self._rng = rng
        self._preferred = preferred
        self._round: list[Address] = []
        self._rounds_failed = 0
        self._names: dict[Address, Address] = {}  # by the address that a name was resolved to
        self._served: Address | None = None

    @property
    def count(self) -> int:
        """The number of known addresses; a host name that is not resolved yet counts as one."""
        names = set(self._names.values())
        return len(self._names) + sum(address not in names for address in self.addresses)

    @property
    def round_is_over(self) -> bool:
        """Whether every address was tried since a replica last accepted a connection."""
        return not self._round

    def name_of(self, address: Address) -> Address:
        """Return the address as the user gave it."""
        return self._names.get(address, address)

    def next(self) -> tuple[Address, Micros]:
        """Return the address to try next, and how long to wait before."""
        pause = 0
        if not self._round:
            pause = self.pause(self._rounds_failed)
            self._rounds_failed += 1
            self._round = self._shuffled(self.addresses)
        return self._round.pop(), pause

    def replace(self, addresses: Sequence[Address]) -> None:
        """Use other addresses from the next round on."""
        self.addresses = tuple(dict.fromkeys(addresses))
        self._names = {address: name for address, name in self._names.items() if name in self.addresses}

    def resolved(self, name: Address, found: Sequence[Address]) -> Address:
        """Note the addresses of a host name. Returns the one to try now; the others come next in this round."""
        found = tuple(dict.fromkeys(found))
        self._names = {address: of for address, of in self._names.items() if of != name}
        if not found:
            return name
        self._names.update(dict.fromkeys(found, name))
        order = self._shuffled(found)
        if self._served in order:  # its connection has just ended: try the others first
            order.remove(self._served)
            order.insert(0, self._served)
        self._round += order
        return self._round.pop()

    def _shuffled(self, addresses: Sequence[Address]) -> list[Address]:
        order = list(addresses)
        for i in range(len(order) - 1, 0, -1):
            j = self._rng.randrange(0, i + 1)
            order[i], order[j] = order[j], order[i]
        return sorted(order, key=lambda address: address == self._preferred)  # a round is taken from its end

    def pause(self, failures: int) -> Micros:
        """Return the backoff after this number of failures in a row."""
        if not failures:
            return 0
        ceiling = min(_BACK_OFF_MIN << min(failures, 16), _BACK_OFF_MAX)
        return self._rng.randrange(ceiling // 2, ceiling + 1)

    def succeeded(self, address: Address) -> None:
        """Note that this replica has accepted the session: a later failure begins a new round, with this one last."""
        self._served = address
        name = self.name_of(address)
        self._round = [name, *self._shuffled([a for a in self.addresses if a != name])]
        self._rounds_failed = 1

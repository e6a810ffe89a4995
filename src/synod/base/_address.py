"""Network addresses: the `Address` type, the `host:port` syntax, and checks of hosts. Nothing here queries DNS."""

import ipaddress
import re
from typing import Final, NamedTuple

_NAME: Final = re.compile(r"(?=.{1,240}$)(\w([\w-]*\w)?\.)*[a-zA-Z_]([\w-]*\w)?\.?", re.ASCII)
"""A host name. Its last label must start with a letter, so that a mistyped IP address is not taken for a name.

The length is limited because a `Hello` message holds 240 characters."""


class Address(NamedTuple):
    """The host (a name, or an IP address without brackets) and the TCP port of a socket."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def split_address(text: str) -> tuple[str, str]:
    """Split `host:port` or `[host]:port` into the host, without brackets, and the port. Neither is validated."""
    host, _, port = text.rpartition(":")
    return host.strip("[]"), port


def host_of(text: str) -> str:
    """Return the host of `host:port`, without brackets."""
    return split_address(text)[0]


def parse_address(text: str) -> Address:
    """Parse and validate `host:port` or `[host]:port`.

    Raises:
        ValueError: the host is not an IP address or a host name, or the port is not from 1 to 65535.
    """
    host, port = split_address(text)
    if not port.isdecimal() or not 0 < int(port) < 65_536 or not is_host(host):
        raise ValueError(f"expected HOST:PORT, got {text!r}")
    return Address(host, int(port))


def is_ip_address(host: str) -> bool:
    """Whether `host` is an IP address without brackets."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_host(host: str) -> bool:
    """Whether `host` is an IP address without brackets, or a host name."""
    return is_ip_address(host) or _NAME.fullmatch(host) is not None


def is_loopback(host: str) -> bool:
    """Whether `host` is `localhost` or a loopback address."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False

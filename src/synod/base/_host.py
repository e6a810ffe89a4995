"""The rule for the host of an address, in configs and in changes of the members."""

from __future__ import annotations

import ipaddress
import re
from typing import Final

_NAME: Final = re.compile(r"(?=.{1,240}$)(\w([\w-]*\w)?\.)*[a-zA-Z_]([\w-]*\w)?\.?", re.ASCII)
"""A host name. Its last part must begin with a letter, so that a mistyped IP address is no name. A hello holds 240 characters."""


def is_host(host: str) -> bool:
    """Whether a text is an IP address, without brackets, or a host name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return _NAME.fullmatch(host) is not None
    return True

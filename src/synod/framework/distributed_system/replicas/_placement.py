"""Decides where the named nodes of a `DistributedSystem` run.

The first row that applies counts:

    join=True                               "machines"   they form a cell, and need the secret or `synod run --join`
    the `cell` argument, or a named cell    "cell"       the names are only labels
    a secret, unless join=False             "machines"
    otherwise                               "process"    replicas inside this process

So a secret never leads to a private cell by default, even if it was set for something else. The dangerous case is a
forgotten secret, which would give each machine its own data and locks. Without `join=False`, the last row is therefore an
error if anything suggests machines, and is logged unless the names are placeholders. Names are never looked up in DNS:
a program that runs in one process must not depend on the network.

Machines are suggested by an IP address, a domain name, `localhost`, this machine's host name, the value of `SYNOD_HOST`,
or a `SYNOD_SECRET` that is set but empty. Any other possible host name, such as `web1` or the name of a Compose service,
causes only a warning. A name with a port is accepted only for machines, where it means what it means in `--join`.
"""

import logging
import os
import re
import socket
from collections.abc import Sequence
from functools import cache
from typing import Final, Literal

from synod.base import UserError, is_ip_address
from synod.client._internal import find_credentials, secret_variable
lazy from synod.certs import SECRET, SECRET_FILE, require_keyring
lazy from synod.machine import ParentMachine

_log = logging.getLogger("synod.service")

type Placement = Literal["cell", "machines", "process"]

_ADDRESS: Final = re.compile(r"/|:\d+$")
_DOMAIN: Final = re.compile(r"[\w-]+(\.[\w-]+)*\.[a-z]{2,}\.?", re.IGNORECASE)
_PLACEHOLDER: Final = re.compile(r"\d+|(node|replica)[-_]?(\d+|[a-z])|.*[^a-z0-9_.-].*", re.IGNORECASE)
"""A number, a name such as `node1` or `Node-A`, or a name that no host can have."""


def place(names: Sequence[str], cell: object, *, join: bool | None, data_dir: str | None) -> Placement:
    """Return where these nodes run; "cell" for a system whose nodes are not names.

    Raises:
        UserError: the arguments contradict each other, the secret is missing or unusable, or the names seem to be machines.
    """
    if join and (not names or cell is not None):
        raise UserError("join=True needs the names of machines as `nodes`, and no `cell` argument")
    placement: Placement
    if not join and (not names or cell is not None or find_credentials(ignore_secret=True).named is not None):
        placement = "cell"
    elif join or (join is None and secret_variable() is not None):
        if parent_machine(names) is None:
            require_keyring("a DistributedSystem on machines")
        if any(name.isdecimal() for name in names):  # the resolver would take 1 for the address 0.0.0.1
            raise UserError(
                "with a secret, the nodes are machines, and a number names no machine. Pass host names, or pass "
                "join=False for nodes inside this process."
            )
        return "machines"
    else:
        placement = "process"
    _refuse_addresses(names)
    if placement == "process" and join is None:
        _refuse_machines(names)
    if placement == "cell" and data_dir is not None:
        raise UserError(
            "data_dir is only for named nodes that form their own cell. A cell from the `cell` argument, SYNOD_CELL or "
            "client.toml stores its own data. Remove data_dir, or pass names as `nodes` and configure no cell."
        )
    return placement


def parent_machine(names: Sequence[str]) -> ParentMachine | None:
    """Return the machine of the `synod run --join` that has started this process, if the names are those of its cell.

    The two lists may differ in part, as they do while machines are added or replaced.

    Raises:
        UserError: the names are those of another cell, and there is no secret for it.
    """
    parent = ParentMachine.find()
    if parent is None or parent.listed_among(names):
        return parent
    if secret_variable() is None:
        raise UserError(
            f"join=True names the machines {', '.join(names)}, but `synod run --join` has started this process for the "
            f"cell of {parent.hosts}, and does not pass on the secret. For that cell, spell the machines as in --join. "
            "For another cell, pass `cell` instead of join=True, with a login for that cell."
        )
    return None


@cache  # once for each process
def warn_of_private_nodes(names: tuple[str, ...]) -> None:
    """Log that these nodes run inside this process, unless their names are placeholders."""
    if not all(map(_PLACEHOLDER.fullmatch, names)):
        _log.warning(
            "the nodes %s run inside this process, so no other process shares their data and locks. If they are "
            "machines, set SYNOD_SECRET. Otherwise, pass join=False to silence this warning.",
            ", ".join(names),
        )


def _refuse_addresses(names: Sequence[str]) -> None:
    for name in names:
        if _ADDRESS.search(name) and not is_ip_address(name.strip("[]")):
            raise UserError(
                f"{name!r} is not a node: it looks like an address. For an HTTP server, write http://host:port. For "
                "machines that form a cell, pass join=True, which needs SYNOD_SECRET. For an existing cell, pass "
                "its addresses as `cell` or in SYNOD_CELL, and give the nodes plain names."
            )


def _refuse_machines(names: Sequence[str]) -> None:
    if (sign := _sign_of_machines(names)) is not None:
        raise UserError(
            f"{sign}, but without a secret or a cell all named nodes run inside this process, so each machine would "
            "have its own data and locks. To form a cell on the machines, set SYNOD_SECRET to the same output of "
            "`synod secret` on each. To use an existing cell, set SYNOD_CELL. For a system inside this process, pass "
            "join=False."
        )


def _sign_of_machines(names: Sequence[str]) -> str | None:
    """Return what suggests that the names are machines, if anything does."""
    host = socket.gethostname().casefold()
    own = ("localhost", host, host.partition(".")[0], os.environ.get("SYNOD_HOST", "").casefold())
    for name in names:
        if name.casefold() in own:
            return f"{name!r} names this machine"
        if is_ip_address(name.strip("[]")) or _DOMAIN.fullmatch(name):
            return f"{name!r} names a machine"
    return next((f"{name} is empty" for name in (SECRET, SECRET_FILE) if name in os.environ), None)

"""The commands `synod locks` and `synod services`, which show what the live page shows."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import click

from ._options import Command, argument, cell_options, flag, option

_watch = flag("--watch", about="look again each second; without a terminal, print only changes")


@click.command(cls=Command)
@argument("path", "PATH", "of one lock, to see its whole queue", required=False)
@option("--find", metavar="TEXT", default="", about="all locks with this text in their path or their clients")
@flag("--break", "breaks", about="take the lock at PATH from its holder")
@option("--why", metavar="TEXT", default="", about="with --break: the reason, for the log")
@_watch
@cell_options()
def locks(
    path: str | None, find: str, breaks: bool, why: str, watch: bool, cell: str, as_json: bool, timeout: float
) -> None:
    """Show locks, their holders and waiting clients.

    Deadlocks come first.

    Example: synod locks /locks/nightly
    """
    from synod.client import validate_path

    from ._look import locks_text, look_at_locks, show

    if path:
        validate_path(path)
    if breaks:
        _break(cell, path or "", why, timeout)
    show(
        partial(look_at_locks, cell, path=path or "", find=find, timeout=timeout),
        lambda found: locks_text(found, path or "", finds=bool(find)),
        as_json=as_json,
        watch=watch,
    )


def _break(cell: str, path: str, why: str, timeout: float) -> None:
    """Take a lock from its holder.

    Raises:
        RefusedByCell: no client holds it.
    """
    from ._look import in_cell, look_at_locks
    from ._operator import Deadline, RefusedByCell, find_member, operate

    found = look_at_locks(cell, path=path, find="", timeout=timeout)["locks"] if path else []
    if not found:
        raise RefusedByCell(f"no client holds a lock at {path or 'a path that you did not name'}; nothing was changed")
    replica = find_member(cell, Deadline(timeout))
    asked = {"path": in_cell(cell, path), "node": found[0]["queue"][0]["node"], "why": why}
    operate(replica.http, "break-lock", asked, timeout, replica.tls)


@click.command(cls=Command)
@argument("name", "NAME", "of one service", required=False)
@option("--drain", metavar="INSTANCE", default="", about="have an instance of NAME take no new requests")
@option("--resume", metavar="INSTANCE", default="", about="have a drained instance of NAME take requests again")
@option("--why", metavar="TEXT", default="", about="with --drain and --resume: the reason, for the log")
@_watch
@cell_options()
def services(
    name: str | None,
    drain: str,
    resume: str,
    why: str,
    watch: bool,
    cell: str,
    as_json: bool,
    timeout: float,
) -> None:
    """Show the instances of each service, and their shares.

    An instance's share is the part of the keys that it owns.

    Example: synod services inventory
    """
    from ._look import look, services_text, show

    if drain or resume:
        _drain(cell, name or "", drain, resume, why, timeout)

    def named() -> dict[str, Any]:
        found = look(cell, "services", timeout)
        return {**found, "services": [one for one in found["services"] if name in (None, one["name"])]}

    show(
        named,
        lambda found: services_text(found, name or ""),
        as_json=as_json,
        watch=watch,
    )


def _drain(cell: str, service: str, drain: str, resume: str, why: str, timeout: float) -> None:
    """Drain one instance, or let one take requests again.

    Raises:
        UserError: the options name no service, or both instances.
        RefusedByCell: there is no such instance, or it does not follow.
    """
    from synod.base import UserError
    from synod.client import split_chroot

    from ._look import look
    from ._operator import Deadline, find_member, operate

    if not service or (drain and resume):
        raise UserError("name the service, and one instance; nothing was changed")
    asked = {"service": service, "instance": drain or resume, "undo": bool(resume), "why": why}
    if chroot := split_chroot(cell)[1]:
        look(cell, "services", timeout)  # refuses a replica that would ignore the chroot
        asked["chroot"] = chroot
    replica = find_member(cell, Deadline(timeout))
    operate(replica.http, "drain", asked, timeout, replica.tls)


COMMANDS: Final = (locks, services)

"""`synod services`: show the dashboard's services and instances in a terminal, or drain an instance."""

from __future__ import annotations

from typing import Any

import click

from synod.base import UserError, counted
from synod.client import split_chroot

from ._dashboard import escaped_table, fetch_page, show
from ._operator import Deadline, find_member, operate
from ._options import Command, argument, cell_options, option, watch_option


@click.command(cls=Command)
@argument("name", "NAME", "show only this service", required=False)
@option("--drain", metavar="INSTANCE", default="", about="stop sending new requests to this instance of NAME")
@option("--resume", metavar="INSTANCE", default="", about="send requests to this drained instance of NAME again")
@option("--why", metavar="TEXT", default="", about="with --drain or --resume: the reason, which is logged")
@watch_option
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
    """Show service instances, or drain one.

    The shards column shows how much of the key space each instance owns.

    Example: synod services inventory
    """
    if drain or resume:
        _drain(cell, name or "", drain, resume, why, timeout)

    def named() -> dict[str, Any]:
        found = fetch_page(cell, "services", timeout)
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
    if not service or (drain and resume):
        raise UserError("specify the service's NAME, and either --drain or --resume. Nothing was changed.")
    asked = {"service": service, "instance": drain or resume, "undo": bool(resume), "why": why}
    if chroot := split_chroot(cell)[1]:
        fetch_page(cell, "services", timeout)  # refuses a replica that would ignore the chroot
        asked["chroot"] = chroot
    replica = find_member(cell, Deadline(timeout))
    operate(replica.http, "drain", asked, timeout, replica.tls)


def services_text(found: dict[str, Any], name: str) -> str:
    """Return a table of instances."""
    rows = [
        (
            service["name"],
            one["address"] or one["name"],
            one["name"] if one["address"] else "",
            one["zone"],
            f"{one['weight']:g}",
            "" if one["shards"] is None else str(one["shards"]),
            "" if one.get("in_flight") is None else str(one["in_flight"]),
            _state(one)
            + (
                f", avoided by {one['avoided_by']} of {counted(service['callers'], 'caller')}"
                if one.get("avoided_by")
                else ""
            ),
        )
        for service in found["services"]
        if name in ("", service["name"])
        for one in service["instances"]
    ]
    if not rows:
        return f"no instance of {name} is running" if name else "no service is running"
    lines = escaped_table([("service", "instance", "process", "zone", "weight", "shards", "in flight", "state"), *rows])
    if any(row[-1].startswith("unreachable") for row in rows):
        lines.append(
            "unreachable: if this lasts, open the instance's port in the firewall; `synod run --internal-ports` selects "
            "the ports"
        )
    return "\n".join(lines)


def _state(instance: dict[str, Any]) -> str:
    drained = instance.get("drained")
    if drained is None and instance.get("unreachable_from"):
        return f"unreachable from {counted(instance['unreachable_from'], 'instance')}"
    if drained is None:
        return "serving" if instance["weight"] else "draining"
    return f"drained by {drained['by'] or 'an operator'}" + (f": {drained['why']}" if drained["why"] else "")

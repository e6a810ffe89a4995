"""`synod services`: show the dashboard's services, instances and workers in a terminal, or drain an instance."""

import time
from typing import Any, Final

import click

from synod.admin import RefusedByCell
from synod.base import SynodError, UserError, counted, printable
from synod.client._internal import split_chroot
from synod.formats import readable_state_name
from synod.formats.services import Load

from ._dashboard import check_readable, escaped_table, fetch_page, show
from ._operator import Deadline, find_member, operate
from ._options import Command, argument, cell_options, option, watch_option
from ._output import print_error
lazy from ._system_keys import SYSTEM, stored_state_name

REPORTS_S: Final = 2.0
"""Maximum wait for the instances' reports, which they write only after someone has asked for the list."""

POLL_S: Final = 0.2

_CHOICES_MAX: Final = 10
"""Instances that an error names, so that it fits in a few lines."""

_TITLES: Final = (
    *("service", "instance", "process", "public address", "version", "synod", "age", "zone", "weight", "shards"),
    *("requests/s", "in flight", "state"),
)
"""A column that is empty in all rows is left out."""

_WORKER_TITLES: Final = (
    *("namespace", "worker", "address", "handler", "operations", "version", "synod", "age"),
    *("running", "handled", "failed", "state"),
)

_OPERATION_TITLES: Final = (
    *("namespace", "operation", "workers", "requests/s", "errors/s", "p50 ms", "p99 ms"),
    *("requests", "errors", "bad input"),
)

_OPERATIONS_MAX: Final = 5
"""Operations that the row of a worker names."""

_ROUTE_TITLES: Final = (
    *("service", "route", "requests/s", "errors/s", "restarts/s", "p50 ms", "p99 ms"),
    *("requests", "errors", "restarts"),
)


@click.command(cls=Command)
@argument("name", "NAME", "show only this service, or the workers of system:NAMESPACE", required=False)
@option(
    "--drain",
    metavar="INSTANCE",
    multiple=True,
    about="stop sending new requests to this instance of NAME, or to the machine with this host name or address; can be repeated",
)
@option(
    "--resume",
    metavar="INSTANCE",
    multiple=True,
    about="send requests to this drained instance or machine again; can be repeated",
)
@option("--why", metavar="TEXT", default="", about="with --drain or --resume: the reason, which is logged")
@watch_option
@cell_options()
def services(
    name: str | None,
    drain: tuple[str, ...],
    resume: tuple[str, ...],
    why: str,
    watch: bool,
    cell: str,
    as_json: bool,
    timeout: float,
) -> None:
    """Show service instances and workers, or drain an instance.

    Shows each instance's version and health, its share of the keys (shards) and of the requests, the rate, errors,
    latency and restarts of each route, the most contended keys, and the oldest requests in flight. For each worker of a
    DistributedSystem, shows its version and operations, its running handlers, and how many have ended and failed since
    its start. For each operation, shows the rate, errors and latency.

    Example: synod services inventory
    """
    if any(drain) and any(resume):
        raise UserError("specify the service's NAME, and either --drain or --resume. Nothing was changed.")
    instances = [*dict.fromkeys(filter(None, drain + resume))]
    for done, instance in enumerate(instances):
        try:
            _drain(cell, name or "", instance, why, timeout, undo=any(resume))
        except SynodError:
            if done:
                print_error(f"done for {', '.join(instances[:done])}. The command stopped at {instance}:")
            raise

    def named() -> dict[str, Any]:
        found = fetch_page(cell, "services", timeout)
        shown = [one for one in found["services"] if name in (None, one["name"])]
        namespaces = [one for one in found.get("namespaces", ()) if name is None or _is_named(one, name)]
        check_readable(found, "services", is_empty=not shown and not namespaces)
        return {**found, "services": shown, "namespaces": namespaces}

    until = time.monotonic() + REPORTS_S

    def with_reports() -> dict[str, Any]:
        while _lacks_reports(found := named()) and time.monotonic() < until:
            time.sleep(POLL_S)  # until the next poll
        return found

    show(
        with_reports,
        lambda found: services_text(found, name or ""),
        as_json=as_json,
        watch=watch,
    )


def _is_named(namespace: dict[str, Any], name: str) -> bool:
    """Whether a name is that of a namespace, with or without `system:`."""
    return namespace["name"] in (stored_state_name(name), stored_state_name(SYSTEM + name))


def _lacks_reports(found: dict[str, Any]) -> bool:
    instances = (one for service in found["services"] for one in service["instances"])
    return found["readable"] and any(one["can_report"] and one["rate"] is None for one in instances)


def _drain(cell: str, service: str, instance: str, why: str, timeout: float, *, undo: bool) -> None:
    """Drain one instance, or let one take requests again.

    Raises:
        UserError: the options name no service.
        RefusedByCell: there is no such instance, or it does not follow.
    """
    if not service:
        raise UserError("specify the service's NAME, and either --drain or --resume. Nothing was changed.")
    asked = {"service": service, "instance": instance, "undo": undo, "why": why}
    if chroot := split_chroot(cell)[1]:
        fetch_page(cell, "services", timeout)  # refuses a replica that would ignore the chroot
        asked["chroot"] = chroot
    replica = find_member(cell, Deadline(timeout))
    try:
        operate(replica.http, "drain", asked, timeout, replica.tls)
    except RefusedByCell as refusal:
        try:
            page = fetch_page(cell, "services", timeout)
        except SynodError:
            raise refusal from None
        raise RefusedByCell(f"{str(refusal).rstrip('.')}. {_choices(page, service, undo=undo)}") from refusal


def _choices(page: dict[str, Any], name: str, *, undo: bool) -> str:
    """Return a sentence with the instances that can be drained or resumed, by addresses that all versions accept."""
    instances = [
        instance for service in page["services"] if service["name"] == name for instance in service["instances"]
    ]
    if undo:
        instances = [instance for instance in instances if instance["drained"]]
    if not instances:
        return "Run `synod services` to see all instances."
    choices = []
    for instance in instances[:_CHOICES_MAX]:
        address, host = instance["address"] or instance["name"], instance["process"].rpartition(":")[0]
        choices.append(f"{address} on {host}" if host else address)
    if len(instances) > _CHOICES_MAX:
        choices.append(f"and {len(instances) - _CHOICES_MAX} more that `synod services` lists")
    return printable(f"{'Drained' if undo else 'Running'} instances: {', '.join(choices)}.")


def services_text(found: dict[str, Any], name: str) -> str:
    """Return the tables of the services, and then that of the workers."""
    if not found.get("namespaces"):
        return _instances_text(found, name)
    workers = _workers_text(found["namespaces"], found.get("now_ms", 0))
    return f"{_instances_text(found, name)}\n\n{workers}" if found["services"] else workers


def _workers_text(namespaces: list[dict[str, Any]], now_ms: int) -> str:
    """Return the table of workers, below it what their callers report, and then the table of operations."""
    rows, notes, unserved, operations = [], [], [], []
    for namespace in namespaces:
        title = readable_state_name(namespace["name"])
        for worker in namespace["workers"]:
            rows.append(_worker_row(title, worker, now_ms))
            notes += [
                printable(f"{report['caller']} reports that {worker['label']} {report['reason']}")
                for report in worker["reports"]
            ]
        if namespace["unserved_callers"]:
            unserved.append(_unserved_note(title, namespace))
        operations += [_operation_row(title, operation) for operation in namespace["operations"]]
        if not namespace["workers"]:
            state = "no worker is running" if namespace["is_down"] else "no worker is visible to you"
            rows.append({"namespace": title, "state": state})
    if notes:
        notes.append(
            "unreachable: open the worker's port in the firewall; SYNOD_INTERNAL_PORTS selects the ports, and SYNOD_HOST "
            "the address"
        )
    lines = [*_table(_WORKER_TITLES, rows), *notes, *unserved]
    if operations:
        lines += ["", *escaped_table([_OPERATION_TITLES, *operations])]
    return "\n".join(lines)


def _unserved_note(title: str, namespace: dict[str, Any]) -> str:
    missing = (
        "" if namespace["is_down"] else f" with the operation {', '.join(map(repr, namespace['missing_operations']))}"
    )
    return printable(f"these callers find no worker of {title}{missing}: {', '.join(namespace['unserved_callers'])}")


def _operation_row(namespace: str, operation: dict[str, Any]) -> tuple[str, ...]:
    return (
        namespace,
        operation["name"],
        *(f"{operation[name]:g}" for name in ("workers", "rate", "error_rate")),
        *("-" if operation[name] is None else f"{operation[name]:.0f}" for name in ("p50_ms", "p99_ms")),
        *(f"{operation[name]:.0f}" for name in ("requests", "errors", "client_errors")),
    )


def _worker_row(namespace: str, worker: dict[str, Any], now_ms: int) -> dict[str, str]:
    """Return the cells of a worker. Its load appears a moment after its entry."""
    load = {name: "-" if worker[name] is None else str(worker[name]) for name in ("running", "handled", "failed")}
    state = worker["health"]
    if state == "unreachable":
        state = f"unreachable from {counted(worker['unreachable_from'], 'caller')}"
    if failing := [failure["operation"] for failure in worker["failing"]]:
        state += f", failing in {_first_operations(failing)}"
    return {
        "namespace": namespace,
        "worker": worker["label"],
        "address": worker["address"],
        "handler": worker["handler"],
        "operations": _first_operations([operation["name"] for operation in worker["operations"]]),
        "version": worker["version"],
        "synod": worker["synod"],
        "age": _age(now_ms - worker["started_ms"]) if worker["started_ms"] else "",
        "running": f"{load['running']}/{worker['concurrency']}",
        "handled": load["handled"],
        "failed": load["failed"],
        "state": state,
    }


def _first_operations(names: list[str]) -> str:
    rest = f" and {len(names) - _OPERATIONS_MAX} more" if len(names) > _OPERATIONS_MAX else ""
    return ", ".join(names[:_OPERATIONS_MAX]) + rest


def _table(titles: tuple[str, ...], rows: list[dict[str, str]]) -> list[str]:
    """Return the lines of a table, without the columns that are empty in all rows."""
    titles = tuple(title for title in titles if any(row.get(title) for row in rows))
    return escaped_table([titles, *(tuple(row.get(title, "") for title in titles) for row in rows)])


def _instances_text(found: dict[str, Any], name: str) -> str:
    """Return the tables of instances, routes, contended keys, and the oldest requests in flight."""
    shown, now_ms = [one for one in found["services"] if name in ("", one["name"])], found.get("now_ms", 0)
    if not shown:
        return f"no instance of {name} is running" if name else "no service is running"
    rows: list[dict[str, str]] = []
    for service in shown:
        rows += _rows(service, now_ms)
        if not service["instances"] and not service["loading"]:
            state = "no instance is running" if service["is_down"] else "no instance is visible to you"
            rows.append({"service": service["name"], "state": state})
    lines = _table(_TITLES, rows)
    if any(row["state"].startswith("unreachable") for row in rows):
        lines.append(
            "unreachable: if this lasts, open the instance's port in the firewall; `synod run --internal-ports` selects "
            "the ports"
        )
    if routes := [_route_row(service, route) for service in shown for route in service.get("routes", ())]:
        lines += ["", *escaped_table([_ROUTE_TITLES, *routes])]
    contended = [
        (service["name"], one["key"], *(f"{one[count]:.0f}" for count in ("waits", "restarts", "refusals")))
        for service in shown
        for one in service.get("contended", ())
    ]
    if contended:
        lines += ["", *escaped_table([("service", "contended record", "waited", "restarted", "refused"), *contended])]
    requests = [
        (
            service["name"],
            one.get("path") or one["key"],
            one["method"],
            f"{one['age_ms'] / 1_000:.1f} s" if one["age_ms"] < 10_000 else _age(one["age_ms"]),
            str(one["waiting"]),
            one["process"],
        )
        for service in shown
        for one in service["requests"]
    ]
    if requests:
        lines += ["", *escaped_table([("service", "key in flight", "method", "age", "waiters", "process"), *requests])]
    return "\n".join(lines)


def _rows(service: dict[str, Any], now_ms: int) -> list[dict[str, str]]:
    """Return the rows of the instances, and of those that join once their tables are loaded."""
    loads = {load["name"]: str(Load.of(load)) for load in service["loading"]}
    rows = []
    for one in service["instances"]:
        rows.append(row := _row(service, one, now_ms))
        if load := loads.pop(one["name"], ""):
            row["state"] = load if row["state"] in ("serving", "draining") else f"{row['state']}, {load}"
    return rows + [{"service": service["name"], "process": name, "state": load} for name, load in loads.items()]


def _row(service: dict[str, Any], one: dict[str, Any], now_ms: int) -> dict[str, str]:
    """Return the cells of an instance."""
    share = "" if one["request_share"] is None else f" ({one['request_share']:.0%})"
    avoided = (
        f", avoided by {one['avoided_by']} of {counted(service['callers'], 'caller')}" if one["avoided_by"] else ""
    )
    public = one["public_address"]
    return {
        "service": service["name"],
        "instance": one["address"] or one["name"],
        "process": one["name"] if one["address"] else "",
        "public address": "" if public == one["address"] else public,
        "version": one["version"],
        "synod": one["synod"],
        "age": _age(now_ms - one["started_ms"]) if one["started_ms"] else "",
        "zone": one["zone"],
        "weight": f"{one['weight']:g}",
        "shards": "" if one["shards"] is None else str(one["shards"]),
        "requests/s": "" if one["rate"] is None else f"{one['rate']:g}{share}",
        "in flight": "" if one["in_flight"] is None else str(one["in_flight"]),
        "state": _state(one) + avoided,
    }


def _route_row(service: dict[str, Any], route: dict[str, Any]) -> tuple[str, ...]:
    return (
        service["name"],
        f"{route['method']} {route['route']}",
        *(f"{route[name]:g}" for name in ("rate", "error_rate", "restart_rate")),
        *("-" if route[name] is None else f"{route[name]:.0f}" for name in ("p50_ms", "p99_ms")),
        *(f"{route[name]:.0f}" for name in ("requests", "errors", "restarts")),
    )


def _age(milliseconds: float) -> str:
    seconds = max(0, int(milliseconds // 1_000))
    for size, unit in ((86_400, "d"), (3_600, "h"), (60, "min")):
        if seconds >= 2 * size:
            return f"{seconds // size} {unit}"
    return f"{seconds} s"


def _state(instance: dict[str, Any]) -> str:
    health, drained = (
        instance["health"],
        instance["drained"],
    )
    if health == "unreachable":
        return f"unreachable from {counted(instance['unreachable_from'], 'instance')}"
    if drained is None or health == "stalled":
        return str(health)
    return f"drained by {drained['by'] or 'an operator'}" + (f": {drained['why']}" if drained["why"] else "")

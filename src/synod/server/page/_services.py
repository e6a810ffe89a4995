"""Builds the list of services from the znodes of their instances, for the dashboard and for `synod services`.

An instance has one *health*, the first of these that applies:

    stalled       the cell misses its heartbeats, or it reports that its event loop has just stood still
    failing       it cannot use its database
    draining      it has weight 0, because it is shutting down or loading its tables, or an operator has drained it
    unreachable   other instances cannot connect to its internal port
    stuttering    its event loop pauses again and again
    serving

Its version is `version=` of `synod.Service`, or else `SYNOD_APP_VERSION`, or else the version of the FastAPI
application. Its share of the requests covers the last 20 to 30 s, and a forwarded write counts for the instance that
runs it. If the shares of the shards are even and those of the requests are not, one key is probably much busier than
the others.

A service whose instances have all stopped stays in the list until `synod rm -r /shards/NAME` removes it.
"""

from collections import Counter
from typing import Final

from synod.base import SERVICES_PATH, SHARDS_PATH
from synod.formats import TEXT_CHARS_MAX, number_of
from synod.formats.services import (
    LOAD_PREFIX,
    REQUESTS_MAX,
    SERVED_MARK,
    Instance,
    InstanceReport,
    Load,
    RegistryEntry,
    Table,
    decode_suspects,
    process_of,
)

from ._authorized_view import AuthorizedView, Document, text
from ._callers import Reported, instance_report, reported
from ._drains import address_of, drain_requests, instances_in
from ._time_slice import TimeSlice
from ._traffic import traffic_of

SERVICES: Final = SERVICES_PATH.encode()
SHARDS: Final = SHARDS_PATH.encode()


async def services(view: AuthorizedView, time_slice: TimeSlice) -> list[Document]:
    """Return each service with its instances, how the keys and requests are divided, and the oldest requests in flight."""
    found = []
    for name in sorted({*view.names(SERVICES), *view.names(SHARDS)}):
        found.append(_service(view, name))
        await time_slice.checkpoint()
    return found


def _service(view: AuthorizedView, name: bytes) -> Document:
    reports, registry = reported(view, name), SERVICES + b"/" + name
    drained = {instance: request._asdict() for instance, request in drain_requests(view, name).items()}
    service: Document = {
        "name": text(name),
        "instances": [],
        "shards": 0,
        "free": 0,
        "callers": reports.callers,
        "share": reports.share,
        "requests": [],
        "busy_keys": 0,
        "is_scraped": reports.is_scraped,
    }
    for entry_name, entry in view.records(registry, RegistryEntry.decode):
        instance = _instance(view, registry, entry_name, entry, number_of(entry.weight, 100))
        instance["drained"], instance["public_address"] = drained.get(entry_name), instance["address"]
        instance["zone"], instance["process"] = entry.zone[:TEXT_CHARS_MAX], instance["process"] or entry.process
        reports.add_to(instance, entry_name)
        service["instances"].append(instance)
    _add_shards(view, name, service, reports, drained)
    service["loading"] = _loads(view, name)
    service["requests"] = sorted(service["requests"], key=lambda request: request["since_ms"])[:REQUESTS_MAX]
    rate = sum(instance["rate"] or 0 for instance in service["instances"])
    for instance in service["instances"]:
        instance["health"] = instance["health"] or _health(instance)
        if rate and instance["rate"] is not None:
            instance["request_share"] = round(instance["rate"] / rate, 3)
    # An ACL may hide the instances. Only the numbers of children, which `exists` tells any client, show that none is up.
    directories = (view.tree.nodes.get(view.chroot + path) for path in (registry, SHARDS + b"/" + name + b"/instances"))
    service["is_down"] = not any(node is not None and node.children for node in directories)
    mark = view.chroot + b"/".join((SHARDS, name, SERVED_MARK.encode()))
    service["has_died"] = service["is_down"] and mark in view.tree.nodes
    service["path"] = text(
        (SHARDS if view.chroot + SHARDS + b"/" + name in view.tree.nodes else SERVICES) + b"/" + name
    )
    return service


def _loads(view: AuthorizedView, name_of_service: bytes) -> list[Document]:
    """Return the progress of the instances that load their copy of the tables, whether or not they have joined."""
    path, loads = SHARDS + b"/" + name_of_service, []
    for child in view.names(path):
        if child.startswith(LOAD_PREFIX.encode()) and (load := view.record(path + b"/" + child, Load.decode)):
            name = text(child).removeprefix(LOAD_PREFIX)
            loads.append({"name": name, "process": process_of(name), **load._asdict()})
    return loads


def _instance(
    view: AuthorizedView, directory: bytes, name: str, entry: RegistryEntry | Instance, weight: float
) -> Document:
    node = view.tree.nodes.get(view.chroot + directory + b"/" + name.encode())  # None if the name is not UTF-8
    return {
        "name": name,
        "address": (entry.address or "")[:TEXT_CHARS_MAX],
        "zone": "",
        "weight": weight,
        "shards": None,
        "drained": None,
        "in_flight": None,
        "avoided_by": 0,
        "unreachable_from": 0,
        "process": process_of(name),
        "public_address": "",
        "version": entry.version,
        "synod": entry.synod,
        "started_ms": 0 if node is None else node.ctime,
        "health": "stalled" if node is not None and view.silent_ms(node.owner) else "",
        "store_failure": "",
        "store_warning": "",
        "stutters": False,
        "is_low_on_memory": False,
        "route_overloads": [],
        "can_report": False,
        "rate": None,
        "request_share": None,
        "waiting": None,
    }


def _health(instance: Document) -> str:
    if instance["store_failure"]:
        return "failing"
    if not instance["weight"]:
        return "draining"
    if instance["unreachable_from"]:
        return "unreachable"
    return "stuttering" if instance["stutters"] else "serving"


def _add_shards(
    view: AuthorizedView, name_of_service: bytes, service: Document, reports: Reported, drained: dict[str, Document]
) -> None:
    path = SHARDS + b"/" + name_of_service
    table = view.record(path + b"/table", Table.decode)
    counted = Counter(map(table.owner_of, range(table.count)) if table else ())
    entries = instances_in(view, path + b"/instances")
    known = {address_of(instance["address"]): instance for instance in service["instances"]}
    suspected = Counter(name for _, names in view.records(path + b"/suspects", decode_suspects) for name in names)
    own_reports, overloads = [], dict[str, int]()
    for entry in entries:
        name, instance = entry.name, known.get(entry.address)
        if instance is None:
            instance = _instance(view, path + b"/instances", name, entry, 100 * number_of(entry.weight, 1))
            instance["public_address"] = entry.public_address
            instance["started_ms"] = entry.started_ms or instance["started_ms"]
            service["instances"].append(instance)
        instance["shards"] = counted.get(name, 0)
        instance["unreachable_from"] = suspected[name]
        instance["drained"] = instance["drained"] or drained.get(name)
        instance["store_failure"], instance["stutters"] = entry.store_failure, entry.stutters
        instance["store_warning"] = entry.store_warning
        instance["is_low_on_memory"] = entry.is_low_on_memory
        instance["route_overloads"] = [
            {"route": route, "bottleneck": bottleneck.value} for route, bottleneck in entry.route_overloads
        ]
        instance["can_report"] = bool(entry.synod)
        reports.add_to(instance, name)
        if (report := instance_report(view, name_of_service, name)) is not None:
            _add_report(service, instance, report)
            own_reports.append(report)
        for key, since_ms in entry.overloads:
            overloads[key] = min(since_ms, overloads.get(key, since_ms))
    service |= traffic_of(own_reports)
    service["overloads"] = [{"key": key, "since_ms": since_ms} for key, since_ms in overloads.items()]
    service["shards"] = counted.total()
    service["free"] = counted.total() - sum(counted[entry.name] for entry in entries)


def _add_report(service: Document, instance: Document, report: InstanceReport) -> None:
    """Add what an instance reports. It knows all of its requests, while its callers may be only a few of many."""
    instance["rate"], instance["waiting"] = report.rate, report.waiting
    instance["in_flight"] = report.running + report.waiting
    instance["public_address"] = instance["public_address"] or report.public_address
    if report.has_stalled:
        instance["health"] = "stalled"
    service["busy_keys"] += report.keys
    service["requests"] += [
        {
            "key": request.key,
            "method": request.method,
            **({"path": request.path} if request.path else {}),
            "since_ms": round(1_000 * request.since),
            "age_ms": round(1_000 * request.age),
            "running": request.running,
            "waiting": request.waiting,
            "process": instance["process"] or instance["name"],
        }
        for request in report.requests
    ]

"""Findings about services, from the dashboard's list of services, which has the health of each instance."""

import shlex
from collections.abc import Iterator, Sequence
from typing import Final

from synod.base import printable
from synod.base._internal import natural_order
from synod.formats.services import REMEDIES, SERVED_MARK, Bottleneck, limits_for

from ._coverage import located
from ._finding import Document, Finding, Sentence, quoted

NAMES_MAX: Final = 5
"""Number of instances or versions that a finding names."""

ROLLOUT_MS: Final = 3_600_000
"""Versions that stay mixed for this long after the last start of an instance are no rollout in progress."""

FAILING_SHARE: Final = 0.1
FAILING_REQUESTS: Final = 5
FAILING_WINDOW_S: Final = 30
"""A route is failing if this share of its recent requests, and about so many in the window of its rates, got a 5xx."""

OUTAGE_SHARE: Final = 0.9
"""The share of 5xx from which a service has an outage. The rest allows for static pages, and for unknown paths."""

_TAB: Final = {"tab": "services"}


def service_findings(services: Sequence[Document], now_ms: int) -> list[Finding]:
    """Return the services that are down, that have unhealthy instances or failing routes, or that run several versions."""
    return [located(finding, service) for service in services for finding in _of_service(service, now_ms)]


def refusal_findings(refusals: Sequence[Document], services: Sequence[Document], *, is_partial: bool) -> list[Finding]:
    """Return the machines on which `synod run` serves no requests.

    Such a report tells an outage from a service that was stopped on purpose, or is merely starting.

    Args:
        refusals: the reports of the supervisors.
        services: the list of services.
        is_partial: whether the observer's credentials may hide services.
    """
    return [
        located(_not_running(row, is_outage=_is_unserved(row, refusals, services, is_partial=is_partial)), row)
        for row in refusals
    ]


def _is_unserved(
    refusal: Document, refusals: Sequence[Document], services: Sequence[Document], *, is_partial: bool
) -> bool:
    """A supervisor that does not know the name of its service may belong to any service in its chroot."""
    candidates = [service for service in services if service.get("chroot", "") == refusal["chroot"]]
    if refusal["service"]:
        candidates = [service for service in candidates if service["name"] == refusal["service"]]
    if is_partial and not (refusal["service"] and candidates):
        return False
    return not any(_is_served(service, refusals) for service in candidates)


def _is_served(service: Document, refusals: Sequence[Document]) -> bool:
    """The instances of a failing machine do not count: in a crash loop, each is registered for a moment."""
    if not service["instances"]:
        return not service["is_down"]  # an ACL may hide them
    return any(
        instance["health"] != "stalled" and not any(_runs_under(instance, refusal) for refusal in refusals)
        for instance in service["instances"]
    )


def _runs_under(instance: Document, refusal: Document) -> bool:
    host, address = instance["process"].rpartition(":")[0], instance["public_address"]
    port = address.rpartition(":")[2]
    return bool(address) and host == refusal["host"] and refusal["address"] in (address, f":{port}")


def _not_running(refusal: Document, *, is_outage: bool) -> Finding:
    details = [quoted(refusal["reason"][:1].upper() + refusal["reason"][1:])]
    if is_outage:
        details.append(["No other machine serves the application."])
    advice: Sentence = ["Read the log of `synod run` on that machine. Fix the cause, or roll the release back."]
    if refusal.get("is_out_of_memory"):
        advice = ["Raise the memory limit of its container or systemd unit, or add memory to that machine."]
    return Finding(
        "critical" if is_outage else "warning",
        "service-not-running",
        f"{refusal['host']}:{refusal['pid']}",
        ["The application on {0} serves no requests", refusal["host"]],
        details,
        [advice],
    )


def _of_health(name: str, instances: Sequence[Document]) -> Iterator[Finding]:
    """Yield the problems that instances have published themselves."""
    if failing := [one for one in instances if one.get("store_failure")]:
        has_owner = any(one["weight"] and not one.get("store_failure") for one in instances)
        yield Finding(
            "warning" if has_owner else "critical",
            "service-store-failing",
            name,
            ["Instances of {0} cannot use their database", name],
            [
                ["Requests that change data fail in these processes: {0}.", _processes(failing)],
                quoted(failing[0]["store_failure"]),
            ],
            [["Check the database and its standbys, and the network and the credentials on those machines."]],
            _TAB,
        )
    if warnings := [one["store_warning"] for one in instances if one.get("store_warning")]:
        yield Finding(
            "warning",
            "service-store-unsafe",
            name,
            ["The database of {0} can lose acknowledged writes", name],
            [*map(quoted, sorted(set(warnings))[:NAMES_MAX])],
            [["Use synchronous replication, with `synchronous_commit=on`."]],
            _TAB,
        )
    if slow := [one for one in instances if one.get("stutters") and one["weight"]]:
        drain = shlex.join(("synod", "services", name, "--drain", slow[0]["name"]))
        yield Finding(
            "warning",
            "service-stuttering",
            name,
            ["An instance of {0} keeps pausing", name],
            [["These processes keep their keys, so requests for those keys are slow: {0}.", _processes(slow)]],
            [
                ["If only one machine is slow, drain each of its instances, as in `{0}`.", drain],
                ["Look for swapping, CPU limits, and blocking calls in async handlers."],
            ],
            _TAB,
        )
    if short := [one for one in instances if one.get("is_low_on_memory")]:
        yield Finding(
            "warning",
            "service-memory-low",
            name,
            ["An instance of {0} is low on memory", name],
            [
                [
                    "These processes are close to the memory limit of their container or systemd unit: {0}.",
                    _processes(short),
                ],
                ["At the limit, the kernel kills or stalls a process."],
            ],
            [["Raise the limit. During a reload, it must hold the old and the new instance."]],
            _TAB,
        )


def _overloaded(name: str, overloads: Sequence[Document]) -> Finding:
    """The subject is the service, because subjects become labels of a metric, and keys may be confidential."""
    keys = [printable(overload["key"]) for overload in overloads]
    return Finding(
        "warning",
        "service-key-overloaded",
        name,
        ["The record {0} of {1} is overloaded", keys[0], name]
        if len(keys) == 1
        else ["Records of {0} are overloaded", name],
        [["Writes kept being refused or restarted within the last 10 minutes, because of {0}.", listed(keys)]],
        [
            ["Move slow work out of the handlers that use such a record, or spread its data over several records."],
            ["`{0}` shows the counts.", shlex.join(("synod", "services", name))],
        ],
        {**_TAB, "at_ms": min(overload["since_ms"] for overload in overloads)},
    )


def _routes_overloaded(name: str, instances: Sequence[Document]) -> Finding:
    overloads = [overload for instance in instances for overload in instance["route_overloads"]]
    routes = sorted({printable(overload["route"]) for overload in overloads})
    bottlenecks = {overload["bottleneck"] for overload in overloads}
    limits = limits_for(printable(each["route"]) for each in overloads if each["bottleneck"] == Bottleneck.UNKNOWN)
    return Finding(
        "warning",
        "service-overloaded",
        name,
        ["The route {0} of {1} is overloaded", routes[0], name]
        if len(routes) == 1
        else ["Routes of {0} are overloaded", name],
        [
            [
                "In the last minute, {0} got more requests than these processes could serve: {1}.",
                listed(routes),
                _processes(instances),
            ]
        ],
        [
            [remedy, limits] if bottleneck is Bottleneck.UNKNOWN else [remedy]
            for bottleneck, remedy in REMEDIES.items()
            if bottleneck in bottlenecks
        ],
        _TAB,
    )


def _recent_failures(route: Document) -> float:
    """The window of an instance that has just started is shorter, so the total bounds the estimate."""
    return float(min(route.get("server_error_rate", 0) * FAILING_WINDOW_S, route["errors"] - route["busy"]))


def _is_failing(route: Document) -> bool:
    return _recent_failures(route) >= FAILING_REQUESTS and route["server_error_rate"] >= FAILING_SHARE * route["rate"]


def _fails_nearly_all(service: Document) -> bool:
    """Whether nearly all requests get a 5xx, over all routes and instances, for another reason than load shedding."""
    routes, instances = service.get("routes", ()), service["instances"]
    if sum(map(_recent_failures, routes)) < FAILING_REQUESTS:
        return False
    if any(one["can_report"] and one["rate"] is None and one["health"] == "serving" for one in instances):
        return False  # the failing instance may merely be the first to report
    is_overloaded = service.get("overloads") or any(one.get("route_overloads") for one in instances)
    if is_overloaded and any(route["rate"] > route["error_rate"] for route in routes):
        return False
    error_rate: float = sum(route["server_error_rate"] for route in routes)
    rate: float = sum(route["rate"] for route in routes)
    return error_rate >= OUTAGE_SHARE * rate


def _failing(name: str, routes: Sequence[Document], *, is_outage: bool) -> Finding:
    routes = sorted(routes, key=lambda route: -route["server_error_rate"])
    return Finding(
        "critical" if is_outage else "warning",
        "service-requests-failing",
        name,
        ["Nearly all requests of {0} are failing", name] if is_outage else ["Requests of {0} are failing", name],
        [*map(_failures_of, routes[:NAMES_MAX])],
        [
            ["Read the log of the service. If a release has caused this, roll it back."],
            ["`{0}` shows the counts.", shlex.join(("synod", "services", name))],
        ],
        _TAB,
    )


def _failures_of(route: Document) -> Sentence:
    title, percent = printable(f"{route['method']} {route['route']}"), 100
    if route["rate"] > route["server_error_rate"]:
        percent = round(100 * route["server_error_rate"] / route["rate"])
    if route["causes"]:
        causes = printable(listed(route["causes"]))
        return ["{0}: {1}% of the recent requests got 5xx, because of {2}.", title, percent, causes]
    return ["{0}: {1}% of the recent requests got 5xx.", title, percent]


def _died(name: str, path: str) -> Finding:
    return Finding(
        "critical",
        "service-down",
        name,
        ["Service {0} has no running instance", name],
        [["Its last instance has crashed, hung or lost the cell."]],
        [
            [
                "Start the service. If it should stay stopped, run `{0}`.",
                shlex.join(("synod", "rm", f"{path}/{SERVED_MARK}")),
            ],
            ["If the application is running, check its log for a revoked token."],
        ],
        _TAB,
    )


def _processes(instances: Sequence[Document]) -> str:
    return listed([one["process"] or one["name"] for one in instances])


def _of_service(service: Document, now_ms: int) -> Iterator[Finding]:
    name, instances = service["name"], service["instances"]
    yield from _of_health(name, instances)
    if _fails_nearly_all(service):
        yield _failing(name, [route for route in service["routes"] if route["server_error_rate"]], is_outage=True)
    elif failing := [route for route in service.get("routes", ()) if _is_failing(route)]:
        yield _failing(name, failing, is_outage=False)
    if overloaded := [instance for instance in instances if instance.get("route_overloads")]:
        yield _routes_overloaded(name, overloaded)
    if overloads := service.get("overloads"):
        yield _overloaded(name, overloads)
    if service.get("has_died"):
        yield _died(name, service["path"])
    elif service["is_down"]:
        remove = shlex.join(("synod", "rm", "-r", service["path"]))
        yield Finding(
            "warning",
            "service-down",
            name,
            ["Service {0} has no running instance", name],
            advice=[["Start the service. If you have retired it, remove it with `{0}`.", remove]],
            more=_TAB,
        )
    if instances and all(not one["weight"] for one in instances):
        yield Finding(
            "warning",
            "service-draining",
            name,
            ["All instances of {0} are draining", name],
            [["They keep receiving requests until another instance is available."]],
            [["Start another instance, or resume a drained instance."]],
            _TAB,
        )
    if stalled := [one["process"] or one["name"] for one in instances if one["health"] == "stalled"]:
        yield Finding(
            "warning",
            "service-stalled",
            name,
            ["An instance of {0} has stalled", name],
            [["These processes are blocked, paused, dead or cut off from the cell: {0}.", listed(stalled)]],
            [["Check the machine and the log. Move blocking calls out of async handlers."]],
            _TAB,
        )
    if blocked := [one["address"] for one in instances if one["health"] == "unreachable"]:
        yield Finding(
            "warning",
            "service-port-blocked",
            name,
            ["Instances of {0} cannot reach each other", name],
            [
                [
                    "Other instances get no response from {0}, so the writes that they forward there fail.",
                    listed(blocked),
                ]
            ],
            [
                [
                    "Open the port in the firewall. To choose the ports, use `{0}`.",
                    "synod run --internal-ports 7200-7210",
                ]
            ],
            _TAB,
        )
    versions = {
        f"{one['version'] or '?'} (synod {one['synod'] or '?'})"
        for one in instances
        if one["synod"] or one["shards"] is not None  # other programs can register instances too
    }
    if len(versions) > 1:
        started_ms = max(one["started_ms"] for one in instances)
        yield Finding(
            "warning" if now_ms - started_ms > ROLLOUT_MS else "note",
            "service-mixed-versions",
            name,
            ["Service {0} runs several versions", name],
            [["The versions are {0}.", listed(sorted(versions, key=natural_order))]],
            [["Finish the rollout, or roll it back."]],
            {**_TAB, "at_ms": started_ms},
        )


def listed(names: Sequence[str]) -> str:
    """Return the first names, with commas."""
    return ", ".join(names[:NAMES_MAX]) + (", …" if len(names) > NAMES_MAX else "")

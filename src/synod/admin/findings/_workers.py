"""Findings about the workers of a `DistributedSystem` that are missing, that fail, or that callers cannot reach.

Only a running caller's report tells missing workers from a batch that has finished.

The best evidence of an unreachable worker is also a caller's report, but that ends with the caller. Two more rules need
no caller: a loopback address in a cell of several machines, and a port to which `synod doctor` cannot connect.
"""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from synod.base import host_of, is_loopback, printable
from synod.formats import readable_state_name

from ._coverage import located
from ._finding import Document, Finding, Sentence
from ._members import CellView
from ._observations import Observations
from ._services import NAMES_MAX, listed

_TAB: Final = {"tab": "services"}

_CURE: Final[Sequence[Sentence]] = (
    [
        "Open the port in the firewall. To choose the ports, start the worker with `{0}`.",
        "SYNOD_INTERNAL_PORTS=7200-7299",
    ],
    ["If the address is wrong, set `SYNOD_HOST` to an address of the worker's machine that callers can reach."],
)


def worker_findings(cell: CellView, seen: Observations) -> Iterator[Finding]:
    """Yield at most one finding of each kind for each namespace."""
    has_several_machines = len({one.host for one in cell.members if one.host and not is_loopback(one.host)}) > 1
    for namespace in seen.namespaces:
        name, workers = namespace["name"], namespace["workers"]
        if namespace["unserved_callers"]:
            yield located(_missing(namespace), namespace)
        if failing := [worker for worker in workers if worker["failing"]]:
            yield located(_failing(name, failing, is_outage=_has_failed_operation(workers)), namespace)
        if reported := [worker for worker in workers if worker["health"] == "unreachable"]:
            yield located(_unreachable(name, reported), namespace)
        serving = [worker for worker in workers if worker["health"] == "serving"]
        if has_several_machines and (local := [one for one in serving if is_loopback(host_of(one["address"]))]):
            yield located(_on_loopback(name, local), namespace)
        if any(seen.worker_ports.get(worker["address"]) for worker in serving):
            yield located(_blocked(name, serving, seen.worker_ports), namespace)


def _title(worker: Document) -> str:
    return printable(f"{worker['label']} ({worker['address']})")


def _missing(namespace: Document) -> Finding:
    name, operations = namespace["name"], namespace["missing_operations"]
    callers = printable(listed(namespace["unserved_callers"]))
    title: Sentence
    advice: Sentence
    if namespace["is_down"]:
        title = ["No worker of {0} is running", readable_state_name(name)]
        advice = ["Start the workers, and read the logs of those that have ended. Check the callers' `namespace`."]
    else:
        names = printable(listed([repr(operation) for operation in operations]))
        title = ["No worker of {0} has the operation {1}", readable_state_name(name), names]
        advice = ["Start a worker that has the operation, or correct the `path` of the requests."]
    details: Sentence = ["These callers are running, but have sent no request for a minute: {0}.", callers]
    if operations:
        details = ["Requests of these callers wait or fail: {0}.", callers]
    return Finding(
        "critical" if operations else "warning", "service-worker-missing", name, title, [details], [advice], _TAB
    )


def _has_failed_operation(workers: Sequence[Document]) -> bool:
    """Whether all workers that have some operation are failing in it. A single function has every operation."""
    serving = [worker for worker in workers if worker["health"] == "serving"]
    return any(
        not any(_succeeds_in(other, failure["operation"] if worker["operations"] else None) for other in serving)
        for worker in serving
        for failure in worker["failing"]
    )


def _succeeds_in(worker: Document, operation: str | None) -> bool:
    if operation is None or not worker["operations"]:
        return not worker["failing"]
    has_operation = any(own["name"] == operation for own in worker["operations"])
    return has_operation and all(failure["operation"] != operation for failure in worker["failing"])


def _failing(name: str, workers: Sequence[Document], *, is_outage: bool) -> Finding:
    details: list[Sentence] = [
        [
            "{0}: the last {1} requests for {2} have failed, because of {3}.",
            _title(worker),
            failure["failures"],
            printable(failure["operation"]),
            printable(listed(failure["causes"])),
        ]
        for worker in workers
        for failure in worker["failing"]
    ]
    del details[NAMES_MAX:]
    if is_outage:
        details.append(["No other worker serves such requests."])
    return Finding(
        "critical" if is_outage else "warning",
        "service-worker-failing",
        name,
        ["Requests keep failing in a worker of {0}", readable_state_name(name)],
        details,
        [
            [
                "The callers' `HandlerFailed` has the traceback. Repair or stop the worker. If a release has caused this, roll it back."
            ],
            ["`{0}` shows the counts.", shlex.join(("synod", "services", readable_state_name(name)))],
        ],
        _TAB,
    )


def _unreachable(name: str, workers: Sequence[Document]) -> Finding:
    details: list[Sentence] = []
    for worker in workers[:NAMES_MAX]:
        report = worker["reports"][0]
        caller, reason = printable(report["caller"]), printable(report["reason"].rstrip("."))
        details.append(["{0} reports that {1} {2}.", caller, _title(worker), reason])
    return Finding(
        "warning",
        "service-worker-unreachable",
        name,
        ["Callers cannot reach a worker of {0}", readable_state_name(name)],
        details,
        _CURE,
        _TAB,
    )


def _on_loopback(name: str, workers: Sequence[Document]) -> Finding:
    return Finding(
        "warning",
        "service-worker-loopback",
        name,
        ["A worker of {0} has a loopback address", readable_state_name(name)],
        [["Callers on other machines cannot reach {0}.", _title(worker)] for worker in workers[:NAMES_MAX]],
        [["Set `SYNOD_HOST` to the IP address of the worker's machine, and restart the worker."]],
        _TAB,
    )


def _blocked(name: str, workers: Sequence[Document], ports: Mapping[str, str | None]) -> Finding:
    """Only a machine that reaches another worker of the namespace is known to be inside the firewall."""
    tried = [worker for worker in workers if worker["address"] in ports]
    closed = [worker for worker in tried if ports[worker["address"]]]
    is_inside = len(closed) < len(tried)
    details: list[Sentence] = [
        ["Connecting to {0} failed: {1}.", _title(worker), ports[worker["address"]]] for worker in closed[:NAMES_MAX]
    ]
    if not is_inside:
        details.append(["That is expected outside the firewall. To be sure, run this command on a caller's machine."])
    return Finding(
        "warning" if is_inside else "note",
        "service-worker-port-blocked",
        name,
        ["A worker of {0} cannot be reached from here", readable_state_name(name)],
        details,
        _CURE,
    )

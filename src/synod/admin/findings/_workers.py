"""Findings about the workers of a `DistributedSystem` that callers cannot reach.

The best evidence is a caller's own report, but that ends with the caller. Two more rules need no caller: a loopback
address in a cell of several machines, and a port to which `synod doctor` cannot connect.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from synod.base import host_of, is_loopback, printable
from synod.formats import readable_state_name

from ._coverage import located
from ._finding import Document, Finding, Sentence
from ._members import CellView
from ._observations import Observations
from ._services import NAMES_MAX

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
        if reported := [worker for worker in workers if worker["health"] == "unreachable"]:
            yield located(_unreachable(name, reported), namespace)
        serving = [worker for worker in workers if worker["health"] == "serving"]
        if has_several_machines and (local := [one for one in serving if is_loopback(host_of(one["address"]))]):
            yield located(_on_loopback(name, local), namespace)
        if any(seen.worker_ports.get(worker["address"]) for worker in serving):
            yield located(_blocked(name, serving, seen.worker_ports), namespace)


def _title(worker: Document) -> str:
    return printable(f"{worker['label']} ({worker['address']})")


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

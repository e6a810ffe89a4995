"""The doctor reports the workers that fail or that callers cannot reach, and raises no alarm outside the firewall."""

from typing import Any

import pytest

from admin.findings.findings_observed import Cell, advice, found
from synod.admin.findings import diagnose

A, B = "192.0.2.1:7200", "192.0.2.2:7200"


def namespaces_with(workers: list[dict[str, Any]], chroot: str = "") -> list[dict[str, Any]]:
    return [{"name": "system:pics", "chroot": chroot, "workers": workers, "unserved_callers": []}]


def pics(*addresses: str, health: str = "serving", chroot: str = "") -> list[dict[str, Any]]:
    fields = {"label": "a", "health": health, "reports": [{"caller": "web1/7", "reason": "is silent"}], "failing": []}
    return namespaces_with([fields | {"address": address} for address in addresses], chroot)


def test_a_report_of_a_caller_comes_with_its_cure() -> None:
    seen = Cell().observed(namespaces=pics(A, health="unreachable", chroot="/app"))
    assert found(seen) == ["warning service-worker-unreachable:/app/system:pics"]
    cure = advice(seen, "service-worker-unreachable")
    assert all(word in cure for word in ("firewall", "SYNOD_INTERNAL_PORTS", "SYNOD_HOST"))


def test_the_command_does_not_repeat_the_finding_of_a_replica() -> None:
    namespaces = pics(A, health="unreachable")
    reported = diagnose(Cell().observed(namespaces=namespaces)).findings
    assert len(found(Cell().observed(namespaces=namespaces, reported=reported))) == 1


@pytest.mark.parametrize(("machines", "expected"), [(1, []), (3, ["warning service-worker-loopback:system:pics"])])
def test_a_loopback_address_is_wrong_only_in_a_cell_of_several_machines(machines: int, expected: list[str]) -> None:
    assert found(Cell(machines).observed(namespaces=pics("127.0.0.1:7200", A))) == expected


@pytest.mark.parametrize(
    ("ports", "health", "expected"),
    [
        ({A: None, B: None}, "serving", []),
        ({A: None, B: "timeout"}, "serving", ["warning service-worker-port-blocked:system:pics"]),
        ({A: "timeout", B: "timeout"}, "serving", ["note service-worker-port-blocked:system:pics"]),
        ({A: None, B: "refused"}, "draining", []),
        ({A: None, B: "refused"}, "stalled", []),
    ],
    ids=["open", "inside the firewall", "outside the firewall", "stopping", "dead"],
)
def test_a_closed_port_is_a_warning_only_if_another_is_open(
    ports: dict[str, str | None], health: str, expected: list[str]
) -> None:
    assert found(Cell().observed(namespaces=pics(A, B, health=health), worker_ports=ports)) == expected


def worker(operations: str, failing: str = "", health: str = "serving") -> dict[str, Any]:
    return {
        "label": "a",
        "address": A,
        "health": health,
        "operations": [{"name": name} for name in operations.split()],
        "failing": [{"operation": name, "failures": 5, "causes": ["OSError"]} for name in failing.split()],
    }


@pytest.mark.parametrize(
    ("workers", "level"),
    [
        ([worker("", "handle"), worker("")], "warning"),
        ([worker("", "handle"), worker("", "renamed")], "critical"),
        ([worker("", "handle"), worker("", health="stalled")], "critical"),
        ([worker("", "handle"), worker("ingest")], "warning"),
        ([worker("ingest", "ingest"), worker("")], "warning"),
        ([worker("ingest search", "ingest"), worker("ingest search", "search")], "warning"),
        ([worker("ingest search", "ingest"), worker("search")], "critical"),
    ],
)
def test_a_failing_worker_is_critical_if_no_other_can_take_its_requests(workers: list[Any], level: str) -> None:
    seen = Cell().observed(namespaces=namespaces_with(workers))
    assert found(seen) == [f"{level} service-worker-failing:system:pics"]

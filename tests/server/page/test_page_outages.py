"""A total outage is critical. A partial failure, load shedding and a deliberate stop are not."""

import pytest

from synod.admin.findings._services import refusal_findings, service_findings
from synod.formats.services import BUCKETS, COUNTS, ERROR, OK, InstanceReport, Refusal, RouteCounts
from synod.server.page._summary import summarize
from synod.server.page._traffic import route_samples, traffic_of


def listed(name, *healths, chroot=""):
    instances = [{"health": each, "process": "web2:8", "public_address": "10.0.0.2:80"} for each in healths]
    return {"name": name, "chroot": chroot, "is_down": not healths, "instances": instances}


def refusal(service, refused=0):
    return Refusal("web1", 7, "it crashes", service, refused)._asdict() | {"chroot": ""}


@pytest.mark.parametrize(
    ("name", "services", "level"),
    [
        ("shop", [listed("shop"), listed("blog", "serving")], "critical"),
        ("shop", [listed("shop", "serving", chroot="/staging")], "critical"),
        ("shop", [listed("shop", "stalled")], "critical"),
        ("shop", [listed("shop", "serving", "stalled"), listed("retired")], "warning"),
        ("", [], "critical"),
        ("", [listed("shop")], "critical"),
        ("", [listed("shop", "serving"), listed("retired")], "warning"),
    ],
)
def test_a_failing_machine_is_critical_if_no_other_serves(name, services, level):
    [finding] = refusal_findings([refusal(name)], services, is_partial=False)
    assert finding.level == level


@pytest.mark.parametrize("services", [[], [listed("shop") | {"is_down": False}]])
def test_hidden_instances_are_no_outage(services):
    [finding] = refusal_findings([refusal("shop")], services, is_partial=True)
    assert finding.level == "warning"


@pytest.mark.parametrize(
    ("host", "address", "level"),
    [
        ("web2", ":80", "critical"),
        ("web2", "10.0.0.2:80", "critical"),
        ("web2", ":81", "warning"),
        ("web2", "", "warning"),
        ("web3", ":80", "warning"),
    ],
)
def test_an_instance_in_a_crash_loop_does_not_hide_an_outage(host, address, level):
    refusals = [refusal("shop"), refusal("shop") | {"host": host, "address": address}]
    findings = refusal_findings(refusals, [listed("shop", "serving")], is_partial=False)
    assert [finding.level for finding in findings] == [level, level]


def test_a_report_of_0_7_0_is_read():
    assert Refusal.decode(b'{"host":"web1","pid":7,"reason":"x"}') == Refusal("web1", 7, "x", "", 0)


async def test_two_reports_of_one_supervisor_give_one_sample():
    samples = await route_samples(None, [], [refusal("shop", 9), refusal("shop", 4)])
    [sample] = samples["synod_route_requests"]
    assert sample.endswith('process="web1-7",method="*",route="other",outcome="error"} 9\n')


OVERLOADED = {"route_overloads": [{"route": "GET /0", "bottleneck": "threads"}]}


@pytest.mark.parametrize(
    ("routes", "instance", "levels"),
    [
        ([(0, 40)], {}, ["critical"]),
        ([(0, 95), (5, 0)], {}, ["critical"]),
        ([(0, 2)] * 10, {}, ["critical"]),
        ([(0, 95)], OVERLOADED, ["critical"]),
        ([(5, 95)], OVERLOADED, ["warning"]),
        ([(200, 100)], {}, ["warning"]),
        ([(0, 40), (40, 0)], {}, ["warning"]),
        ([(0, 40)], {"rate": None}, ["warning"]),
        ([(0, 1)], {}, []),
    ],
)
def test_failing_requests_are_critical_if_nearly_all_fail(routes, instance, levels):
    counts = []
    for number, (succeeded, failed) in enumerate(routes):
        total = [0] * COUNTS
        total[OK], total[ERROR], total[BUCKETS] = succeeded, failed, succeeded + failed
        counts.append(RouteCounts(f"GET /{number}", total, [count / 25 for count in total]))
    healthy = {"health": "serving", "weight": 1, "can_report": True, "rate": 1}
    about = {"process": "web1:7", "version": "1", "synod": "0.8.0"}
    service = {"name": "shop", "is_down": False, "instances": [healthy | about | instance]}
    findings = service_findings([service | traffic_of([InstanceReport(0, 0, 0, 0, (), False, "", counts)])], 0)
    assert [finding.level for finding in findings if finding.id == "service-requests-failing"] == levels


def test_the_versions_of_a_rollout_are_listed_from_the_oldest_to_the_newest():
    healthy = {"process": "web1:7", "health": "serving", "weight": 1, "can_report": True, "rate": 1, "started_ms": 0}
    versions = [("1.10", "0.10.0"), ("1.9", "0.10.0"), ("1.9", "0.9.0")]
    instances = [healthy | {"version": own, "synod": of_synod} for own, of_synod in versions]
    service = {"name": "shop", "is_down": False, "free": 0, "instances": instances} | traffic_of([])
    [finding] = service_findings([service], 0)
    assert finding.details[0][1] == "1.9 (synod 0.9.0), 1.9 (synod 0.10.0), 1.10 (synod 0.10.0)"
    assert summarize(services=[service], jobs=[])["services"]["rows"][0]["versions"] == ["1.9", "1.10"]

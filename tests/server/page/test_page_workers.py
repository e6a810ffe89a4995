"""The dashboard, `synod services` and `synod doctor` show each worker, as far as the viewer may see it."""

import asyncio
import json
import socket
from types import SimpleNamespace

import pytest
from page_world import replica
from prometheus_client.parser import text_string_to_metric_families

import synod
from _cells import STEADY, RealCell, http, listening
from _cells import synod as typed
from _waiting import PATIENCE_S
from synod.admin.findings import diagnose
from synod.client import ACL, PERM_ALL
from synod.core.replica import Rights
from synod.formats.services import BUCKETS, CLIENT_ERROR, ERROR, OK, SECONDS
from synod.formats.state import (
    OPERATION_BOUNDS_S,
    OPERATION_COUNTS,
    OperationCounts,
    UnreachableWorkers,
    WorkerEntry,
    WorkerLoad,
)
from synod.server._status import host_status
from synod.server.page import AuthorizedView, DashboardState, LogEvents, _result_cache, _routes
from synod.service import AsyncDistributedSystem
from synod.tools.cli import _doctor

PICS = "/state/system:pics/workers"
ENTRY = WorkerEntry("127.0.0.1:7200", "confidential", "confidential", concurrency=8, handler="shrink")
REGISTRY = {
    "instances/a@1": ENTRY.encode(),
    "instances/b%2F7@2": ENTRY.encode(),
    "instances/c@3": ENTRY._replace(is_draining=True).encode(),
    "instances/damaged@4": b"not JSON",
    "loads/a@1": WorkerLoad(running=3, handled=120, failed=2).encode(),
    "loads/c@3": b"[]",
    "unreachable/1": UnreachableWorkers("web1/7", {"b%2F7@2": "is silent\x1b[2J", "a@0": "an earlier start"}).encode(),
    "unreachable/2": b"not JSON",
}


def counted(name, seconds, outcomes, **failures):
    """Return the counts of an operation whose requests all took this long, within the last 10 s."""
    total = [0] * OPERATION_COUNTS
    for outcome, requests in outcomes.items():
        total[outcome] = requests
        total[SECONDS] += requests * seconds
        total[BUCKETS + OPERATION_BOUNDS_S.index(seconds)] += requests
    return OperationCounts(name, total, [count / 10 for count in total], **failures)


DOCS = "/state/system:docs/workers"
DOCS_ENTRY = WorkerEntry("127.0.0.1:7201", concurrency=9, operations={"ingest": 1, "search": 8}, version="1.4.0")
SEARCH = counted("search", 0.025, {OK: 96, CLIENT_ERROR: 4})
BROKEN = counted("ingest", 60, {ERROR: 10}, failures_in_a_row=10, causes=["OSError"])
OPERATIONS = {
    "instances/a@1": DOCS_ENTRY.encode(),
    "instances/b@2": DOCS_ENTRY.encode(),
    "instances/old@3": b'{"address":"127.0.0.1:7202","concurrency":8,"handler":"dispatch","synod":"0.12.0","weight":8}',
    "loads/a@1": WorkerLoad(1, 126, 0, [counted("ingest", 60, {OK: 30}), SEARCH]).encode(),
    "loads/b@2": WorkerLoad(0, 106, 10, [BROKEN, SEARCH]).encode(),
    "loads/old@3": b'{"running":2,"handled":7,"failed":7}',
}


@pytest.fixture(autouse=True)
def _without_delays(monkeypatch):
    for module, name in ((_result_cache, "REST"), (_routes, "KEPT_S"), (_doctor, "SETTLE_S")):
        monkeypatch.setattr(module, name, 0)


async def register(cell, znodes=REGISTRY, path=PICS):
    for name, value in znodes.items():
        await cell.create(f"{path}/{name}", value, makepath=True)


async def services(hosts, *words):
    done = await asyncio.to_thread(typed, "services", *words, cell=hosts)
    assert done.returncode == 0, done.stderr
    return done.stdout


async def doctor(hosts):
    found = diagnose(await asyncio.to_thread(_doctor.observe, hosts, PATIENCE_S))
    return [f"{one.level} {one.key}" for one in found.by_check["services"]]


async def scraped(running):
    """Return a function that adds up the samples with a name and some labels."""
    _, text = await asyncio.to_thread(http, running.server.config.http.port, "/metrics")
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    return lambda name, **labels: sum(
        one.value for one in samples if one.name == name and labels.items() <= one.labels.items()
    )


async def test_the_operations_of_all_workers_are_added_up(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await register(cell, OPERATIONS, DOCS)
        _, a, b, old, _, _, search, ingest = (
            " ".join(line.split()) for line in (await services(running.hosts)).splitlines()
        )
        assert a == "system:docs a 127.0.0.1:7201 ingest, search 1.4.0 1/9 126 0 serving"
        assert b.endswith("serving, failing in ingest")
        assert old == "system:docs old 127.0.0.1:7202 dispatch 0.12.0 2/8 7 7 serving"
        assert search == "system:docs search 2 20 0 18 25 200 0 8"
        assert ingest == "system:docs ingest 2 4 1 42500 59650 40 10 0"
        [namespace] = json.loads(await services(running.hosts, "--json"))["namespaces"]
        assert (namespace["traffic"]["rate"], namespace["operations"][1]["p50_ms"]) == (24, 42_500)
        assert await doctor(running.hosts) == ["warning service-worker-failing:system:docs"]


async def test_a_replica_exports_the_counts_of_each_worker(tmp_path):
    """A sum would fall when a worker exits. The second namespace has a chroot, and a name that needs escaping."""
    load = WorkerLoad(operations=[SEARCH._replace(name='"\n')])
    odd = {"instances/a%2F7@1": ENTRY.encode(), "loads/a%2F7@1": load.encode()}
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await register(cell, OPERATIONS, DOCS)
        await register(cell, odd, "/app" + PICS)
        await cell.create("/state/system:retired/workers/instances", makepath=True)
        total = await scraped(running)
        assert total("synod_operation_requests_total", process="b@2", operation="ingest", outcome="error") == 10
        assert total("synod_operation_requests_total", service="system:docs", outcome="client_error") == 8
        assert total("synod_operation_requests_total", chroot="/app", process="a/7@1", operation='"\n') == 100
        assert [total("synod_operation_seconds_bucket", operation="ingest", le=le) for le in ("25.0", "60.0")] == [
            0,
            40,
        ]
        assert total("synod_operation_seconds_sum", operation="ingest") == 2_400
        assert total("synod_workers", service="system:docs", health="serving") == 3
        assert total("synod_findings", id="service-worker-failing", subject="system:docs") == 1


@pytest.mark.parametrize("name", ["system:docs", "system:default"])
async def test_a_report_of_missing_workers_counts_until_such_a_worker_starts(tmp_path, name):
    async def report(*missing):
        await cell.set(f"{path}/unreachable/1", UnreachableWorkers("web1/7", {}, True, missing).encode())

    path = f"/state/{name}/workers"
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await register(cell, {"unreachable/1": b""}, path)
        await report()
        assert await doctor(running.hosts) == [f"warning service-worker-missing:{name}"]
        await report("search", "delete")
        assert await doctor(running.hosts) == [f"critical service-worker-missing:{name}"]
        await register(cell, {"instances/a@1": DOCS_ENTRY.encode()}, path)
        assert await doctor(running.hosts) == [f"critical service-worker-missing:{name}"]
        assert f"find no worker of {name} with the operation 'delete': web1/7" in await services(running.hosts)
        await register(cell, {"instances/single@2": ENTRY.encode()}, path)
        assert await doctor(running.hosts) == []


async def test_a_misspelled_namespace_is_listed_only_while_its_caller_reports(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await cell.create("/state/system:dcos/workers/unreachable", makepath=True)
        assert (await running.page("services"))["namespaces"] == []


async def test_each_worker_is_listed_with_its_load_and_without_its_secrets(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await register(cell)
        assert "confidential" not in str([await running.page("services"), await running.page("now")])
        _, a, b, c, report, cure = (await services(running.hosts)).splitlines()
        assert a.split() == ["system:pics", "a", "127.0.0.1:7200", "shrink", "3/8", "120", "2", "serving"]
        assert (b.split()[1], b.endswith("unreachable from 1 caller")) == ("b/7", True)
        assert c.split()[-4:] == ["-/8", "-", "-", "draining"]
        assert (report.startswith("web1/7 reports that b/7 is silent"), "\x1b" in report) == (True, False)
        assert "firewall" in cure
        assert await doctor(running.hosts) == ["warning service-worker-unreachable:system:pics"]


async def test_a_named_namespace_stays_listed_without_workers_and_is_no_problem(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        for name in ("system:default", "system:%E5%9B%BE", "system:pics", "shop"):
            await cell.create(f"/state/{name}/workers/instances", makepath=True)
        assert [line.split()[0] for line in (await services(running.hosts)).splitlines()[1:]] == [
            "system:图",
            "system:pics",
        ]
        for name in ("图", "system:图"):
            assert (await services(running.hosts, name)).splitlines()[1:] == ["system:图  no worker is running"]
        assert await doctor(running.hosts) == []


async def test_workers_in_a_chroot_are_shown_only_to_those_who_may_read_them(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        for chroot in ("/app", "/app/hidden/inner", "/other"):
            await register(cell, path=chroot + PICS)
        found = json.loads(await services(running.hosts, "--json"))
        assert (found["namespaces"], found["chroots"]) == ([], ["/app", "/app/hidden/inner", "/other"])
        assert "3/8" in await services(f"{running.hosts}/other")
        assert "warning service-worker-unreachable:/other/system:pics" in await doctor(running.hosts)

        await cell.set_acl("/app/hidden", [ACL(PERM_ALL, "ip", "127.0.0.1")])  # grants nothing on the dashboard
        host = running.server.host
        view = AuthorizedView(host.replica.tree, [], host_status(host), 0, rights=Rights("read", ("/app",)))
        shared = DashboardState(LogEvents(), lambda _: asyncio.sleep(0), None)
        found = (await _routes._answer("services", SimpleNamespace(query_params={}), view, shared)).document
        assert ([one["chroot"] for one in found["namespaces"]], found["is_partial"]) == (["/app"], True)


async def test_the_doctor_tries_the_ports_itself_when_no_caller_reports(tmp_path, monkeypatch):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        with listening() as open_port, socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            ports = {"a": open_port, "b": closed.getsockname()[1], "invalid": 0}
            entries = {f"instances/{name}@1": WorkerEntry(f"127.0.0.1:{port}").encode() for name, port in ports.items()}
            await register(cell, entries)
            assert await doctor(running.hosts) == [], "a loopback address may belong to another machine"
            monkeypatch.setattr(_doctor, "is_loopback", lambda _: False)
            assert await doctor(running.hosts) == ["warning service-worker-port-blocked:system:pics"]


@pytest.mark.slow
async def test_a_real_worker_shows_its_load_and_adds_no_record(tmp_path):
    finish = asyncio.Event()

    async def shrink(request, system):
        if request.key == "bad":
            raise ValueError
        await system.write(request.key, 1)
        await finish.wait()

    def loads(found):
        workers = (worker for namespace in found["namespaces"] for worker in namespace["workers"])
        return [(one["running"], one["concurrency"], one["handled"], one["failed"]) for one in workers]

    options = {"namespace": "pics", "handler": shrink, "concurrency": 3, "session_timeout_ms": 60_000}
    async with replica(tmp_path) as running, AsyncDistributedSystem(["a"], running.hosts, **options) as system:
        with pytest.raises(synod.HandlerFailed):
            await system.process_request(synod.Request("read", "bad"))
        call = asyncio.create_task(system.process_request(synod.Request("write", "cat")))
        try:
            await running.until("services", lambda found: loads(found) == [(1, 3, 1, 1)])
        finally:
            finish.set()
            await call
        assert "shrink" in await services(running.hosts)
        state = await running.page("state?path=/state/system:pics&prefix=")
        assert [one["keys"]["count"] for one in state["state"]] == [1]
        assert [row["key"] for row in state["page"]["keys"]] == ["cat"]


@pytest.mark.slow
@pytest.mark.requires("chromium")
def test_a_browser_follows_the_load(browser, tmp_path):
    with RealCell(tmp_path, settings=STEADY) as cell, synod.BlockingCell(cell.hosts) as client:
        for name, value in REGISTRY.items():
            client.create(f"{PICS}/{name}", value, makepath=True)
        page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/")
        page.get_by_text("Callers cannot reach a worker of").wait_for()
        page.get_by_text("1 of 3 serving").wait_for()
        page.get_by_role("link", name="Services").first.click()
        page.locator(".row.worker", has_text="b/7").get_by_text("no response to web1/7").wait_for()
        page.get_by_text("3 / 8").wait_for()
        client.set(f"{PICS}/loads/a@1", WorkerLoad(running=8).encode())
        page.get_by_text("8 / 8").wait_for()
        page.get_by_role("searchbox").fill("nothing like this")
        page.get_by_text("No service matches.").wait_for()
        page.close()


@pytest.mark.slow
@pytest.mark.requires("chromium")
def test_a_browser_shows_the_operations_and_their_findings(browser, tmp_path):
    with RealCell(tmp_path, settings=STEADY) as cell, synod.BlockingCell(cell.hosts) as client:
        for name, value in OPERATIONS.items():
            client.create(f"{DOCS}/{name}", value, makepath=True)
        report = UnreachableWorkers("web1/7", {}, finds_no_worker=True, missing=[""])
        client.create(f"{PICS}/unreachable/1", report.encode(), makepath=True)
        page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/")
        page.get_by_text("No worker of system:pics is running").wait_for()
        page.get_by_text("the last 10 requests for ingest have failed, because of OSError").wait_for()
        page.locator(".row.brief", has_text="1.4.0").get_by_text("2 of 3 serving").wait_for()
        page.locator(".row.brief", has_text="system:pics").get_by_text("no workers").wait_for()
        page.locator(".service-graphs").get_by_text("24 per second").wait_for()
        page.get_by_role("link", name="Services").first.click()
        search = page.locator(".row.route", has_text="search")
        assert search.inner_text().split() == ["search", "20", "(200)", "0", "(0)", "(8)", "17.5", "ms", "24.9", "ms"]
        page.locator(".row.worker", has_text="failing in ingest").get_by_text("1.4.0").wait_for()
        page.locator(".row.worker", has_text="dispatch").get_by_text("2 / 8").wait_for()
        page.get_by_text("These callers find no worker: web1/7").wait_for()
        client.delete(f"{DOCS}/instances/b@2")
        search.get_by_text("(100)").wait_for()
        page.get_by_text("failing in ingest").wait_for(state="detached")
        page.close()

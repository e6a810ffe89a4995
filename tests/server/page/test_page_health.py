"""What processes publish about their problems becomes a finding, and every finding is a metric."""

import asyncio
import contextlib

import httpx
import pytest
from fastapi import FastAPI
from page_world import replica
from prometheus_client.parser import text_string_to_metric_families

import synod
from _waiting import wait_until
from synod.admin.findings import Finding, english
from synod.client.znodes import _background
from synod.formats.services import Instance
from synod.framework.state.cell import CellStore, Quotas
from synod.server.http import _admin
from synod.server.page import _routes
from synod.tools.runner import _refusal_report


async def scraped(running, name, *labels):
    async with httpx.AsyncClient(trust_env=False, timeout=30) as http:
        text = (await http.get(f"http://{running.server.config.http}/metrics")).text
    [family] = (family for family in text_string_to_metric_families(text) if family.name == name)
    return {tuple(sample.labels[label] for label in labels): sample.value for sample in family.samples}


async def until_findings(running, *expected):
    async def are_exported():
        found = await scraped(running, "synod_findings", "level", "id", "subject")
        return {" ".join(labels) for labels in found if labels[1].startswith(("service", "state"))} == {*expected}

    await wait_until(are_exported, f"the findings {expected}")


async def register(cell, name, chroot="", **fields):
    path = f"{chroot}/shards/shop/instances/{name}"
    await cell.create(path, Instance(name, f"{name}:1", **fields).encode(), ephemeral=True, makepath=True)
    return path


async def test_a_failing_store_is_critical_once_no_instance_is_left(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await register(cell, "a", store_failure="no route")
        healthy = await register(cell, "b")
        await until_findings(running, "warning service-store-failing shop")
        await cell.delete(healthy)
        await until_findings(running, "critical service-store-failing shop")
        assert not (await running.page("now"))["summary"]["services"]["rows"][0]["is_healthy"]


async def test_a_database_that_can_lose_writes_is_a_finding(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await register(cell, "a", store_warning="it has only asynchronous standbys")
        await until_findings(running, "warning service-store-unsafe shop")


async def test_the_finding_for_a_stuttering_instance_names_drain(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await register(cell, "a", stutters=True)
        await until_findings(running, "warning service-stuttering shop")
        [finding] = (one for one in (await running.page("now"))["troubles"] if one["id"].startswith("service"))
        assert "`synod services shop --drain a`" in english(finding["advice"][0])


@pytest.mark.parametrize("chroot", ["", "/team"])
async def test_a_supervisor_reports_its_failure_until_it_ends(tmp_path, monkeypatch, chroot):
    monkeypatch.setattr(_refusal_report, "CHECK_S", 0.01)
    monkeypatch.setattr(_refusal_report.socket, "gethostname", lambda: "web2")
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await cell.create(f"{chroot}/refusals/foreign", b'{"reason": "another program"}', makepath=True)
        serving = await register(cell, "a", chroot)
        report = _refusal_report.RefusalReport(running.hosts + chroot)
        report.publish("it cannot be imported")
        subject = f"{chroot}/" * bool(chroot) + f"web2:{_refusal_report.os.getpid()}"
        await until_findings(running, f"warning service-not-running {subject}")
        await cell.delete(serving)
        down = "warning service-down " + f"{chroot}/" * bool(chroot) + "shop"
        await until_findings(running, f"critical service-not-running {subject}", down)
        report.update(service="shop", refused=3)

        async def are_counted():
            found = await scraped(running, "synod_route_requests", "service", "chroot", "outcome")
            return found == {("shop", chroot, "error"): 3}

        await wait_until(are_counted, "the supervisor's 503s")
        report.withdraw()
        await until_findings(running, down)


async def test_stored_responses_warn_at_half_of_their_limit(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        store = CellStore(cell, "shop")
        await store.open()
        await store.close()
        for directory in (store.layout.keys, store.layout.answers):
            await Quotas(cell).change(directory, entries_max=2, size_max=1 << 20)
            await cell.create(f"{directory}/00/entry")
        await until_findings(running, "warning state-limit /state/shop:responses:count")
        ratios = await scraped(running, "synod_state_usage_ratio", "service", "of", "unit")
        assert ratios["shop", "responses", "count"] == ratios["shop", "keys", "count"] == 0.5
        assert ratios["shop", "keys", "bytes"] < 0.01


async def test_slow_checks_do_not_fail_a_scrape(tmp_path, monkeypatch):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await register(cell, "a", stutters=True)
        await until_findings(running, "warning service-stuttering shop")
        monkeypatch.setattr(_routes, "FINDINGS_S", 0.01)
        monkeypatch.setattr(_routes, "_now", lambda *_: asyncio.Event().wait())
        assert ("service-stuttering",) in await scraped(running, "synod_findings", "id")


def test_the_metrics_do_not_reveal_the_paths_of_locks():
    findings = [Finding("warning", "lock-wait", f"/locks/{user}", [""]) for user in ("anna", "bert")]
    assert _admin._finding_counts(findings) == {("lock-wait", "warning", ""): 2}


@pytest.mark.fails_in_background
@pytest.mark.parametrize("chroot", ["", "/team"])
async def test_a_loop_that_keeps_failing_is_a_finding_without_the_text_of_its_error(tmp_path, monkeypatch, chroot):
    monkeypatch.setattr(_background, "PAUSE_S_MIN", 0.01)

    async def scan():
        raise KeyError("a private value")

    async def findings():
        return [one for one in (await running.page("now"))["troubles"] if one["id"].startswith("service")]

    async with replica(tmp_path) as running, synod.connect(running.hosts + chroot) as cell:
        _background.start_loop(cell, "the scan", scan)
        [finding] = await wait_until(findings)
        assert english(finding["why"][-1]) == "KeyError keeps interrupting the scan."
        assert "private" not in str(finding)
        await until_findings(running, f"warning service-background-failing {Finding.of(finding).subject}")


@contextlib.asynccontextmanager
async def under_a_server(hosts):
    app = synod.Service("shop", FastAPI(), cell=hosts, key="/items/{id}")
    received, sent = asyncio.Queue(), asyncio.Queue()
    received.put_nowait({"type": "lifespan.startup"})
    lifespan = asyncio.create_task(app({"type": "lifespan"}, received.get, sent.put))
    assert (await sent.get())["type"] == "lifespan.startup.complete"
    try:
        yield app
    finally:
        received.put_nowait({"type": "lifespan.shutdown"})
        await lifespan


@pytest.mark.parametrize("crashes", [False, True])
async def test_a_service_without_instances_is_critical_unless_the_last_one_was_stopped(tmp_path, crashes):
    async def instances_are(count):
        return await scraped(running, "synod_service_instances", "service", "health") == {("shop", "serving"): count}

    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        async with under_a_server(running.hosts) as last:
            async with under_a_server(running.hosts):
                await wait_until(lambda: instances_are(2))
            await wait_until(lambda: cell.exists("/shards/shop/served"))
            if crashes:
                await last._instance.stop()
        await wait_until(lambda: instances_are(0))
        if crashes:
            await until_findings(running, "critical service-down shop")
            [finding] = (one for one in (await running.page("now"))["troubles"] if one["id"] == "service-down:shop")
            await cell.delete(finding["advice"][0][1].removeprefix("synod rm "))
        await until_findings(running, "warning service-down shop")

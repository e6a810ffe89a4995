"""The Services and Jobs tabs in a real browser."""

import asyncio
import json
import re
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx2
import pytest
from fastapi import FastAPI, Response

import synod
from _cells import STEADY, RealCell
from _waiting import PATIENCE_S
from synod.formats.services import COUNTS, Bottleneck, Instance, InstanceReport, RouteCounts, RouteOverload

pytestmark = [pytest.mark.slow, pytest.mark.requires("chromium")]


def test_an_operator_starts_and_pauses_a_job_and_sees_a_busy_key(browser, tmp_path):
    """The job is in a chroot."""
    ran = threading.Event()
    job = synod.every(1e9, name="report")(lambda: ran.set())
    request = {"key": "/items/<b>7", "method": "POST", "since": 1.8e9, "age": 0.4, "running": 1, "waiting": 42}
    znodes = {
        "/shards/shop/instances/web1-7-0123abcd": {"address": "10.0.0.1:7200", "version": "1.4.0", "synod": "0.3.0"},
        "/callers/shop/i-web1-7-0123abcd": {"rate": 12.5, "keys": 1, "requests": [request]},
    }
    with (
        RealCell(tmp_path, settings=STEADY) as cell,
        synod.BlockingCell(cell.hosts) as client,
        synod.Jobs("shop", job, cell=f"{cell.hosts}/app"),
    ):
        for path, value in znodes.items():
            client.create(path, json.dumps(value).encode(), makepath=True)
        page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/#jobs")
        page.get_by_text("shop/report").first.click()
        page.get_by_text("Processes that have this job: 1").wait_for()
        for verb, result in (("Run now", "done · manual"), ("Pause", "Paused by an operator"), ("Resume", "Next run:")):
            page.get_by_role("button", name=f"{verb}…").click()
            page.get_by_role("dialog").get_by_role("button", name=verb).click()
            page.get_by_text(result).wait_for()
        assert ran.wait(PATIENCE_S)

        page.get_by_role("link", name="Services").click()
        assert page.locator(".row.request").inner_text().split()[:3] == ["/items/<b>7", "POST", "0.4"]
        assert "1.4.0" in page.locator(".row.instance").inner_text()
        page.get_by_role("button", name="Drain…").click()
        page.get_by_role("dialog").get_by_text("web1:7").wait_for()
        page.close()


def test_each_request_without_a_key_has_a_row(browser, tmp_path):
    request = {"key": "", "path": "/orders", "method": "POST", "since": 1.8e9, "age": 0.4, "running": 1, "waiting": 0}
    znodes = {
        "/shards/shop/instances/web1-7-0123abcd": {"address": "10.0.0.1:7200"},
        "/callers/shop/i-web1-7-0123abcd": {"rate": 12.5, "keys": 3, "requests": [request] * 3},
    }
    with RealCell(tmp_path, settings=STEADY) as cell, synod.BlockingCell(cell.hosts) as client:
        for path, value in znodes.items():
            client.create(path, json.dumps(value).encode(), makepath=True)
        page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/#services")
        rows = page.locator(".row.request", has_text="/orders")
        rows.first.wait_for()
        assert rows.count() == 3
        page.close()


def test_an_instance_that_loads_its_tables_is_not_shown_as_draining(browser, tmp_path):
    """Both have weight 0."""
    znodes = {
        "/shards/shop/instances/web1-7-0123abcd": {"address": "10.0.0.1:7200", "weight": 0},
        "/shards/shop/instances/web2-7-0123abcd": {"address": "10.0.0.2:7200", "weight": 0},
        "/shards/shop/loading-web2-7-0123abcd": {"table": "/items/{sku}", "loaded": 1, "total": 2},
    }
    with RealCell(tmp_path, settings=STEADY) as cell, synod.BlockingCell(cell.hosts) as client:
        for path, value in znodes.items():
            client.create(path, json.dumps(value).encode(), makepath=True)
        page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/#services")
        leaving, starting = (page.locator(".row.instance", has_text=host) for host in ("web1", "web2"))
        leaving.get_by_text("draining").wait_for()
        starting.get_by_text("loading its tables").wait_for()
        client.delete("/shards/shop/loading-web2-7-0123abcd")
        starting.get_by_text("draining").wait_for()
        page.close()


def test_an_overloaded_route_is_marked_and_has_its_remedy(browser, tmp_path):
    entry = Instance("web1", "10.0.0.1:7200", route_overloads=(RouteOverload("GET /search", Bottleneck.THREADS),))
    routes = [RouteCounts(name, [1] * COUNTS) for name in ("GET /search", "GET /items")]
    report = InstanceReport(0, 0, 0, 0, [], False, "", routes)
    with RealCell(tmp_path, settings=STEADY) as cell, synod.BlockingCell(cell.hosts) as client:
        client.create("/shards/shop/instances/web1", entry.encode(), ephemeral=True, makepath=True)
        client.create("/callers/shop/i-web1", report.encode(), ephemeral=True, makepath=True)
        page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/")
        page.get_by_text("All threads are busy").first.wait_for(state="attached")
        page.get_by_role("link", name="Services").click()
        assert "GET /search" in page.locator(".row.route", has_text="overloaded").inner_text()
        page.close()


def test_the_requests_of_a_service_are_shown_by_route_and_in_graphs(browser, tmp_path):
    """A real instance reports them, because the Overview asks for its reports."""
    api = FastAPI()

    @api.post("/items/{sku}")
    async def restock(sku: str):
        await asyncio.sleep(0.05)
        return Response(status_code=500 if sku == "broken" else 200)

    async def serve(hosts):
        async with (
            synod.Service("shop", api, key="/items/{sku}", cell=hosts) as shop,
            httpx2.AsyncClient(transport=httpx2.ASGITransport(shop), base_url="http://shop") as http,
        ):
            await asyncio.gather(*(http.post(f"/items/{sku}") for sku in ["<img src=x>"] * 6 + ["broken"]))
            await asyncio.to_thread(done.wait)

    done = threading.Event()
    with RealCell(tmp_path, settings=STEADY) as cell, ThreadPoolExecutor() as thread:
        served = thread.submit(asyncio.run, serve(cell.hosts))
        try:
            page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/", viewport={"width": 390, "height": 800})
            page.locator(".graph", has_text="Errors and restarts").locator(".curve").first.wait_for(state="attached")
            page.get_by_role("link", name="Services").click()
            route = page.locator(".row.route", has_text="(7)")
            assert re.match(
                r"POST /items/\{sku\} \S+ \(7\) \S+ \(1\) 0 \(0\) \S+ ms \S+ ms$", " ".join(route.inner_text().split())
            )
            assert page.locator(".row.contended").inner_text().split("\n")[:2] == ["/items/<img src=x>", "5"]
            assert page.locator(".graph", has_text="Latency").locator(".curve").count() == 2
            assert "NaN" not in page.locator(".traffic").inner_html()
            assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
            page.close()
        finally:
            done.set()
        served.result()


@pytest.mark.parametrize("name", ["order-fulfillment-and-inventory-service-eu-west", "x" * 120])
def test_a_long_name_keeps_the_graphs_aligned(browser, tmp_path, name):
    """The service is in a chroot, which the Overview explains."""
    report = InstanceReport(0, 0, 0, 0, [], False, "", [RouteCounts("GET /items", [1] * COUNTS)])
    with RealCell(tmp_path, settings=STEADY) as cell, synod.BlockingCell(cell.hosts) as client:
        client.create(f"/app/shards/{name}/instances/web1", Instance("web1", "10.0.0.1:7200").encode(), makepath=True)
        client.create(f"/app/callers/{name}/i-web1", report.encode(), ephemeral=True, makepath=True)
        page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/")
        for tab, section in (("Services", ".traffic"), ("Overview", ".service-graphs")):
            page.get_by_role("link", name=tab).click()
            page.locator(f"{section} .plot").first.wait_for()
            tops = page.evaluate(f"[...document.querySelectorAll('{section} .plot')].map((plot) => plot.offsetTop)")
            assert len(set(tops)) == 1
            assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        page.get_by_text("under their own path prefix (chroot): /app.").wait_for()
        page.close()

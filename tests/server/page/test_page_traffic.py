"""Operators see the requests of each route and the contended keys, in the list of services, the findings and the metrics."""

import asyncio
import contextlib
import json
from collections import Counter

import flask
import httpx2
import litestar
import pytest
from django.core.handlers.asgi import ASGIHandler
from django.http import HttpResponse
from django.urls import include, path
from fastapi import APIRouter, FastAPI
from page_traffic import _quickly, caller, shop, shown  # noqa: F401 -- a fixture
from page_world import replica
from prometheus_client.parser import text_string_to_metric_families
from pydantic import BaseModel
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Mount, Route

import synod
from _waiting import wait_until
from framework.django_urls import urlconf
from synod.admin.findings import english
from synod.admin.findings._services import service_findings
from synod.formats.services import COUNTS
from synod.framework import _contended_keys
from synod.framework.http.registry import _rates, _reports
from synod.framework.service.instance import _traffic
from synod.framework.tables.contention import _contention
from synod.server.http import _callers
from synod.server.page import _callers as page_callers
from synod.tools.cli._services import services_text


async def routes(running, requests):
    service = await shown(running, lambda one: one["traffic"] and one["traffic"]["requests"] >= requests)
    return {f"{row['method']} {row['route']}": (row["requests"], row["errors"]) for row in service["routes"]}


async def scrape(running):
    async with httpx2.AsyncClient(trust_env=False, timeout=30) as http:
        text = (await http.get(f"http://{running.server.config.http}/metrics")).text
    return text, [sample for family in text_string_to_metric_families(text) for sample in family.samples]


def work(sku):
    if sku == "broken":
        raise RuntimeError(sku)
    return "ok"


def in_fastapi(_):
    api, router = FastAPI(), APIRouter(prefix="/shop")
    router.api_route("/items/{sku}", methods=["GET", "POST"])(work)
    api.include_router(router)
    return api


def in_starlette(_):
    item = Route("/items/{sku}", lambda request: Response(work(**request.path_params)), methods=["GET", "POST"])
    return Starlette(routes=[Mount("/shop", routes=[item])])


def in_litestar(_):
    @litestar.route("/shop/items/{sku:str}", http_method=["GET", "POST"])
    async def item(request: litestar.Request) -> str:
        return work(**request.path_params)

    return litestar.Litestar([item], logging_config=None)


def in_flask(_):
    api = flask.Flask(__name__)
    api.route("/shop/items/<sku>", methods=["GET", "POST"])(work)
    return api


def in_django(stack):
    urls = stack.enter_context(urlconf(MIDDLEWARE=[], ALLOWED_HOSTS=["shop"]))
    urls.urlpatterns = [path("shop/", include([path("items/<sku>", lambda _, sku: HttpResponse(work(sku)))]))]
    return ASGIHandler()


@pytest.mark.parametrize("framework", [in_fastapi, in_starlette, in_litestar, in_flask, in_django])
async def test_requests_are_counted_by_template_and_never_by_path(tmp_path, framework):
    with contextlib.ExitStack() as stack:
        async with (
            replica(tmp_path) as running,
            shop(running, framework(stack), key="/shop/items/{sku}") as service,
            caller(service) as http,
        ):
            await http.get("/.synod/ready")
            for request in ("POST a", "POST broken", "GET a", "GET b", "GET broken", "BREW a", "GET a/b"):
                await http.request(request.split()[0], f"/shop/items/{request.split()[1]}")
            await http.post("/secret")
            assert await routes(running, 8) == {
                "POST /shop/items/{sku}": (2, 1),
                "GET /shop/items/{sku}": (3, 1),
                "* other": (3, 0),
            }


async def test_unreadable_routes_take_the_key_template_and_routes_are_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(_traffic, "ROUTES_MAX", 3)
    async with (
        replica(tmp_path) as running,
        shop(running, Response("ok").__call__, key="/items/{sku}") as service,
        caller(service) as http,
    ):
        for method in ("POST", "GET", "PUT", "PATCH", "POST"):
            await http.request(method, "/items/a/b")
        assert await routes(running, 5) == {
            "POST /items/{sku}/*": (2, 0),
            "GET /items/{sku}/*": (1, 0),
            "* other": (2, 0),
        }


async def test_a_mounted_service_counts_an_exception_without_a_response(tmp_path):
    async def broken(*_):
        raise RuntimeError

    async with replica(tmp_path) as running, shop(running, broken, key="/items/{sku}") as service:
        async with caller(Starlette(routes=[Mount("/v1", service)])) as http:
            await http.post("/v1/items/a")
        assert await routes(running, 1) == {"POST /items/{sku}/*": (1, 1)}


async def test_a_forwarded_write_is_counted_once(tmp_path):
    async with (
        replica(tmp_path) as running,
        shop(running, in_fastapi(None), key="/shop/items/{sku}") as first,
        shop(running, in_fastapi(None), key="/shop/items/{sku}") as second,
        caller(first) as http,
        caller(second) as other,
    ):
        await shown(running, lambda one: [instance["shards"] for instance in one["instances"]] == [4, 4])
        for sku in range(20):
            await http.post(f"/shop/items/{sku}")
        await http.get("/shop/items/last"), await other.get("/shop/items/last")
        service = await shown(running, lambda one: ("GET", 2) in [(r["method"], r["requests"]) for r in one["routes"]])
    row = service["routes"][0]
    assert (row["method"], row["requests"]) == ("POST", 20)
    assert row["rate"] > 0 < row["p50_ms"] <= row["p99_ms"]
    assert "POST /shop/items/{sku}" in services_text({"services": [service]}, "")


async def test_a_scrape_starts_reports_that_last_and_an_idle_service_writes_nothing(tmp_path, monkeypatch):
    """Also in a chroot, and after the dashboard has asked for reports in its own way."""
    monkeypatch.setattr(_reports, "ASKED_S", 1e-3)
    monkeypatch.setattr(page_callers, "AGAIN_S", 0.0)
    monkeypatch.setattr(_rates, "SAMPLE_S", 0.02)
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await cell.create("/prod")
        tree = running.server.host.replica.tree
        async with (
            shop(running, in_fastapi(None), "/prod", key="/shop/items/{sku}") as service,
            caller(service) as http,
        ):

            async def has_counts(**expected):
                samples = (one for one in (await scrape(running))[1] if one.name == "synod_route_requests_total")
                return {one.labels["outcome"]: one.value for one in samples if one.value} == expected

            await http.post("/shop/items/confidential")
            await wait_until(lambda: has_counts(ok=1), "the first report")
            await _callers.ask_callers(running.server.host, ["/prod/shop"])
            await http.post("/shop/items/broken")
            await wait_until(lambda: has_counts(ok=1, error=1), "the next report")
            text, samples = await scrape(running)
            [count] = (one for one in samples if one.name == "synod_route_seconds_count")
            assert (count.value, count.labels["chroot"], count.labels["route"]) == (2, "/prod", "/shop/items/{sku}")
            assert "confidential" not in text

            def is_at_rest(found):
                return found["nested"][0]["is_scraped"] and not found["nested"][0]["traffic"]["rate"]

            await running.until("services", is_at_rest)
            zxids = []

            async def is_quiet():
                await scrape(running)
                zxids.append(tuple(node.mzxid for name, node in tree.nodes.items() if b"/callers" in name))
                return zxids[-10:] == zxids[-1:] * 10

            await wait_until(is_quiet, "ten scrapes without a write", every_s=0.05)


async def test_a_report_of_another_program_cannot_break_the_metrics(tmp_path):
    route = {"name": 'GET /"\n\\\ud800', "total": [1, "x", -1, *[None] * (COUNTS - 3)]}
    znodes = {
        "/shards/shop/instances/a": {"address": "10.0.0.1:7200", "synod": "9", "overloads": [5, {"since_ms": []}]},
        "/callers/shop/i-a": {"routes": [route, route, {"total": [1]}, 7], "contended": [{"waits": "x"}]},
    }
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        for name, value in znodes.items():
            await cell.create(name, json.dumps(value).encode(), makepath=True)
        samples = [one for one in (await scrape(running))[1] if one.name == "synod_route_requests_total"]
        assert [(one.labels["route"], one.value) for one in samples] == [('/"\n\\?', n) for n in (1, 0, 0, 0)]


@pytest.mark.parametrize(("busy", "status"), [("wait", 423), ("refuse", 409)])
async def test_a_key_that_keeps_refusing_gives_one_warning_and_a_finding(tmp_path, caplog, busy, status):
    """A 409 is what the route has asked for. The key does not reach the metrics."""
    api, may_end = FastAPI(), asyncio.Event()

    @api.post("/items/{sku}")
    @synod.writes(busy=busy, wait_s=0.01, run_s=600)
    async def hold(sku: str):
        await may_end.wait()

    async with replica(tmp_path) as running, shop(running, api) as service, caller(service) as http:
        await shown(running, lambda one: one["instances"][0]["shards"] == 8)
        holder = asyncio.create_task(http.post("/items/best%1Bseller"))
        await wait_until(lambda: service.has_runs, "the first request")
        assert {(await http.post("/items/best%1Bseller")).status_code for _ in range(12)} == {status}
        may_end.set()
        await holder
        is_overloaded = status == 423
        found = await shown(
            running,
            lambda one: one["traffic"] and one["traffic"]["requests"] == 13 and len(one["overloads"]) == is_overloaded,
        )
        text, _ = await scrape(running)
    [key], findings = found["contended"], service_findings([found], 0)
    assert (key["refusals"], found["traffic"]["busy"]) == (12 * is_overloaded,) * 2
    assert "/items/best?seller" in services_text({"services": [found]}, "")
    assert [english(one.problem) for one in findings] == [
        "The record /items/best?seller of shop is overloaded"
    ] * is_overloaded
    assert sum("best\\x1bseller" in message for message in caplog.messages) == is_overloaded
    assert ('id="service-key-overloaded"' in text, "seller" in text) == (is_overloaded, False)


class Item(BaseModel):
    sku: str
    sold: int = 0


@pytest.mark.parametrize("kind", ["quick", "slow", "giving up"])
async def test_a_popular_record_is_overloaded_only_if_its_transactions_are_delayed(tmp_path, monkeypatch, caplog, kind):
    monkeypatch.setattr(_contention, "_DELAYED_S", 0.0 if kind == "slow" else 600.0)
    monkeypatch.setattr(_contention, "_SLOW_S", 0.0 if kind == "slow" else 600.0)
    monkeypatch.setattr(_contended_keys, "DELAYS_APART", 0)
    monkeypatch.setattr(_contention, "LOSSES_MAX", 0 if kind == "giving up" else 100)
    api, runs, all_have_read = FastAPI(), [], asyncio.Event()

    @api.post("/sales")
    async def sell():
        item = await items.get("a")
        runs.append(item.sold)
        if len(runs) == 8:
            all_have_read.set()
        await all_have_read.wait()
        item.sold += 1

    async with replica(tmp_path) as running:
        service = shop(running, api)
        items = service.table("/items/{sku}", Item)

        @service.transaction
        async def add():
            await items.add(Item(sku="a"))

        async with service, caller(service) as http:
            await add()
            statuses = Counter(
                one.status_code for one in await asyncio.gather(*(http.post("/sales") for _ in range(8)))
            )
            is_overloaded = kind != "quick"
            found = await shown(
                running,
                lambda one: (
                    one["traffic"] and one["traffic"]["requests"] == 8 and len(one["overloads"]) == is_overloaded
                ),
            )
    [key], [route] = found["contended"], found["routes"]
    assert statuses == ({200: 1, 503: 7} if kind == "giving up" else {200: 8})
    assert (key["key"], key["restarts"], key["refusals"]) == ("/items/a", len(runs) - 8, statuses[503])
    assert (route["restarts"], route["errors"]) == (len(runs) - 8, statuses[503])
    assert sum("is overloaded" in message for message in caplog.messages) == is_overloaded

"""A route whose requests keep getting 5xx causes a finding, which names the exception's type and never its message."""

import asyncio
import json

import flask
import litestar
import pytest
from django.core.handlers.asgi import ASGIHandler
from django.urls import path
from fastapi import FastAPI, HTTPException
from page_traffic import _quickly, caller, shop, shown  # noqa: F401 -- a fixture
from page_world import replica
from pydantic import BaseModel

from _cells import synod as typed
from framework.django_urls import urlconf
from synod.admin.findings import english
from synod.admin.findings._services import service_findings
from synod.formats.services import BUCKETS, COUNTS, ERROR, OK, InstanceReport, RouteCounts
from synod.framework.http.registry import _rates
from synod.server.page._traffic import traffic_of

SECRET, KEY = "hunter2", "/items/{sku}"


def crash():
    raise ZeroDivisionError(SECRET)


def in_fastapi():
    api = FastAPI()

    @api.api_route("/items/{sku}", methods=["GET", "POST"])
    async def item(sku: str):
        crash()

    return api


def in_flask():
    api = flask.Flask("shop")
    api.add_url_rule("/items/<sku>", "item", lambda sku: crash(), methods=["GET", "POST"])
    return api


def in_litestar():
    @litestar.route("/items/{sku:str}", http_method=["GET", "POST"])
    async def item() -> None:
        crash()

    return litestar.Litestar([item], logging_config=None)


@pytest.fixture(params=["fastapi", "flask", "litestar", "django"])
def crashing(request):
    if request.param == "django":
        with urlconf(ALLOWED_HOSTS=["*"]) as urls:
            urls.urlpatterns = [path("items/<sku>", lambda _, sku: crash())]
            yield ASGIHandler()
    else:
        yield {"fastapi": in_fastapi, "flask": in_flask, "litestar": in_litestar}[request.param]()


def details(service):
    findings = [one for one in service_findings([service], 0) if one.id == "service-requests-failing"]
    return sorted(english(sentence) for finding in findings for sentence in finding.details)


async def explained(running, routes):
    """Wait until so many routes are failing with a known cause."""
    return await shown(running, lambda one: sum("because" in text for text in details(one)) == routes)


@pytest.mark.parametrize("state", [False, True])
async def test_reads_and_writes_name_their_exception(tmp_path, crashing, state):
    async with (
        replica(tmp_path) as running,
        shop(running, crashing, state=state, key=KEY) as service,
        caller(service) as http,
    ):
        for method in ("GET", "POST") * 6:
            assert (await http.request(method, "/items/a")).status_code == 500
        found = await explained(running, 2)
    assert details(found) == [
        f"{method} /items/{{sku}}: 100% of the recent requests got 5xx, because of ZeroDivisionError."
        for method in ("GET", "POST")
    ]
    assert SECRET not in json.dumps(found)


async def test_the_owner_names_the_exception_of_a_forwarded_write(tmp_path):
    async with (
        replica(tmp_path) as running,
        shop(running, in_flask(), key=KEY) as first,
        shop(running, in_flask(), key=KEY) as second,
    ):
        await shown(running, lambda one: [each["shards"] for each in one["instances"]] == [4, 4])
        async with caller(first) as one, caller(second) as other:
            for http in (one, other) * 3:
                assert (await http.post("/items/a")).status_code == 500
        found = await explained(running, 1)
    assert found["routes"][0]["causes"] == ["ZeroDivisionError"]


class Item(BaseModel):
    sku: str
    note: str = ""


async def test_the_responses_of_synod_and_http_exceptions_have_causes(tmp_path):
    api = FastAPI()
    async with replica(tmp_path) as running:
        service = shop(running, api)
        items = service.table("/items/{sku}", Item)

        @api.post("/add/{sku}")
        async def add(sku: str):
            await items.add(Item(sku=sku))

        @api.get("/change")
        async def change_in_a_read():
            (await items.get("a")).note = SECRET

        @api.get("/closed")
        async def closed():
            raise HTTPException(503, SECRET)

        async with service, caller(service) as http:
            (await http.post("/add/a")).raise_for_status()
            await asyncio.to_thread(typed, "state", "shop", "--limit-keys", "1", "--cell", running.hosts)
            for _ in range(6):
                responses = await http.post("/add/b"), await http.get("/change"), await http.get("/closed")
                assert [response.status_code for response in responses] == [507, 500, 503]
            found = await explained(running, 3)
    causes = {route["route"]: route["causes"] for route in found["routes"]}
    assert causes == {"/add/{sku}": ["QuotaExceeded"], "/change": ["UnsavedChange"], "/closed": ["HTTPException"]}


async def test_the_finding_clears_after_the_failures(tmp_path, monkeypatch):
    async with replica(tmp_path) as running, shop(running, in_fastapi(), key=KEY) as service, caller(service) as http:
        for _ in range(6):
            await http.get("/items/a")
        await explained(running, 1)
        rates = service._lifecycle.instance._reports._rates
        for _ in range(_rates.SAMPLES):  # as when 30 s have passed
            rates.close()
            rates._sample()
        await shown(running, lambda one: one["routes"] and not details(one))


@pytest.mark.parametrize(
    ("instances", "percent"),
    [([(0, 40)], 100), ([(300, 0), (0, 100)], 25), ([(0, 3)], None), ([(1000, 20)], None), ([(990, 0), (0, 10)], None)],
)
def test_many_failures_are_needed_and_reports_without_causes_count(instances, percent):
    reports = []
    for succeeded, failed in instances:
        total = [0] * COUNTS
        total[OK], total[ERROR], total[BUCKETS] = succeeded, failed, succeeded + failed
        route = RouteCounts("GET /a", total, [count / 25 for count in total])
        data = InstanceReport(0, 0, 0, 0, (), False, "", [route]).encode()
        assert json.loads(data)["routes"][0].keys() == {"name", "total", "recent"}
        reports.append(InstanceReport.decode(data))
    service = {"name": "shop", "instances": [], "is_down": False, **traffic_of(reports)}
    assert details(service) == ([f"GET /a: {percent}% of the recent requests got 5xx."] if percent else [])


async def test_the_overview_has_the_finding(tmp_path):
    async with replica(tmp_path) as running, shop(running, in_fastapi(), key=KEY) as service, caller(service) as http:
        for _ in range(20):
            await http.get("/items/a")
        await running.until("now?after=0", lambda now: "ZeroDivisionError" in json.dumps(now["troubles"]))


async def test_the_first_run_of_doctor_has_the_finding(tmp_path):
    async with replica(tmp_path) as running, shop(running, in_fastapi(), key=KEY) as service, caller(service) as http:
        for _ in range(20):
            await http.get("/items/a")
        done = await asyncio.to_thread(typed, "doctor", "--json", "--cell", running.hosts)
    report = json.loads(done.stdout)
    [finding] = [one for one in report["findings"] if one["id"] == "service-requests-failing"]
    assert (finding["subject"], report["healthy"], report["unreported"]) == ("shop", False, [])
    assert "ZeroDivisionError" in finding["details"]

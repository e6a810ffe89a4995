"""Without `atomic=True`, awaited calls commit separately. Their retries see the same results, or get a 4xx."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib

import flask
import litestar
import pytest
from django.core.handlers.asgi import ASGIHandler
from django.http import HttpResponse
from django.urls import path as django_path
from fastapi import FastAPI, HTTPException
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

import synod
from framework.django_urls import urls
from framework.state.state_databases import server, url
from framework.state.state_world import accept_generated_keys, once, problem, serving, shop
from synod.formats.state import BACKOFF_S_MAX, Layout
from synod.framework.http.peers import BODY_BYTES_MAX
from synod.framework.state.cell import Quotas, _reaper

pytestmark = pytest.mark.usefixtures("synod_cell")

KEYED, UNKEYED, SLOW, SENDING = "/items/a", "/unkeyed", "/items/a/slow", "/items/a/send"


class Bank:
    """A service whose routes and stored call run `work`. They then fail while `is_failing` is set."""

    def __init__(self, name, **options):
        api = FastAPI()
        self.service = synod.Service(name, api, key="/items/{sku}", session_timeout_ms=20_000, **options)
        self.is_failing = False

        async def run():
            result = await self.work()
            if self.is_failing:
                raise HTTPException(503)
            return result

        marks = {"/items/{sku}": synod.writes(), "/items/{sku}/slow": synod.writes(wait_s=100, run_s=900)}
        for path, mark in {**marks, UNKEYED: synod.unkeyed()}.items():

            @api.post(path)
            @mark
            async def route():
                return await run()

        @api.post("/items/{sku}/send")
        async def send():
            stored.send_after(3600, "a")

        writes = self.service.writes(key="/items/{sku}")

        @writes
        async def stored(sku):
            await run()

        @writes
        async def add(sku, amount, note=""):
            if (total := synod.state().get("total", 0) + amount) >= 0:
                synod.state()["total"] = total
            return total >= 0

        @writes
        async def balance(sku, padding=0):
            return "x" * padding or synod.state().get("total", 0)

        @writes
        async def indirect(sku):
            return await self.inner()

        self.add, self.balance, self.indirect = add, balance, indirect

    async def post(self, path=KEYED, key="one", *, fails=False):
        self.is_failing = fails
        return await self.client.post(path, headers=once(key) if key else {})

    async def attempt_stored_call(self, *, fails=False):
        """Run the stored call once, without scheduling a retry, and return whether it has succeeded."""
        self.is_failing = fails
        outbox = self.service._instance.storage.outbox
        [call] = await outbox.calls.read(await outbox.calls.names())
        try:
            outbox.attempts.claims.clear()  # the call is not postponed between these attempts
            await outbox.deliver(call)
        except synod.SynodError:
            return False
        return True

    async def pay(self):
        if await self.balance("w") < 80 or not await self.add("w", -80):
            raise HTTPException(402)


@contextlib.asynccontextmanager
async def open_bank(name="shop", **options):
    bank = Bank(name, **{"state": True, "atomic": False, "fenced": True} | options)
    async with serving(bank.service, raise_app_exceptions=False) as bank.client:
        yield bank


# -- the same results ---------------------------------------------------------------------------------


async def check_payment(bank, path):
    await bank.add("w", 100 - await bank.balance("w"))
    assert (await bank.post(path, fails=True)).status_code == 503
    assert (await bank.post(path)).is_success
    assert await bank.balance("w") == 20


@pytest.mark.parametrize("pipelined", [False, True])
async def test_a_retry_does_not_see_its_own_debit(pipelined):
    async with open_bank(pipelined=pipelined) as bank:
        bank.work = bank.pay
        for path in (KEYED, UNKEYED):
            await check_payment(bank, path)


async def test_a_read_is_stored_before_nested_and_concurrent_changes():
    async with open_bank() as bank:

        async def inner():
            await asyncio.gather(bank.add("w", -80), bank.add("v", 80))
            if bank.is_failing:
                raise ConnectionError

        async def work():
            return [await bank.balance("w"), await bank.indirect("b")]

        bank.work, bank.inner = work, inner
        await bank.add("w", 100)
        await bank.post(fails=True)
        assert (await bank.balance("w"), await bank.balance("v")) == (20, 80)
        assert (await bank.post()).json() == [100, None]


async def test_a_declined_debit_stays_declined_once_another_account_has_paid():
    async with open_bank() as bank:

        async def work():
            return await bank.add("w", -1) or await bank.add("v", -1)

        bank.work = work
        await bank.add("v", 5)
        await bank.post(fails=True)
        await bank.add("w", 5)
        assert (await bank.post()).is_success
        assert (await bank.balance("w"), await bank.balance("v")) == (5, 4)


async def test_a_rejected_request_succeeds_after_a_deposit_and_reading_needs_no_quota():
    async with open_bank() as bank:
        bank.work, quotas = bank.pay, Quotas(bank.service.cell)
        await quotas.change(Layout("shop").answers, entries_max=100, size_max=1)
        assert (await bank.post()).status_code == 402
        await bank.add("w", 100)
        assert (await bank.post()).is_server_error
        assert await bank.balance("w") == 100
        await quotas.change(Layout("shop").answers, entries_max=100, size_max=10_000)
        assert (await bank.post()).is_success


async def test_a_stored_call_can_poll_after_its_last_change():
    async with open_bank() as bank:

        async def work():
            await bank.add("started", 1)
            if not all([await bank.balance("w"), await bank.balance("started")]):
                raise LookupError

        bank.work = work
        await bank.post(SENDING, None)
        assert not await bank.attempt_stored_call()
        await bank.add("w", 1)
        assert await bank.attempt_stored_call()
        assert await bank.balance("started") == 1


async def test_a_large_read_warns_and_leaves_space_for_the_others(caplog):
    async with open_bank("large") as bank:

        async def work():
            assert len(await bank.balance("v", 100_000)) == 100_000
            await bank.pay()

        bank.work = work
        await check_payment(bank, KEYED)
    assert caplog.text.count("more than 32 KiB") == 1


@pytest.mark.slow
@pytest.mark.parametrize("note_bytes", [0, BODY_BYTES_MAX], ids=["link", "http"])
async def test_the_largest_reads_reach_another_instance(note_bytes):
    async with open_bank() as bank, open_bank() as other, asyncio.timeout(60):
        bank.inner, other.inner = lambda: asyncio.sleep(0, "here"), lambda: asyncio.sleep(0, "there")
        sku = 0
        while await bank.indirect(sku) == "here":
            sku += 1

        async def work():
            await bank.balance("v", 32_000)
            return [await bank.balance(sku), await bank.add(sku, 1, "x" * note_bytes)]

        bank.work = work
        assert (await bank.post(UNKEYED, fails=True)).status_code == 503
        assert (await bank.post(UNKEYED)).json() == [0, True]


@pytest.mark.slow
@pytest.mark.requires("postgres")
async def test_postgresql_stores_and_renews_the_results_of_a_stored_call(url):
    async with open_bank(state=url) as bank:
        bank.work = bank.pay
        await bank.add("w", 100)
        await bank.post(SENDING, None)
        assert [await bank.attempt_stored_call(fails=fails) for fails in (True, True, False)] == [False, False, True]
        assert await bank.balance("w") == 20


# -- lifetimes ----------------------------------------------------------------------------------------


@pytest.fixture
def records(monkeypatch):
    """The records that are stored in the cell, each with the reaper that would have deleted it."""
    found, add = [], _reaper.ResponseReaper.add

    def note(reaper, slot):
        if slot.kept_s:
            found.append((reaper, slot))
        else:
            add(reaper, slot)

    monkeypatch.setattr(_reaper.ResponseReaper, "add", note)
    return found


@pytest.mark.parametrize("key", ["one", "synod-retry-1"])
async def test_results_outlast_all_attempts_of_a_slow_caller(key, records, monkeypatch):
    accept_generated_keys(monkeypatch)
    async with open_bank() as bank:
        bank.work, bank.inner = lambda: bank.indirect("b"), bank.pay
        await bank.add("w", 100)
        await bank.post(SLOW, key)
    read, debit, nested, response = [slot.kept_s for _, slot in records]
    assert min(read, debit, nested) > 3 * (100 + 900)
    assert response > 100 + 900


async def test_each_retry_of_a_stored_call_renews_its_results(records):
    async with open_bank() as bank:
        bank.work = bank.pay
        await bank.add("w", 200)
        await bank.post(SENDING, None)
        await bank.attempt_stored_call(fails=True)
        first = records[:]
        await bank.attempt_stored_call(fails=True)
        assert len(first) == 2
        for reaper, slot in first:  # their first lifetime ends
            assert slot.kept_s > BACKOFF_S_MAX + 120
            slot.kept_s = 0
            reaper.add(slot)
            await reaper.reap()
        assert await bank.attempt_stored_call()
        assert await bank.balance("w") == 120


async def test_a_refund_is_renewed_with_its_debit(records):
    async with open_bank() as bank:

        async def work():
            await bank.add("w", 1)
            if bank.is_failing:
                await bank.add("w", -1)

        bank.work = work
        await bank.post(SENDING, None)
        await bank.attempt_stored_call(fails=True)
        debit, refund = [slot.path for _, slot in records]
        assert not await bank.attempt_stored_call()
        assert [slot.path for _, slot in records[2:]] == [debit, refund]


# -- refusals -----------------------------------------------------------------------------------------


def application(framework, work, urls):
    """Return an application whose only route has a key below `/items`, and none elsewhere."""
    if framework == "flask":
        api = flask.Flask(__name__)
        for path in ("/items/<sku>", UNKEYED):
            api.add_url_rule(path, path, lambda sku="": asyncio.run(work(flask.request.data)), methods=["POST"])
        return api
    if framework == "litestar":

        @litestar.post(["/items/{sku:str}", UNKEYED], status_code=200)
        async def handler(request: litestar.Request) -> str:
            return await work(await request.body())

        return litestar.Litestar([handler], logging_config=None)
    if framework == "django":

        async def view(request, sku=""):
            return HttpResponse(await work(request.body))

        urls.urlpatterns = [django_path("items/<sku>", view), django_path("unkeyed", view)]
        return ASGIHandler()

    async def endpoint(request):
        return Response(await work(await request.body()))

    routes = [Route(path, endpoint, methods=["POST"]) for path in ("/items/{sku}", UNKEYED)]
    return (FastAPI if framework == "fastapi" else Starlette)(routes=routes)


@pytest.mark.parametrize("framework", ["fastapi", "starlette", "litestar", "django", "flask"])
async def test_a_permanent_refusal_is_a_4xx(framework, urls):
    async def work(body):
        await add("w", -1)
        try:
            return str(int(body))
        except ValueError:
            await add("w", 1)
            raise

    service = shop(application(framework, work, urls))

    @service.writes(key="/items/{sku}")
    async def add(sku, amount):
        synod.state()["total"] = synod.state().get("total", 0) + amount

    async with serving(service, raise_app_exceptions=False) as client:
        for path in (KEYED, UNKEYED):
            first, retry = [await client.post(path, headers=once(), content=b"refund") for _ in range(2)]
            assert first.status_code == 500
            assert (*problem(retry), retry.headers["synod-applied"]) == (409, "perhaps", "perhaps")
        assert (await client.post(UNKEYED, headers=once("two"), content=b"1")).is_success
        assert problem(await client.post(UNKEYED, headers=once("two"), content=b"2")) == (422, "perhaps")
        assert await service.state_of("/items/w") == {"total": -1}


async def test_a_nested_refusal_reaches_the_client_unless_the_handler_responds_itself():
    async with open_bank() as bank:

        async def inner():
            await bank.add("w", 1)
            try:
                raise ConnectionError
            finally:
                await bank.add("w", -1)

        async def catching():
            with pytest.raises(synod.OutcomeUnknown):
                await bank.indirect("b")

        bank.work, bank.inner = lambda: bank.indirect("b"), inner
        assert [(await bank.post()).status_code for _ in range(2)] == [500, 409]
        bank.work = catching
        assert (await bank.post(fails=True)).status_code == 503
        bank.work = lambda: bank.add("a", 1)  # a deadlock has nothing to do with an earlier attempt
        assert (await bank.post(key="two")).status_code == 500

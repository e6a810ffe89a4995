"""A retry changes every key once, and is never told something untrue about its earlier attempts."""

import asyncio
import contextlib
import functools
import sqlite3
import uuid

import pytest
from fastapi import FastAPI, HTTPException, Response
from fastapi.responses import StreamingResponse

import synod
from framework.service_kinds import WithKeys, both_kinds
from framework.state.state_world import accept_generated_keys, once, problem, serving

pytestmark = pytest.mark.usefixtures("synod_cell")

ROUTES = ["/items/a", "/creates", "/unkeyed"]


class Till:
    """A service whose routes run `work`, and then respond with the status that the test has chosen.

    The keyed functions belong to the service `ledger`. That is the same service, unless the till has only tables.
    """

    def __init__(self, kind, name):
        api = FastAPI()
        self.shop = kind(api, name, fenced=True)
        self.service = self.shop.service
        self.ledger = WithKeys(None, f"{name}-ledger", fenced=True).service if kind.has_tables else self.service
        self.work = lambda: self.add("w", 1)

        writes = (lambda route: route) if kind.has_tables else synod.writes(wait_s=2)
        for path, mark in zip(["/items/{sku}", *ROUTES[1:]], [writes, synod.creates(), synod.unkeyed()], strict=True):

            @api.post(path)
            @mark
            async def route():
                result = await self.work()
                if self.status != 200:
                    raise HTTPException(self.status)
                return result

        @self.ledger.writes(key="/items/{sku}")
        async def add(sku, count, note=""):
            total = synod.state().get("total", 0) + count
            if total < 0:
                return None
            synod.state()["total"] = total
            return note or total

        @self.ledger.writes(key="/items/{sku}")
        async def indirect(sku):
            return await self.inner()

        self.add, self.indirect = add, indirect

    async def post(self, status=200, path=ROUTES[0], key="one", content=b"", **headers):
        self.status = status
        return await self.client.post(path, headers=once(key) | headers, content=content)

    async def total(self, sku="w"):
        return (await self.ledger.state_of(f"/items/{sku}")).get("total", 0)


@contextlib.asynccontextmanager
async def open_till(kind=WithKeys, name="shop"):
    till = Till(kind, name)
    ledger = till.ledger if kind.has_tables else contextlib.nullcontext()
    async with ledger, serving(till.service, raise_app_exceptions=False) as till.client:
        yield till


@both_kinds
async def test_a_retry_repeats_no_call_and_a_new_request_does(kind, caplog, monkeypatch):
    """Equal calls of one request are separate calls, also from a thread, a function, and to another service."""
    accept_generated_keys(monkeypatch)
    async with open_till(kind) as till, open_till(name="other") as other:

        async def work():
            first = await till.add("w", 1), await asyncio.to_thread(asyncio.run, till.add("w", 1))
            return [*first, await till.indirect("b"), await other.add("w", 3)]

        till.work, till.inner, total = work, till.work, 0
        for path in ROUTES:
            for key in ("one", "synod-retry-1"):
                total += 3
                assert (await till.post(503, path, key)).status_code == 503
                assert (await till.post(200, path, key)).json() == [total - 2, total - 1, total, total]
        assert await till.total() == await other.total() == 18
    assert "synod.fenced" not in caplog.text


@both_kinds
async def test_a_retry_with_other_arguments_gets_the_first_result_even_if_it_is_large(kind):
    async with open_till(kind) as till:
        notes = [uuid.uuid4().hex * 500 for _ in range(2)]
        first = notes[-1]
        till.work = lambda: till.add("w", 1, notes.pop())
        await till.post(503)
        assert (await till.post()).json() == first
        assert problem(await till.post()) == (409, "yes")
        till.work = lambda: till.add("w", 1, "x" * 270_000)
        await till.post(503, key="too large")
        assert (await till.post(key="too large")).status_code == 409
        assert await till.total() == 2


@both_kinds
async def test_calls_in_another_order_get_their_own_results_or_fail(kind):
    async with open_till(kind) as till:
        till.work = lambda: asyncio.gather(*(till.add(sku, count, f"{sku}{count}") for sku, count in calls))
        calls = [("w", 1), ("v", 5), ("w", 10)]
        await till.post(503)
        calls.reverse()
        assert (await till.post()).json() == ["w10", "v5", "w1"]
        assert (await till.total(), await till.total("v")) == (11, 5)
        calls = [("u", 1)]
        await till.post(503, key="half")
        calls = [("u", 10), ("u", 1)]
        assert (await till.post(key="half")).status_code == 409
        assert await till.total("u") == 1


@both_kinds
async def test_a_call_that_the_handler_repeats_after_a_failure_is_one_call(kind):
    async with open_till(kind) as till:
        failures = [ValueError()]

        async def inner():
            await till.add("w", 1)
            if failures:
                raise failures.pop()

        async def work():
            with contextlib.suppress(synod.service.CallFailed):
                return await till.indirect("b")
            return await till.indirect("b")

        till.work, till.inner = work, inner
        await till.post(503)
        assert (await till.post()).is_success
        assert await till.total() == 1


@both_kinds
async def test_a_rejection_is_final_only_after_a_change(kind):
    """A retry after a refund must not take the stored debit for a payment."""
    async with open_till(kind) as till:
        till.work = lambda: till.add("w", -1)
        await till.post(402)
        await till.add("w", 5)
        assert (await till.post()).json() == 4
        till.work = lambda: asyncio.gather(till.add("w", -1), till.add("w", 1))
        await till.post(410, key="refunded")
        assert (await till.post(key="refunded")).status_code == 410


@pytest.mark.parametrize("path", ROUTES)
@pytest.mark.parametrize("is_in_except", [False, True])
@pytest.mark.parametrize("is_same_function", [False, True])
@both_kinds
async def test_a_retry_after_a_refund_does_not_succeed(kind, path, is_in_except, is_same_function, caplog):
    async with open_till(kind) as till:
        shipped = []

        async def put_back():
            synod.state()["total"] += 1

        def refund():
            return till.add("w", 1) if is_same_function else till.indirect("w")

        async def work():
            await till.add("w", -1)
            if till.status == 200:
                shipped.append(path)
                if path == ROUTES[0]:
                    await till.shop.bump()
            elif is_in_except:
                try:
                    int("no number")
                except ValueError:
                    await refund()
                    raise
            else:
                await refund()

        till.work, till.inner = work, put_back
        await till.add("w", 5)
        await till.post(503, path)
        retry = await till.post(200, path)
        if is_in_except:
            assert (retry.status_code, shipped) == (409, [])
        else:
            assert problem(retry) == (409, "perhaps")
            assert "perhaps to undo" in caplog.text
        assert (await till.total(), await till.shop.stored()) == (5, {})
        assert (await till.post(200, path, "new")).is_success
        assert await till.total() == 4


@both_kinds
async def test_a_retry_may_skip_an_earlier_change_of_the_same_key(kind):
    async with open_till(kind) as till:

        async def open_account():
            synod.state()["total"] = 5

        async def work():
            if not await till.total():
                await till.indirect("w")
            return await till.add("w", -1)

        till.work, till.inner = work, open_account
        await till.post(503)
        assert (await till.post()).json() == await till.total() == 4


@both_kinds
async def test_a_refreshed_token_repeats_nothing_and_another_user_gets_no_result(kind):
    async with open_till(kind) as till:
        post = functools.partial(till.post, key="5e0c7a14-92bd-4c38-b6f1-0a9d3e72c845")
        await post(503, authorization="old")
        assert (await post(authorization="new")).json() == 1
        assert problem(await post(authorization="newer")) == (422, "perhaps")
        assert problem(await post(authorization="new", content=b"other")) == (422, "no")
        assert (await post(path="/unkeyed", authorization="ann")).json() == 2
        assert (await post(path="/unkeyed", authorization="bob")).status_code == 422
        await till.post(503, key="short", authorization="ann")
        assert problem(await till.post(key="short", authorization="bob")) == (422, "perhaps")
        assert await till.total() == 3


@both_kinds
async def test_a_user_with_custom_credentials_gets_no_result_of_another(kind):
    key = "receipt-2027-01-10-1001"  # with a short key, all other headers would be compared too
    async with open_till(kind) as till:
        for _ in range(2):
            assert (await till.post(path="/unkeyed", key=key, **{"x-user-id": "ann"})).json() == 1
        assert (await till.post(path="/unkeyed", key=key, **{"x-user-id": "bob"})).status_code == 422
        assert await till.total() == 1


@both_kinds
async def test_each_fenced_block_of_a_function_is_applied_once(kind):
    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE rows (number)")

        async def inner():
            for number in range(3):
                with synod.fenced(db):
                    db.execute("INSERT INTO rows VALUES (?)", [number])
                if number == 1 and till.status != 200:
                    raise ValueError

        async with open_till(kind) as till:
            till.work, till.inner = lambda: till.indirect("b"), inner
            await till.post(503)
            assert (await till.post()).is_success
        assert db.execute("SELECT * FROM rows").fetchall() == [(0,), (1,), (2,)]


@both_kinds
async def test_a_half_finished_stream_is_perhaps_applied(kind):
    async def parts():
        yield b"first"
        raise ValueError

    async with open_till(kind) as till:
        till.work = lambda: asyncio.sleep(0, StreamingResponse(parts()))
        await till.post()
        assert problem(await till.post()) == (409, "perhaps")


async def test_a_retry_that_finds_its_key_busy_does_not_deny_the_first_attempt():
    async with open_till() as till:
        await till.post()
        barrier = asyncio.Barrier(2)

        async def hold():
            await barrier.wait()
            await barrier.wait()

        till.work = hold
        holder = asyncio.create_task(till.post(key="holder"))
        await barrier.wait()
        responses = await asyncio.gather(till.post(), till.post(key="new"))
        await asyncio.gather(barrier.wait(), holder)
        assert [*map(problem, responses)] == [(423, "perhaps"), (423, "no")]


@both_kinds
async def test_headers_may_be_an_iterator_and_a_key_cannot_forge_log_lines(kind, caplog):
    async def with_cookie():
        response = Response()
        response.raw_headers = iter([(b"set-cookie", b"a=1")])
        return response

    async def too_large():
        (await till.shop.item("a\x1b\nforged"))["text"] = "x" * 270_000

    async with open_till(kind) as till:
        till.work = with_cookie
        for _ in range(2):
            assert (await till.post(cookie="a=1")).headers["set-cookie"] == "a=1"
        till.work = too_large
        await till.post(path="/items/a%1B%0Aforged")
    assert r"a\x1b\nforged" in caplog.text
    assert "\nforged" not in caplog.text

"""What a write has saved when its stream, its request or its instance ends early, with keyed state and with tables."""

# ruff: noqa: F401 -- an imported fixture

import asyncio
import contextvars
import threading

import pytest
from fastapi import FastAPI
from fastapi.responses import StreamingResponse

import synod
from client.client_systems import PATIENCE_S, wait_until
from framework.service_kinds import WithTables, both_kinds
from framework.state.state_stores import few_shards
from framework.state.state_world import intercept_next_commit, once, problem, serving
from synod.base import QuotaExceeded

pytestmark = pytest.mark.usefixtures("synod_cell")


async def post_and_note(service, sent, on_message=lambda message: asyncio.sleep(0)):
    """Call a service as a server does, and append the messages of its response to `sent`."""
    incoming = asyncio.Queue()
    incoming.put_nowait({"type": "http.request"})

    async def send(message):
        if sent and message["type"] == "http.response.start":
            raise RuntimeError("the response has begun")
        sent.append(message)
        await on_message(message)

    headers = [(b"idempotency-key", b"one")]
    scope = {"type": "http", "method": "POST", "path": "/items/a", "query_string": b"", "headers": headers}
    await service(scope, incoming.get, send)


def is_complete(sent):
    return sent[-1]["type"] == "http.response.body" and not sent[-1].get("more_body")


# -- streams ----------------------------------------------------------------------------------------------


@both_kinds
@pytest.mark.parametrize("media_type", ["text/plain", "text/event-stream"])
async def test_a_stream_saves_before_its_first_and_its_last_byte(kind, media_type):
    api, seen = FastAPI(), []
    items = kind(api)
    credit = items.declare_credit()

    async def parts():
        yield "first"
        credit.send("b")
        yield "second"

    @api.post("/items/{sku}")
    async def stream():
        await items.bump()
        return StreamingResponse(parts(), media_type=media_type)

    async def observe(message):
        seen.append(await asyncio.create_task(items.values("ab"), context=contextvars.Context()))

    async with items.service:
        await post_and_note(items.service, [], observe)
    assert seen == [[1, 0], [1, 0], [1, 0], [1, 1]]


@both_kinds
@pytest.mark.parametrize("is_saved", [False, True])
@pytest.mark.parametrize("ending", ["raises", "canceled"])
async def test_a_stream_that_ends_early_keeps_only_what_it_has_saved(kind, ending, is_saved):
    api, is_streaming, sent = FastAPI(), asyncio.Event(), []
    items = kind(api)
    credit = items.declare_credit()

    async def parts():
        yield "first"
        credit.send("b")
        if is_saved:
            await synod.current_run().save()
        credit.send("c")
        is_streaming.set()
        if ending == "raises":
            raise ValueError
        await asyncio.Event().wait()

    @api.post("/items/{sku}")
    async def stream():
        await items.bump()
        return StreamingResponse(parts())

    async with serving(items.service) as client:
        request = asyncio.create_task(post_and_note(items.service, sent))
        await is_streaming.wait()
        if ending == "canceled":
            request.cancel()
        await asyncio.gather(request, return_exceptions=True)
        assert not is_complete(sent)
        assert problem(await client.post("/items/a", headers=once())) == (409, "perhaps")
        assert await items.values("abc") == [1, is_saved, 0]


@both_kinds
@pytest.mark.parametrize("failing", ["first", "last"])
async def test_a_stream_whose_save_fails_does_not_claim_success(kind, failing):
    api, sent = FastAPI(), []
    items = kind(api)
    credit = items.declare_credit()

    async def refuse(_commit):
        raise QuotaExceeded("the cell is full")

    async def parts():
        yield "first"
        credit.send("b")
        intercept_next_commit(items.service.cell, refuse)

    @api.post("/items/{sku}")
    async def stream():
        (await items.item())["n"] = object() if failing == "first" else 1
        return StreamingResponse(parts())

    async with items.service:
        await asyncio.gather(post_and_note(items.service, sent), return_exceptions=True)
        assert (sent[0]["status"], is_complete(sent)) == ((500, True) if failing == "first" else (200, False))
        assert await items.values("ab") == [failing == "last", 0]


async def test_a_stream_that_has_begun_is_outside_its_transaction(caplog):
    api = FastAPI()
    items = WithTables(api)

    @api.post("/items/{sku}")
    async def stream():
        item = await items.item()

        async def parts():
            item["n"] = 1
            yield "first"
            item["n"] = 10
            with pytest.raises(synod.UserError, match="cannot be changed outside a transaction"):
                await items.bump("b")
            await items.bump_in_stream("c")
            yield str(await items.read("c"))

        return StreamingResponse(parts())

    async with serving(items.service) as client:
        assert (await client.post("/items/a")).text == "first{'n': 1}"
        assert await items.values("abc") == [1, 0, 1]
    assert "was changed after the response" in caplog.text


# -- cancellation and shutdown ----------------------------------------------------------------------------


class Held:
    """A service whose write changes `a`, sends a change of `b`, and then waits until the test releases it."""

    def __init__(self, kind, place, **options):
        api, self.entered, self.release = FastAPI(), threading.Event(), threading.Event()
        self.items = items = kind(api, **options)
        self.service, self.runs, credit = items.service, [], items.declare_credit()

        async def begin():
            self.runs.append(synod.current_run())
            await items.bump()
            credit.send_after(1000, "b")
            self.entered.set()

        async def in_loop():
            await begin()
            await wait_until(self.release.is_set, "the release")

        def in_thread():
            asyncio.run(begin())
            self.release.wait(PATIENCE_S)

        api.post("/items/{sku}")({"loop": in_loop, "thread": in_thread}[place])

    async def start(self, client):
        request = asyncio.create_task(client.post("/items/a", headers=once()))
        await wait_until(self.entered.is_set, "the handler")
        return request

    async def outcome(self):
        """Return the numbers of `a` and `b`, after the sent call has run."""
        await self.service.run_calls(1000)
        return await self.items.values("ab")


places = pytest.mark.parametrize("place", ["loop", "thread"])


@both_kinds
@places
async def test_a_canceled_write_saves_nothing_and_its_retry_runs(kind, place):
    held = Held(kind, place)
    async with serving(held.service) as client:
        request = await held.start(client)
        request.cancel()
        if place == "loop":  # anyio passes the cancellation on only when the thread has ended
            await wait_until(lambda: held.runs[0].loss or request.done(), "the cancellation")
        held.release.set()
        await asyncio.gather(request, return_exceptions=True)
        assert await held.outcome() == [0, 0]
        assert (await client.post("/items/a", headers=once())).status_code == 200
        assert await held.outcome() == [1, 1]


@both_kinds
async def test_a_write_that_is_canceled_during_its_commit_is_applied_once(kind):
    held, is_applied, may_reply = Held(kind, "loop"), asyncio.Event(), asyncio.Event()

    async def delay_reply(commit):
        reply = await commit()
        is_applied.set()
        await may_reply.wait()
        return reply

    async with serving(held.service) as client:
        request = await held.start(client)
        intercept_next_commit(held.service.cell, delay_reply)
        held.release.set()
        await is_applied.wait()
        request.cancel()
        may_reply.set()
        await asyncio.gather(request, return_exceptions=True)
        assert (await client.post("/items/a", headers=once())).headers["idempotent-replayed"] == "true"
        assert (await held.outcome(), len(held.runs)) == ([1, 1], 1)


@both_kinds
@places
@pytest.mark.parametrize("is_late", [False, True])
async def test_a_shutdown_waits_for_a_write_and_cancels_it_after_the_drain_time(kind, place, is_late):
    held = Held(kind, place, drain_s=0 if is_late else PATIENCE_S)
    async with serving(held.service, raise_app_exceptions=False) as client:
        request = await held.start(client)
        await held.service.begin_to_leave()
        closing = asyncio.create_task(held.service.close())
        if is_late:
            await wait_until(lambda: held.runs[0].loss, "the cancellation")
        if place == "thread" or not is_late:
            assert not (await asyncio.wait([closing], timeout=0.1))[0], "the handler is still running"
        held.release.set()
        await closing
        response = await request
    # A thread cannot be interrupted, so its handler may still finish. The cancellation can then arrive during its commit.
    assert response.status_code in ({"loop": [503], "thread": [200, 503]}[place] if is_late else [200])
    successor = Held(kind, place)
    successor.release.set()
    async with serving(successor.service) as client:
        outcome = await successor.outcome()
        if response.status_code == 200:
            assert outcome == [1, 1]
        elif place == "loop":
            assert outcome == [0, 0]
        else:
            assert problem(response) == (503, "perhaps")
            assert outcome in ([0, 0], [1, 1])
        assert (await client.post("/items/a", headers=once())).status_code == 200
        assert await successor.outcome() == [1, 1], "after a retry, the write is applied exactly once"


@both_kinds
@pytest.mark.parametrize("is_late", [False, True])
async def test_a_sent_function_that_runs_at_a_shutdown_is_applied_once(kind, is_late):
    runs, release = [], asyncio.Event()

    def instance(**options):
        api = FastAPI()
        items = kind(api, **options)

        @items.function
        async def credit(sku: str):
            await items.bump(sku)
            runs.append(synod.current_run())
            await release.wait()

        api.post("/items/{sku}")(lambda: credit.send("b"))
        return items

    first, second = instance(drain_s=0 if is_late else PATIENCE_S), instance()
    async with serving(first.service) as client:
        await client.post("/items/a")
        await wait_until(lambda: runs, "the call")
        await first.service.begin_to_leave()
        closing = asyncio.create_task(first.service.close())
        if is_late:
            await closing
        release.set()
        await closing
    async with second.service:
        await second.service.run_calls(1000)
        assert (await second.values("b"), len(runs)) == ([1], 2 if is_late else 1)

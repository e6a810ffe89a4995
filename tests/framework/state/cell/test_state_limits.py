"""What callers get when state cannot be read or saved, when it is full, and when it expires."""

import asyncio
import contextlib

import httpx2
import pytest
from fastapi import FastAPI, HTTPException, Request

import synod
from client.client_systems import wait_until
from framework.service_kinds import both_kinds
from framework.state.state_world import (
    accept_generated_keys,
    intercept_next_commit,
    once,
    problem,
    serving,
    shop,
    shop_api,
)
from synod.formats.state import Layout
from synod.framework.service.retries import _lifetime
from synod.framework.shards._shard import Shard
from synod.framework.state.admin import StateAdmin
from synod.framework.state.cell import Quotas, _batches, _cell_commits, _cell_store
from synod.framework.state.commit import _store

LAYOUT = Layout("shop")


@pytest.fixture
def hurried(monkeypatch):
    """Let the background work of a store run every few milliseconds."""
    monkeypatch.setattr(_cell_store, "_REAP_S", 0.02)
    monkeypatch.setattr(_cell_store, "_REAPS_PER_QUOTA_CHECK", 1)


def interrupted_shop(interrupt, **options):
    """Return a shop with a write that calls `interrupt` after it has changed its state."""
    api = shop_api()

    @api.post("/items/{sku}/interrupted")
    def interrupted():
        synod.state()["stock"] = 99
        interrupt()

    return shop(api, **options)


def counting_shop(kind, **options):
    """Return a shop of either kind whose POST adds one to the number of an item, and whose GET shows it."""
    api = FastAPI()
    items = kind(api, **options)

    @api.post("/items/{sku}")
    async def change(sku: str):
        return {"n": await items.bump(sku)}

    @api.delete("/items/{sku}")
    async def delete(sku: str):
        if kind.has_tables:
            await items.items.delete(sku)
        else:
            synod.state().clear()

    api.get("/items/{sku}")(items.read)
    api.get("/health")(lambda: "ok")
    return items


def is_unavailable(response, kind):
    """A read of a table fails in its handler, and that response has no member `applied`."""
    if kind.has_tables and response.request.method == "GET":
        return response.status_code == 503
    return problem(response) == (503, "no")


async def stored_below(cell, directory):
    buckets = [f"{directory}/{name}" for name in await cell.children(directory)]
    return sum(map(len, await asyncio.gather(*map(cell.children, buckets))))


@pytest.mark.parametrize("fenced", [False, True])
@both_kinds
async def test_without_the_cell_keyed_requests_get_503_and_others_continue(
    kind, synod_cell, fenced, monkeypatch, caplog
):
    async with serving(counting_shop(kind, fenced=fenced).service, raise_app_exceptions=False) as client:
        await client.post("/items/a")
        synod_cell.cut(seconds=60)
        await wait_until(lambda: "Requests that use a table or a key get 503" in caplog.text, "the warning")
        with monkeypatch.context() as patch:
            patch.setattr(_batches, "REQUEST_S", 0.05)
            for response in await asyncio.gather(client.get("/items/a"), client.post("/items/a")):
                assert is_unavailable(response, kind)
                assert "the record /items/a could not be read" in response.json()["detail"]
        assert (await client.get("/health")).status_code == 200
        synod_cell.cut()
        assert (await client.get("/items/a")).json() == {"n": 1}


@both_kinds
async def test_a_read_that_arrives_during_shutdown_gets_503(kind, synod_cell):
    """The caller can retry at another instance. Closing the client takes long if the cell is unreachable."""
    service = counting_shop(kind).service
    async with serving(service, raise_app_exceptions=False) as client:
        await service.cell.close()
        assert is_unavailable(await client.get("/items/a"), kind)


async def test_a_write_whose_fence_is_gone_saves_neither_state_nor_response(synod_cell, monkeypatch):
    """The instance does not act on the loss before the save, so only the cell can reject the write."""
    other, has_responded, give_back = synod_cell.connect_blocking(), asyncio.Event(), Shard._give_back

    async def give_back_late(shard, lock):
        await has_responded.wait()
        await give_back(shard, lock)

    service = interrupted_shop(lambda: other.delete(synod.current_run().fence()), fenced=True)
    async with serving(service) as client:
        monkeypatch.setattr(Shard, "_give_back", give_back_late)
        try:
            response = await client.post("/items/a/interrupted", headers=once())
        finally:
            has_responded.set()
        assert problem(response) == (503, "no")
        assert "another process has taken over /items/a" in response.json()["detail"]
        assert (await service.state_of("/items/a"), await stored_below(service.cell, LAYOUT.answers)) == ({}, 0)


async def test_a_write_that_is_canceled_for_its_lost_fence_saves_neither_state_nor_response(synod_cell):
    """The handler was interrupted, so the instance cannot know what else it has done."""
    other = synod_cell.connect_blocking()

    def lose_fence():
        run = synod.current_run()
        other.delete(run.fence())
        asyncio.run(wait_until(lambda: run.is_key_lost, "the cancellation"))

    async with serving(service := interrupted_shop(lose_fence, fenced=True)) as client:
        response = await client.post("/items/a/interrupted", headers=once())
        assert problem(response) == (503, "perhaps")
        assert "another instance may own its key" in response.json()["detail"]
        assert (await service.state_of("/items/a"), await stored_below(service.cell, LAYOUT.answers)) == ({}, 0)


@pytest.mark.usefixtures("synod_cell")
@both_kinds
async def test_a_write_survives_a_lost_response_before_its_commit(kind, monkeypatch):
    """After a lost confirmation, the next commit first advances its receipt. An election can interrupt that too."""

    async def lose_reply(commit):
        await commit()
        raise synod.OutcomeUnknown("the connection was lost")

    async def set_and_lose_reply(*arguments, **options):
        patch.undo()
        lost.append(arguments)
        await lose_reply(lambda: service.cell.set(*arguments, **options))

    lost = []
    items = counting_shop(kind)
    async with serving(service := items.service) as client:
        intercept_next_commit(service.cell, lose_reply)
        assert (await client.post("/items/a")).status_code == 200
        with monkeypatch.context() as patch:
            patch.setattr(service.cell, "set", set_and_lose_reply)
            assert (await client.post("/items/a")).status_code == 200
        assert (len(lost), await items.stored()) == (1, {"n": 2})


@pytest.mark.usefixtures("synod_cell")
@pytest.mark.parametrize("is_resolved", [True, False])
@pytest.mark.parametrize("is_applied", [True, False])
@both_kinds
async def test_a_lost_confirmation_is_resolved_or_gets_502_and_a_retry_is_applied_once(
    kind, is_resolved, is_applied, monkeypatch
):
    async def lose(*_, **__):
        raise synod.OutcomeUnknown("the connection was lost")

    async def lose_reply(commit):
        if is_applied:
            await commit()
        if not is_resolved:
            patch.setattr(service.cell, "set", lose)
        await lose()

    items = counting_shop(kind)
    async with serving(service := items.service) as client:
        intercept_next_commit(service.cell, lose_reply)
        with monkeypatch.context() as patch:
            first = await client.post("/items/a", headers=once())
        assert first.json() == {"n": 1} if is_resolved else problem(first) == (502, "perhaps")
        assert (await client.post("/items/a", headers=once())).json() == {"n": 1}
        assert await items.stored() == {"n": 1}


async def test_znodes_that_someone_else_has_changed_are_reported(synod_cell):
    other = synod_cell.connect_blocking()
    async with serving(interrupted_shop(lambda: other.delete(LAYOUT.key_path("/items/a")))) as client:
        await client.post("/items/a")
        assert problem(await client.post("/items/a/interrupted")) == (503, "no")
        other.create(LAYOUT.key_path("/items/a"), b'{"stock": 5}')
        for response in (await client.get("/items/a"), await client.post("/items/a")):
            assert problem(response) == (500, "no")
            assert "was not written by synod" in response.json()["detail"]


@pytest.mark.usefixtures("synod_cell", "hurried")
@both_kinds
async def test_a_full_service_gets_507_and_disturbs_nothing_else(kind, caplog):
    service, other_service = counting_shop(kind).service, counting_shop(kind, name="other").service
    async with serving(service) as client, serving(other_service) as other:
        await Quotas(service.cell).change(LAYOUT.keys, entries_max=5, size_max=10_000)
        for sku in "abcd":
            await client.post(f"/items/{sku}")
        await wait_until(lambda: "almost full: it has 4 of 5 records" in caplog.text, "the warning")
        await client.post("/items/e")
        full = await client.post("/items/f", headers=once())
        assert problem(full) == (507, "no")
        assert "it has 5 of 5 records. Nothing was saved. Delete records" in full.json()["detail"]

        assert (await client.post("/items/a")).json() == {"n": 2}
        assert (await other.post("/items/f")).json() == {"n": 1}
        has_run = asyncio.Event()

        @synod.every(1)
        async def report():
            has_run.set()

        async with service.cell.lock("/locks/report"), synod.Jobs("shop", report):
            await has_run.wait()

        await client.delete("/items/a")
        assert (await client.post("/items/f", headers=once())).json() == {"n": 1}
    assert caplog.text.count("almost full") == 1


@pytest.mark.usefixtures("synod_cell")
@both_kinds
async def test_stored_responses_have_their_own_limit_which_generated_keys_do_not_use(kind):
    async with serving(service := counting_shop(kind, fenced=True).service) as client:
        await Quotas(service.cell).change(LAYOUT.answers, entries_max=1, size_max=10_000)
        async with httpx2.AsyncClient(transport=synod.Transport(service.cell)) as caller:
            assert [(await caller.post("http://shop/items/a")).json()["n"] for _ in range(3)] == [1, 2, 3]
        if not kind.has_tables:
            assert await stored_below(service.cell, LAYOUT.retries) == 3
        assert (await client.post("/items/a", headers=once())).json() == {"n": 4}
        full = await client.post("/items/a", headers=once("two"))
        assert problem(full) == (507, "no")
        assert "1 of 1 stored responses. Nothing was saved. Wait until" in full.json()["detail"]
        assert (await client.post("/items/a")).json() == {"n": 5}


@pytest.mark.usefixtures("synod_cell")
@pytest.mark.parametrize("is_gateway", [False, True], ids=["public port", "gateway"])
@both_kinds
async def test_a_visitors_reserved_key_counts_toward_the_quota_and_stays_idempotent(kind, is_gateway):
    """A gateway passes the visitor's headers on to the internal port."""
    async with contextlib.AsyncExitStack() as stack:
        client = await stack.enter_async_context(serving(service := counting_shop(kind, fenced=True).service))
        if is_gateway:
            gateway = httpx2.AsyncClient(transport=synod.Transport(service.cell), base_url="http://shop")
            client = await stack.enter_async_context(gateway)
        await Quotas(service.cell).change(LAYOUT.answers, entries_max=1, size_max=10_000)
        for key in ("synod-retry-1", "synod-retry-1", '"synod-retry-1"'):
            assert (await client.post("/items/a", headers=once(key))).json() == {"n": 1}
        for values in (
            [b"synod-retry-auto-2"],
            [b"synod-retry-synod-retry-2"],
            [b'\xa0""synod-retry-2"'],
            [b"SYNOD-RETRY-2"],
            [b"synod-retry-2", b"other"],
            [b'""', b"synod-retry-2"],
        ):
            response = await client.post("/items/a", headers=[(b"IDEMPOTENCY-key", value) for value in values])
            assert problem(response) == (507, "no"), values
        assert await stored_below(service.cell, LAYOUT.retries) == 0


@pytest.mark.usefixtures("synod_cell")
@both_kinds
async def test_a_reserved_key_in_a_trailer_is_not_used(kind):
    """uvicorn appends trailers to the headers of a request that has already started."""
    headers, sent = [(b"idempotency-key", b"")], []

    async def receive():
        if len(headers) > 1:
            await asyncio.Event().wait()
        headers.append((b"idempotency-key", b"synod-retry-1"))
        return {"type": "http.request", "body": b"a"}

    async def send(message):
        sent.append(message)

    async with serving(service := counting_shop(kind).service):
        scope = {"type": "http", "method": "POST", "path": "/items/a", "query_string": b"", "headers": headers}
        await service(scope, receive, send)
        assert sent[0]["status"] == 200
        assert await stored_below(service.cell, LAYOUT.retries) == 0


@pytest.mark.usefixtures("synod_cell")
async def test_a_handler_can_pass_on_its_own_generated_key_but_no_other():
    front, back = FastAPI(), FastAPI()

    @back.post("/items/{sku}")
    async def show(request: Request):
        return request.headers["idempotency-key"]

    @front.post("/items/{sku}")
    async def relay():
        own = synod.current_run().idempotency_key
        keys = own, f"{own}-pay", "synod-retry-1", "my-synod-retry-1"
        return [own, *[(await caller.post("http://back/items/a", headers=once(key))).json() for key in keys]]

    async with (
        synod.Service("front", front, key="/items/{sku}", state=True, fenced=True) as service,
        synod.Service("back", back, key="/items/{sku}"),
        httpx2.AsyncClient(transport=synod.Transport(service.cell)) as caller,
    ):
        own, *seen = (await caller.post("http://front/items/a")).json()
        assert own.startswith("synod-retry-")
        assert seen == [own, f"{own}-pay", "synod-visit-1", "my-synod-retry-1"]
        assert (await caller.post("http://front/items/a", headers=once("synod"))).json()[3] == "synod-visit-1"


@pytest.mark.usefixtures("synod_cell", "hurried")
@both_kinds
async def test_an_instance_deletes_the_responses_that_it_stored(kind, monkeypatch):
    monkeypatch.setattr(_store, "RESPONSE_KEPT_S", 0.0)
    monkeypatch.setattr(_cell_commits, "GRACE_S", 600.0)  # so that the cell does not do it
    monkeypatch.setattr(_lifetime, "RETRY_S", -139.99)
    accept_generated_keys(monkeypatch)
    async with serving(service := counting_shop(kind).service) as client:
        for key in ("one", _lifetime.GENERATED_KEY_PREFIX + "two"):
            await client.post("/items/a", headers=once(key))

        async def are_deleted():
            return not any([await stored_below(service.cell, one) for one in (LAYOUT.answers, LAYOUT.retries)])

        await wait_until(are_deleted, "the deletion of the responses")
        assert (await client.post("/items/a", headers=once())).json() == {"n": 3}


@pytest.mark.slow
async def test_keys_and_responses_expire_and_a_new_ttl_applies_from_the_next_change(synod_cell, caplog, monkeypatch):
    async def release(ttl_s, skus):
        async with serving(shop(state_ttl_s=ttl_s)) as client:
            for sku in skus:
                assert (await client.post(f"/items/{sku}", headers=once(f"{ttl_s}{skus}"))).status_code == 200

    async with synod_cell.connect() as cell:

        async def is_settled():
            left = [sku for sku in "abc" if await cell.exists(LAYOUT.key_path(f"/items/{sku}"))]
            return left == ["a", "b"] and not await stored_below(cell, LAYOUT.answers)

        monkeypatch.setattr(_store, "RESPONSE_KEPT_S", 1.0)
        monkeypatch.setattr(_cell_commits, "GRACE_S", 1.0)
        await release(None, "abc")
        assert "state_ttl_s" not in caplog.text
        await release(2, "bc")
        assert "the new lifetime (2 s) when its state next changes" in caplog.text
        await release(None, "b")
        assert "it keeps the old lifetime (2 s)" in caplog.text
        await wait_until(is_settled, "the expiry of the responses, and of the key that was last changed with a ttl")


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"state_ttl_s": 60}, "Pass state=True as well"),
        ({"state": True, "state_ttl_s": 0}, "state_ttl_s must be"),
        ({"state": {"stock": 0}}, "state must be True, False or a URL"),
        ({"state": "redis://:secret@host"}, "got a string that does not start with postgresql://$"),
    ],
)
def test_invalid_options_are_rejected(options, why):
    with pytest.raises(synod.UserError, match=why):
        synod.Service("shop", shop_api(), key="/items/{sku}", **options)


@pytest.mark.parametrize(
    ("other", "caught", "applied"),
    [("old", [], "perhaps"), ("bad", [synod.service.CallFailed], "perhaps"), ("new", [synod.NotApplied], "no")],
)
async def test_a_failed_save_after_a_keyed_function_may_have_been_applied(synod_cell, other, caught, applied):
    api, errors = shop_api(), []

    @api.post("/items/{sku}/take")
    async def take():
        try:
            await add(other)
        except synod.SynodError as error:
            errors.append(type(error))
        synod.state()["stock"] = 1

    service = shop(api)

    @service.writes(key="/items/{sku}")
    async def add(sku):
        if sku == "bad":
            raise HTTPException(409)
        synod.state()["stock"] = 5

    async with serving(service) as client:
        await client.post("/items/old")
        await StateAdmin(service.cell, "shop").in_cell.set_limits("keys", entries_max=1, size_max=None)
        response = await client.post("/items/a/take")
        assert (problem(response), errors) == ((507, applied), caught)
        assert ("synod-applied" in response.headers) == ("Nothing was saved" in response.text) == (applied == "no")
        assert await service.state_of("/items/old") == {"stock": 5 if other == "old" else 1}

"""The waiting writes of a key share commits in every store, and no response leaves before what it saw is durable."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio

import pytest
from pydantic import BaseModel

import synod
from _waiting import wait_until
from framework.service.keys.state.pipeline_world import Shop, outcomes
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options, zookeeper
from framework.state.state_world import serving, shop, shop_api
from synod.base import QuotaExceeded
from synod.formats.services import shard_of
from synod.framework.runs import Run
from synod.framework.service.keys.saving import _pipelining_hint
from synod.framework.service.keys.state import _pipeline
from synod.framework.state import RequestId
from synod.framework.state.commit import Committer

NO, PERHAPS = (503, "no"), (502, "perhaps")


@pytest.fixture
def world(synod_cell, monkeypatch):
    return Shop(monkeypatch)


@pytest.mark.parametrize("pipelined", [False, True])
async def test_only_the_option_makes_writes_share_commits(synod_cell, pipelined):
    app = shop(pipelined=pipelined)
    async with serving(app) as client:
        await asyncio.gather(*(client.post("/items/a") for _ in range(12)))
        assert await app.state_of("/items/a") == {"stock": 12}
        stat = await app.cell.exists(app._instance.storage.store.store.layout.key_path("/items/a"))
        assert stat.version < 6 if pipelined else stat.version == 11


@pytest.mark.parametrize("given", [{"pipelined": True}, {"pipelined": "false", "state": True}])
def test_a_mistaken_option_is_refused(given):
    with pytest.raises(synod.UserError, match="pipelined"):
        synod.Service("shop", shop_api(), key="/items/{sku}", **given)


@pytest.mark.parametrize("order", ["34240535", "34552043"])
async def test_duplicates_are_replayed(options, monkeypatch, order):
    world = Shop(monkeypatch, **options)
    async with world.running():
        await world.hold(*(world.post(key=n) for n in range(3)))
        ids = list(map(int, order))
        world.start(*(world.post(key=n) for n in ids))
        await wait_until(lambda: world.added >= 5)
        await world.stock()
        assert [response.json() for response in await world.release()] == [{"stock": n + 1} for n in [0, 1, 2, *ids]]
        assert world.sizes[1] >= 3
        assert (await world.post("?count=2", key=1)).status_code == 422


@pytest.mark.parametrize(
    ("error", "first", "later", "stock"),
    [
        (synod.NotApplied("no"), NO, NO, 1),
        (synod.OutcomeUnknown("lost"), PERHAPS, PERHAPS, 4),
        (QuotaExceeded("full"), (507, "no"), NO, 1),
    ],
)
async def test_each_member_of_a_failed_group_is_told_the_truth(world, monkeypatch, error, first, later, stock):
    monkeypatch.setattr(_pipeline, "UNSAVED_MAX", 5)
    async with world.running():
        await world.hold(*map(world.post, ["", "", "?count=-9", "", ""], range(5), strict=False))
        world.start(world.post())  # five writes are uncommitted, so its handler does not start
        assert (await world.stock(), await world.stock(), world.added) == (0, 0, 5)
        world.tasks.pop().cancel()
        assert outcomes(await world.release(None, error)) == [200, first, NO, later, later]
        assert await world.stock() == stock
        assert [(await world.post(key=n)).json()["stock"] for n in (1, 3, 4)] == [2, 3, 4]


async def test_a_handler_that_is_running_when_a_group_fails_saves_nothing(world):
    @world.api.post("/items/{sku}/slow")
    async def slow():
        synod.state()["stock"] += 1
        world.log.append(world.tasks[0])
        await asyncio.wait(world.log)

    async with world.running():
        await world.hold(world.post())
        world.start(world.post("/slow"))
        await wait_until(lambda: world.log)
        assert (outcomes(await world.release(synod.NotApplied("no"))), await world.stock()) == ([NO, NO], 0)


async def test_a_deposed_owner_does_not_keep_refusing(options, monkeypatch):
    world = Shop(monkeypatch, **options)
    async with world.running():
        await world.hold(world.post("?count=0"), world.post("?count=-1"))
        apply = Committer._apply

        async def restock_first(committer, group, outcomes):
            monkeypatch.setattr(Committer, "_apply", apply)
            await world.intrude(b'{"stock":5}')
            await apply(committer, group, outcomes)

        monkeypatch.setattr(Committer, "_apply", restock_first)  # the first group has begun
        assert outcomes(await world.release()) == [200, NO]


async def test_a_write_whose_response_exists_fails_with_those_behind_it(options, monkeypatch):
    world = Shop(monkeypatch, **options)
    async with world.running():
        await world.hold(*(world.post(key=n) for n in range(3)))
        await world.intrude(None, b"other", RequestId("1"))
        assert (outcomes(await world.release()), await world.stock()) == ([200, NO, NO], 1)


async def test_after_a_quota_error_each_write_gets_its_own_outcome(world):
    async with world.running():
        await world.store.quotas.change(world.store.layout.answers, entries_max=1000, size_max=10)
        await world.hold(world.post(key=0), world.post())
        assert outcomes(await world.release()) == [(507, "no"), NO]
        assert outcomes(await asyncio.gather(world.post(key=0), world.post())) == [(507, "no"), 200]


async def test_a_write_that_awaits_its_commit_still_counts_as_a_run(world):
    async with world.running():
        await world.hold(world.post(), world.post())
        shards = world.app._instance.ownership.shards
        queue = shards[shard_of("/items/a", len(shards))].queue
        assert queue.has_runs
        queue.lose_all("the test says so")
        assert (outcomes(await world.release()), await world.stock()) == ([(503, "perhaps")] * 2, 0)


async def test_a_write_with_another_token_loads_again(world):
    async with world.running():
        await world.hold(world.post())
        world.start(world.saver._pipelines.load(Run("/items/a", 1 << 60, lambda: 1.0), None))
        await world.stock()
        _, stage = await world.release(synod.NotApplied("no"))
        stage.close()
        assert stage.state == b"{}"


async def test_a_write_that_lost_its_key_cannot_use_the_fence_of_another(world):
    @world.api.post("/items/{sku}/lost")
    async def lost():
        synod.state()["stock"] = 99
        synod.current_run().lose("the test says so")

    async with world.running():
        await world.hold(world.post(), world.post(), world.post("/lost"))
        assert (outcomes(await world.release()), await world.stock()) == ([200, 200, NO], 2)


async def test_a_canceled_write_does_not_interrupt_its_group(world):
    async with world.running():
        await world.hold(world.post(), world.post())
        world.tasks.pop(0).cancel()
        assert (outcomes(await world.release()), await world.stock()) == ([200], 2)


async def test_models_renewals_and_deletions_share_a_group(options, monkeypatch):
    world = Shop(monkeypatch, **options)

    class Item(BaseModel):
        stock: int = 0

    @world.api.post("/items/{sku}/typed")
    def typed():
        synod.state(Item).stock += 10

    world.api.post("/items/{sku}/renew")(synod.renew_state)
    world.api.post("/items/{sku}/clear")(lambda: synod.state().clear())
    async with world.running():
        for paths, stock in [(["", "/clear", "/renew", "/typed", "", "/renew"], 11), (["/clear", "", "/clear"], 0)]:
            await world.hold(*map(world.post, paths))
            assert (set(outcomes(await world.release())), await world.stock()) == ({200}, stock)


async def test_the_largest_results_fit(world):
    @world.app.writes(key="/items/{sku}", wait_s=60)
    async def large(sku: str):
        synod.state().update(stock=synod.state().get("stock", 0) + 1, padding="x" * 65_000)
        return "y" * 60_000

    @world.api.post("/items/{sku}/call")
    async def call():
        return len(await large("a"))

    async with world.running():
        for _ in range(2):
            sent = [world.client.post(f"/items/{n}/call", headers={"Idempotency-Key": "k"}) for n in range(24)]
            assert (outcomes(await asyncio.gather(*sent)), await world.stock()) == ([200] * 24, 24)


@pytest.mark.parametrize(("store_s", "handler_s", "callers", "hints"), [(1, 0, 9, 1), (1, 5, 9, 0), (1, 0, 2, 0)])
async def test_a_queue_that_is_limited_by_commits_is_reported_once(
    synod_cell, monkeypatch, caplog, store_s, handler_s, callers, hints
):
    monkeypatch.setattr(_pipelining_hint, "WAITING_MIN", 2)
    monkeypatch.setattr(_pipelining_hint, "WRITES_MIN", 1)
    api, spent = shop_api(), []
    api.post("/items/{sku}/work")(lambda: spent.append(handler_s))
    app = shop(api)
    async with serving(app) as client:
        saver, store = app._instance.saver, app._instance.storage.store
        saver._hint.now, load = lambda: sum(spent), store.load
        store.load = lambda *arguments: spent.append(store_s) or load(*arguments)
        await asyncio.gather(*(client.post("/items/a/work") for _ in range(callers)))
    assert caplog.text.count("pipelined=True") == hints

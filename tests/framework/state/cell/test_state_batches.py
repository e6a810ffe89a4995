"""Concurrent writes share their requests to the cell, and each still gets its own state and its own outcome."""

import asyncio
from types import SimpleNamespace
from urllib.parse import quote

import pytest

import synod
from synod.base import NoAuth, state_znode_name
from synod.client import ACL, PERM_ADMIN
from synod.framework.state import RequestId
from synod.framework.state.cell._batches import MEMBERS_MAX
from synod.framework.state.location import StateOptions, open_store
from synod.framework.state.saves import saves_of
from synod.wire import FRAME_BYTES_MAX, OP_MULTI, OP_MULTI_READ, OP_SYNC

KEYS = [f"/items/{number}" for number in range(MEMBERS_MAX)]
HOLDER = SimpleNamespace(fence=lambda: "/fence")


@pytest.fixture
async def store(synod_cell):
    async with synod.Cell(synod_cell.hosts, session_timeout_ms=30_000) as cell:
        store = await open_store(StateOptions(None, None), cell, "shop")
        await cell.create("/fence")
        await (await store.load("/first", HOLDER, None)).save(b'{"a":1}', None)  # which also prepares the receipt
        yield store
        await store.close()


async def outcomes(calls):
    return await asyncio.gather(*calls, return_exceptions=True)


async def test_concurrent_writes_of_64_kib_share_their_requests(store, monkeypatch):
    def state_of(key):
        return b'{"a":"%s"}' % key.encode().ljust(65_536 - 8)

    def load_all():
        return asyncio.gather(*(store.load(key, HOLDER, RequestId("one")) for key in KEYS))

    sent, submit = [], store.store.cell.submit

    def counting(request, *arguments, **options):
        sent.append(request.op)
        return submit(request, *arguments, **options)

    monkeypatch.setattr(store.store.cell, "submit", counting)
    written = [(state_of(key), key.encode().ljust(16_384)) for key in KEYS]
    await asyncio.gather(*(entry.save(*both) for entry, both in zip(await load_all(), written, strict=True)))
    assert [(entry.state, entry.response) for entry in await load_all()] == written
    assert sent == [OP_SYNC, OP_MULTI_READ, OP_MULTI, OP_MULTI, OP_SYNC, OP_MULTI_READ], "they exceed one commit"


async def test_a_rejected_save_does_not_fail_the_others_and_is_not_applied_with_them(store):
    holders = [HOLDER, SimpleNamespace(fence=lambda: "/lost"), HOLDER]
    entries = [await store.load(key, holder, None) for key, holder in zip(KEYS, holders, strict=False)]
    first, lost, last = await outcomes(entry.save(b'{"a":1}', None) for entry in entries)
    assert (first, last) == (None, None)
    assert "another process has taken over /items/1" in str(lost)
    assert await outcomes(map(store.read, KEYS[:3])) == [b'{"a":1}', b"{}", b'{"a":1}']


async def test_a_key_that_cannot_be_read_does_not_fail_the_others(store):
    await store.store.cell.create(store.store.layout.key_path("/hidden"), acl=[ACL(PERM_ADMIN, "world", "anyone")])
    first, hidden, last = await outcomes(map(store.read, ["/a", "/hidden", "/b"]))
    assert (first, type(hidden), last) == (b"{}", NoAuth, b"{}")
    first, too_long = await outcomes(map(store.read, ["/a", "/" + "x" * FRAME_BYTES_MAX]))
    assert first == b"{}"
    assert "too large" in str(too_long)


@pytest.mark.parametrize("turns", [1, 2], ids=["before it is sent", "after it is sent"])
async def test_a_canceled_save_does_not_disturb_the_others_and_is_never_applied_after_the_next_load(store, turns):
    entries = [await store.load(key, HOLDER, None) for key in KEYS[:2]]
    canceled, other = (asyncio.create_task(entry.save(b'{"a":1}', None)) for entry in entries)
    for _ in range(turns):
        await asyncio.sleep(0)
    canceled.cancel()
    loaded = await store.load(KEYS[0], HOLDER, None)
    await other
    assert await store.read(KEYS[0]) == loaded.state


async def test_a_canceled_save_that_waits_behind_a_commit_is_never_applied_after_the_next_load(store):
    entries = [await store.load(key, HOLDER, None) for key in KEYS[:2]]
    saves = []
    for entry in entries:
        saves.append(asyncio.create_task(entry.save(b'{"a":1}', None)))
        for _ in range(2):
            await asyncio.sleep(0)
    saves[1].cancel()
    loaded = await store.load(KEYS[1], HOLDER, None)
    await saves[0]
    assert await store.read(KEYS[1]) == loaded.state


async def test_concurrent_saves_of_one_request_take_turns(store):
    state = saves_of(KEYS[0], await store.load(KEYS[0], HOLDER, None))

    async def add():
        state.state.copy.data["count"] = state.state.copy.data.get("count", 0) + 1
        await state.save()

    await asyncio.gather(add(), add(), add())
    assert await store.read(KEYS[0]) == b'{"count":3}'


def test_the_short_way_to_a_znode_name_gives_the_stored_name():
    for key in (f"/items/{chr(code)}" for code in range(0x250)):
        assert state_znode_name(key) == quote(key, safe="")

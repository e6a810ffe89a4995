"""The watches of prefixes share one connection and its searches, but neither delay nor mislead each other."""

import asyncio
import gc
import logging
from collections import Counter

import pytest

import synod
from _waiting import PATIENCE_S, wait_until
from client.client_systems import Relay
from framework.distributed_system.system_twins import NODES
from synod.base import QuotaExceeded
from synod.client.protocol._watches import WatchTable
from synod.framework.state.changes import _feed, _feed_marks, _key_tree, _watchers

ROOMS = [f"room{number}/" for number in range(80)]


@pytest.fixture
def clients(monkeypatch):
    """The clients that watches have created."""
    made, make = [], _watchers.another_client
    monkeypatch.setattr(_watchers, "another_client", lambda cell: made.append(make(cell)) or made[-1])
    return made


@pytest.fixture
def calls(monkeypatch):
    """Count the scans of feeds, and the events that they have handled."""
    counts = Counter()
    for name in "listings", "_on_event":

        def counted(*given, name=name, original=getattr(_feed_marks.Marks, name), **more):  # noqa: B008 - binds each name
            counts[name] += 1
            return original(*given, **more)

        monkeypatch.setattr(_feed_marks.Marks, name, counted)
    return counts


@pytest.fixture
def listings_per_wait(monkeypatch):
    """For each time that a feed has waited for the keys of some buckets, how often one of them was listed meanwhile.

    The total of all listings depends on timing, because feeds share a listing only if they need it at the same time.
    """
    listed, waits = Counter(), []
    list_keys, keys_in = _key_tree.list_keys, _key_tree.KeyTree.keys_in

    def counted(cell, bucket, *given, **more):
        listed[bucket] += 1
        return list_keys(cell, bucket, *given, **more)

    async def waiting(tree, buckets, prefix):
        before = listed.copy()
        keys = await keys_in(tree, buckets, prefix)
        waits.append(max(listed[bucket] - before[bucket] for bucket in buckets))
        return keys

    monkeypatch.setattr(_key_tree, "list_keys", counted)
    monkeypatch.setattr(_key_tree.KeyTree, "keys_in", waiting)
    return waits


@pytest.fixture
async def system(local_hosts, unique):
    async with synod.AsyncDistributedSystem(NODES, local_hosts, namespace=unique) as opened:
        yield opened


async def take(watch, count=1):
    async with asyncio.timeout(PATIENCE_S):
        return dict([await anext(watch) for _ in range(count)])


async def write_rooms(system, value):
    await system.write_many({f"{room}topic": value for room in ROOMS})


async def expect_rooms(watches, value):
    assert await asyncio.gather(*map(take, watches)) == [{f"{room}topic": value} for room in ROOMS]


async def miss(write, client, monkeypatch):
    """Write while a client gets no events."""
    with monkeypatch.context() as patch:
        patch.setattr(WatchTable, "fire", lambda _table, _event: [])
        await write
        await client.sync()


async def disconnect(client):
    has_noticed = asyncio.Event()
    client.add_listener(lambda _state: has_noticed.set())
    client._driver._protocol.transport.abort()
    await has_noticed.wait()


def instances(kind):
    gc.collect()
    return sum(type(found) is kind for found in gc.get_objects())


@pytest.mark.parametrize("fault", ["reconnect", "new session"])
async def test_many_watches_share_their_connections_and_searches(
    hosts, unique, fault, clients, calls, listings_per_wait, monkeypatch
):
    """Apache ZooKeeper accepts only 60 connections from a host."""
    async with synod.AsyncDistributedSystem(NODES, hosts, namespace=unique) as system:
        watches = [system.watch(prefix=room) for room in ROOMS]
        for value in "present", "changed":
            await write_rooms(system, value)
            await expect_rooms(watches, value)
        assert len(clients) == 1
        assert calls["_on_event"] == len(ROOMS), "an event goes only to the watches of its key"
        await miss(write_rooms(system, "missed"), clients[0], monkeypatch)
        if fault == "reconnect":
            await disconnect(clients[0])
        else:
            async with synod.connect(hosts, session=clients[0].session):
                pass
        await expect_rooms(watches, "missed")
        await write_rooms(system, None)
        await expect_rooms(watches, None)
        assert len(clients) < 10
        assert calls["listings"] <= 2 * len(ROOMS), "a feed scans once in each session"
        assert max(listings_per_wait) in (1, 2), "the listing that was under way, and one for all waiting feeds"
    assert all(client.is_closed for client in clients)


async def test_each_watch_gets_the_keys_of_its_prefix(system):
    """The watches begin together, so they share their listings. Some keys need escapes in the names of their znodes."""
    keys = ["a", "a/", "a/b", "a/b/c", "a%2F", "ab", "b", ".", "..", ".a", "=", "é", "é/ü", "\N{SNOWMAN}"]
    for prefixes in ["", "a", "a", "a/", "a/b/c", "a%", ".", "..", "=", "é"], ["a/b", "a/b/c", "a/"], ["..", ".", ".a"]:
        watches = [system.watch(prefix=prefix) for prefix in prefixes]
        for value in "present", "changed":
            await system.write_many(dict.fromkeys(keys, value))
            wanted = [{key: value for key in keys if key.startswith(prefix)} for prefix in prefixes]
            assert await asyncio.gather(*map(take, watches, map(len, wanted), strict=False)) == wanted


async def test_paused_and_closed_watches_leave_the_others_alone(system, clients):
    values = {f"job/{number}": [number] for number in range(40)}
    await system.write_many(values)
    paused = [system.watch(prefix="job/") for _ in range(_key_tree.READS_MAX + 1)]
    firsts = await asyncio.gather(*map(take, paused))
    watches = [system.watch(prefix="job/") for _ in range(3)]
    for watch in watches:
        assert await take(watch, len(values)) == values
    await watches.pop(0).aclose()
    await system.write("job/new", ["value"])
    for watch in watches:
        change = await take(watch)
        assert change == {"job/new": ["value"]}
        change["job/new"].clear()
    assert firsts[0] | await take(paused[0], len(values)) == values | {"job/new": ["value"]}
    for watch in *watches, *paused:
        await watch.aclose()
    await wait_until(lambda: clients[0].is_closed, "the last watch to close the connection")
    assert await take(system.watch(prefix="job/new")) == {"job/new": ["value"]}


async def test_scans_have_only_so_many_keys_in_flight(system, monkeypatch):
    """Otherwise they delay the other watches on a slow link. Small pages must still be read side by side."""
    await system.write_many(dict.fromkeys([f"job/{number}" for number in range(300)], 1))
    read, running, seen = _feed_marks.Marks.read, [], []

    async def counting(marks, keys):
        running.append(len(keys))
        seen.append([*running])
        try:
            return await read(marks, keys)
        finally:
            running.remove(len(keys))

    async def load(watch):
        return len([await anext(watch) for _ in range(300)])

    monkeypatch.setattr(_feed_marks.Marks, "read", counting)
    assert await asyncio.gather(*(load(system.watch(prefix="job/")) for _ in range(30))) == [300] * 30
    assert max(map(sum, seen)) <= 400
    assert max(map(len, seen)) > 4


async def test_a_shared_search_begins_at_the_oldest_gap(system, clients, monkeypatch):
    """The watch of `old` pauses, while the others complete rounds after the write that it has missed."""
    watches = {key: system.watch(prefix=key) for key in ("first", "old", "last")}
    for value in range(2):
        await system.write_many(dict.fromkeys(watches, value))
        await asyncio.gather(*map(take, watches.values()))
    await miss(system.write("old", "missed"), clients[0], monkeypatch)
    for value in range(2, 4):
        for key in "first", "last":
            await system.write(key, value)
            assert await take(watches[key]) == {key: value}
    await miss(system.write_many({"first": "missed", "last": "missed"}), clients[0], monkeypatch)
    await disconnect(clients[0])
    assert await asyncio.gather(*map(take, watches.values())) == [{key: "missed"} for key in watches]


async def test_closed_watches_leave_nothing_behind(system, clients):
    await write_rooms(system, 1)
    await take(lasting := system.watch(prefix="room0/"))
    before = instances(_feed_marks.Marks)
    watches = [system.watch(prefix=room) for room in ROOMS]
    await expect_rooms(watches, 1)
    del watches
    await wait_until(lambda: instances(_feed_marks.Marks) <= before, "the end of the feeds", patience_s=20)
    await system.write("room0/topic", 2)
    assert (await take(lasting), len(clients)) == ({"room0/topic": 2}, 1)


async def test_a_paused_watch_forgets_keys_that_came_and_went(system, clients, monkeypatch):
    monkeypatch.setattr(_feed, "BACKLOG_MAX", 5)
    watch = system.watch(prefix="job/")
    for value in range(2):
        await system.write_many({"job/changed": value, "job/deleted": value})
        await take(watch, 2)
    await system.write_many({"job/changed": "new", "job/deleted": None, "job/added": "new"})
    for value in "brief", None:
        await system.write_many({f"job/{number}": value for number in range(50)})
    await clients[0].sync()
    read, original = [], _feed_marks.Marks.read
    monkeypatch.setattr(_feed_marks.Marks, "read", lambda marks, keys: read.extend(keys) or original(marks, keys))
    assert await take(watch, 3) == {"job/changed": "new", "job/deleted": None, "job/added": "new"}
    assert len(read) < 10


async def test_a_refused_search_is_logged_and_replaced_by_a_scan(system, clients, monkeypatch, caplog):
    """A connection may watch only so many bytes of paths."""

    async def refuse(*_given, **_more):
        raise QuotaExceeded("too many watches")

    watches = [system.watch(prefix=room) for room in ROOMS]
    for value in "present", "changed":
        await write_rooms(system, value)
        await expect_rooms(watches, value)
    monkeypatch.setattr(_key_tree, "missed_events", refuse)
    await miss(write_rooms(system, "missed"), clients[0], monkeypatch)
    await disconnect(clients[0])
    await expect_rooms(watches, "missed")
    warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert 0 < sum("too many watches" in warning for warning in warnings) < 10


async def test_a_watch_that_is_closed_while_it_connects_leaves_that_to_the_next(local_hosts, unique, clients):
    async with (
        Relay(local_hosts) as relay,
        synod.AsyncDistributedSystem(NODES, relay.hosts, namespace=unique) as system,
    ):
        await system.write("key", 1)
        relay.hold_answers()
        watches = [system.watch(prefix="key") for _ in range(3)]
        steps = [asyncio.ensure_future(anext(watch, "ended")) for watch in watches]
        await wait_until(lambda: clients, "the first attempt to connect")
        await watches[0].aclose()
        relay.let_answers_go()
        assert await asyncio.gather(*steps) == ["ended", ("key", 1), ("key", 1)]
        waiting = asyncio.gather(*(anext(watch, "ended") for watch in watches))
    assert await waiting == ["ended"] * 3
    assert all(client.is_closed for client in clients)

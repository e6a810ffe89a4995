"""The cache: it shows the latest state soon after every change, also after a lost connection or session."""

import asyncio
import gc
import itertools

import pytest

from _waiting import wait_until
from client.client_systems import expire
from client.recipes.recipes_world import in_calm_world
from synod.base import NoAuth, QuotaExceeded, UserError
from synod.client import CREATOR_ACL, OPEN_ACL, Unavailable, connect
from synod.client.recipes import Cache, _cache
from synod.core.tree import _watches


async def test_a_view_shows_created_changed_and_deleted_znodes(hosts, client, root):
    """The view has the data by name; a path that does not exist is an empty view."""
    writer, reader = await client(hosts), await client(hosts)
    seen = []
    async with Cache(reader, root, on_change=lambda view: seen.append(dict(view))) as cache:
        assert cache.view == {}
        await writer.create(f"{root}/a", b"1", makepath=True)
        await cache.wait_until(lambda view: view == {"a": b"1"})
        stat = await writer.set(f"{root}/a", b"2")
        await writer.create(f"{root}/b", b"3")
        await cache.wait_until(lambda view: view == {"a": b"2", "b": b"3"})
        assert cache.stat("a") == stat
        await writer.delete(root, recursive=True)
        await cache.wait_until(lambda view: view == {})
        await writer.create(f"{root}/c", b"4", makepath=True)
        await cache.wait_until(lambda view: view == {"c": b"4"})
    assert seen[0] == {}
    assert seen[-1] == {"c": b"4"}
    assert all(one != other for one, other in itertools.pairwise(seen))


async def test_a_view_has_the_requested_depth(local_hosts, client, root):
    """It shows one level, two, or all of them, and its keys are relative paths."""
    cell = await client(local_hosts)
    await cell.create(f"{root}/a/b/c", b"", makepath=True)
    for depth, names in ((1, ["a"]), (2, ["a", "a/b"]), (None, ["a", "a/b", "a/b/c"])):
        async with Cache(cell, root, depth=depth) as cache:
            await cache.wait_until(lambda view, names=names: list(view) == names)
            assert cache.is_fresh


async def test_a_view_catches_up_after_a_lost_connection(local_hosts, relay, client, root):
    """While the cell cannot be reached, the view stays and is not fresh; then it shows the changes."""
    writer, reader = await client(local_hosts), await client(relay.hosts)
    await writer.create(f"{root}/a", b"1", makepath=True)
    async with Cache(reader, root) as cache:
        relay.cut()
        await wait_until(lambda: reader.state == "suspended", "the loss")
        await writer.set(f"{root}/a", b"2")
        await writer.create(f"{root}/b")
        assert cache.view == {"a": b"1"}
        assert not cache.is_fresh
        relay.mend()
        await cache.wait_until(lambda view: view == {"a": b"2", "b": b""})
        await wait_until(lambda: cache.is_fresh, "a fresh view")


async def test_a_view_outlives_its_session(hosts, client, root):
    """The new session sets its watches again."""
    writer, reader = await client(hosts), await client(hosts)
    await writer.create(f"{root}/a", b"1", makepath=True)
    async with Cache(reader, root) as cache:
        await expire(reader, hosts)
        await writer.set(f"{root}/a", b"2")
        await cache.wait_until(lambda view: view == {"a": b"2"})
        await writer.set(f"{root}/a", b"3")
        await cache.wait_until(lambda view: view == {"a": b"3"})


async def test_a_view_that_stopped_leaves_no_watcher(local_hosts, client, root):
    """Nothing of it stays in the client."""
    cell = await client(local_hosts)
    await cell.create(f"{root}/a/b", makepath=True)
    async with Cache(cell, root, depth=None) as cache:
        await cache.wait_until(lambda view: "a/b" in view)
        assert len(cell._session.watches)
    assert not len(cell._session.watches)
    await cell.set(f"{root}/a", b"later")
    assert cache.view["a"] == b""


async def test_a_cancelled_start_of_a_view_leaves_no_task_and_no_watcher(relay, client, root):
    """The start is cancelled before the first view is there."""
    cell = await client(relay.hosts)
    cache = Cache(cell, root)
    relay.hold_answers()
    starting = asyncio.create_task(cache.start())
    await wait_until(lambda: cache._task is not None, "the beginning")
    following = cache._task
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert following.cancelled()
    relay.let_answers_go()
    await cell.sync("/")
    assert not len(cell._session.watches)


async def test_a_view_ends_quietly_with_its_client(local_hosts, client, root):
    """The client is closed while a change is being read: the view stays, and no error is logged."""
    cell = await client(local_hosts)
    await cell.create(f"{root}/a", b"1", makepath=True)
    cache = Cache(cell, root)
    await cache.start()
    await cell.close()
    cache.mark("a", data=True)
    await cache._task
    assert cache.view == {"a": b"1"}
    with pytest.raises(UserError, match="closed"):
        await Cache(cell, root).start()


async def test_a_caller_that_waits_for_a_view_gets_an_error_when_it_stops(local_hosts, client, root):
    """This holds if the view was stopped or its client closed; started again, it shows the present state."""
    cell, writer = await client(local_hosts), await client(local_hosts)
    await writer.create(f"{root}/a", b"1", makepath=True)
    cache = Cache(cell, root)
    for end in (cache.stop, cell.close):
        await cache.start()
        assert cache.view == {"a": b"1"}
        waiting = asyncio.create_task(cache.wait_until(lambda view: "leader" in view))
        await asyncio.sleep(0)
        await end()
        with pytest.raises(Unavailable, match="no longer updated"):
            await asyncio.wait_for(waiting, 10)
        with pytest.raises(Unavailable, match="no longer updated"):
            await cache.wait_until(lambda view: "leader" in view)
        assert not cache.is_fresh


async def test_a_view_that_is_started_again_shows_the_present_state(local_hosts, client, root):
    """It includes changes from the time when it was stopped, and later ones."""
    cell = await client(local_hosts)
    await cell.create(f"{root}/a", b"1", makepath=True)
    cache = Cache(cell, root)
    async with cache:
        assert cache.view == {"a": b"1"}
    await cell.set(f"{root}/a", b"2")
    async with cache:
        assert cache.view == {"a": b"2"}
        await cell.set(f"{root}/a", b"3")
        await asyncio.wait_for(cache.wait_until(lambda view: view == {"a": b"3"}), 10)


@pytest.mark.parametrize("kind", [ValueError, asyncio.CancelledError])
async def test_an_error_in_on_change_does_not_stop_the_updates(local_hosts, client, root, kind):
    """Each error goes to the event loop's exception handler."""
    cell = await client(local_hosts)
    heard = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: heard.append(context["exception"]))

    def on_change(_view):
        raise kind("a bug")

    async with Cache(cell, root, on_change=on_change) as cache:
        for names in ("a", "ab", "abc"):
            await cell.create(f"{root}/{names[-1]}", makepath=True)
            await asyncio.wait_for(cache.wait_until(lambda view, names=names: "".join(view) == names), 10)
    assert [type(error) for error in heard] == [kind] * 4


async def test_every_callback_may_be_a_coroutine_function(local_hosts, client, root):
    """It is run as a task, and its errors are reported like those of any other callback."""
    cell, told, failed = await client(local_hosts), [], []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: failed.append(str(context["exception"])))

    def called(name):
        async def callback(*_args):
            await asyncio.sleep(0)
            told.append(name)
            raise ValueError(name)

        return callback

    async def has_a(view):
        await asyncio.sleep(0)
        return "a" in view

    await cell.create(root)
    cell.add_listener(called("listener"))
    await cell.get(root, watch=called("watch"))
    lock = cell.lock(f"{root}-lock")
    await lock.acquire()
    lock._lease.on_lost(called("on_lost"))
    async with Cache(cell, root, on_change=called("on_change")) as cache:
        waiting = asyncio.ensure_future(cache.wait_until(has_a))
        await cell.set(root, b"1")
        await wait_until(lambda: set(told) == {"watch", "on_change"}, "the callbacks")
        assert not waiting.done()
        await cell.create(f"{root}/a", b"1")
        assert await waiting == {"a": b"1"}
    await cell.close()
    await wait_until(lambda: {"listener", "on_lost"} <= set(told), "the callbacks of the end")
    await wait_until(lambda: sorted(failed) == sorted(told), "the errors")


async def test_a_view_that_an_acl_hides_for_some_time_is_updated_later(local_hosts, client, root, monkeypatch):
    """No watch fires when a znode may be read again, so the view retries, and is not fresh until then."""
    monkeypatch.setattr(_cache, "HIDDEN_AGAIN_S", 0.02)
    owner, reader = await client(local_hosts), await client(local_hosts)
    await owner.add_auth("digest", "owner:secret")
    await owner.create(f"{root}/a", b"1", makepath=True)
    async with Cache(reader, root) as cache:
        await owner.set_acl(f"{root}/a", CREATOR_ACL)
        await owner.set_acl(root, CREATOR_ACL)
        cache.mark("a", data=True)
        await asyncio.wait_for(cache.wait_until(lambda view: view == {}), 10)
        await owner.set(f"{root}/a", b"2")
        cache.mark("", data=False)
        with pytest.raises(NoAuth):
            await asyncio.wait_for(cache.wait_until(lambda view: view == {"a": b"2"}), 10)
        assert not cache.is_fresh
        await owner.set_acl(root, OPEN_ACL)
        await owner.set_acl(f"{root}/a", OPEN_ACL)
        await wait_until(lambda: cache.view == {"a": b"2"} and cache.is_fresh, "the view")


async def test_a_directory_that_is_created_again_is_watched_again(local_hosts, client, root, monkeypatch):
    """It does not exist when its children are read, and exists again when its own data is read."""
    reader, writer = await client(local_hosts), await client(local_hosts)
    await writer.create(f"{root}/a/x", b"1", makepath=True)
    children, gone = reader.children_stat, []

    async def just_then(path, **options):
        if path != f"{root}/a" or gone:
            return await children(path, **options)
        gone.append(path)
        await writer.delete(path, recursive=True)
        try:
            return await children(path, **options)
        finally:
            await writer.create(path)
            await writer.create(f"{path}/x", b"2")
            await reader.sync(path)

    async with Cache(reader, root, depth=2) as cache:
        monkeypatch.setattr(reader, "children_stat", just_then)
        await writer.create(f"{root}/a/y")
        await asyncio.wait_for(cache.wait_until(lambda view: view == {"a": b"", "a/x": b"2"}), 10)
        await writer.create(f"{root}/a/z")
        await asyncio.wait_for(cache.wait_until(lambda view: "a/z" in view), 10)


async def test_a_directory_with_more_znodes_than_can_be_watched_is_refused(local_hosts, client, root, monkeypatch):
    """A retry would get the same error."""
    cell = await client(local_hosts)
    transaction = cell.transaction()
    transaction.create(root)
    for number in range(100):
        transaction.create(f"{root}/{number}")
    await transaction.commit()
    monkeypatch.setattr(_watches, "WATCHES_PER_CONNECTION_MAX", 50)
    monkeypatch.setattr(_cache, "_ZNODES_MAX", 50)
    with pytest.raises(QuotaExceeded):
        await Cache(cell, root).start()


async def test_a_wait_that_times_out_leaves_nothing(local_hosts, client, root):
    """A long poll on a view that never changes would fill the memory."""

    def futures():
        gc.collect()
        return sum(issubclass(type(one), asyncio.Future) for one in gc.get_objects())  # `isinstance` wakes lazy objects

    async with Cache(await client(local_hosts), root) as cache:
        before = futures()
        for _ in range(200):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await cache.wait_until(lambda _: False)
        assert futures() < before + 100


def test_a_view_is_shown_though_its_znodes_change_all_the_time():
    """Some znode is always marked. The first view comes, and a change of a quiet znode shows soon."""

    async def main(hosts, _world):
        async with connect(hosts) as writer, connect(hosts) as reader:
            get = reader.get

            async def get_outdated(path, **options):
                got = await get(path, **options)
                if path == "/group/busy":
                    await reader.set(path, b"busy")  # the event comes before the answer
                    await writer.create(f"{path}/n", sequential=True)
                return got

            reader.get = get_outdated
            await writer.create("/group/rate", b"100", makepath=True)
            await writer.create("/group/busy")
            async with asyncio.timeout(1), Cache(reader, "/group") as cache:
                assert cache.view["rate"] == b"100"
                await writer.set("/group/rate", b"200")
                await cache.wait_until(lambda view: view["rate"] == b"200")

    in_calm_world(main)


def test_a_stat_is_that_of_the_value_in_the_view():
    """A write on the condition of that version must not undo a change that the view does not show yet."""

    async def main(hosts, _world):
        async with connect(hosts) as writer, connect(hosts) as reader:
            await writer.create("/group/count", b"0", makepath=True)
            async with Cache(reader, "/group") as cache:

                async def count():
                    for number in range(1, 100):
                        await asyncio.gather(
                            writer.set("/group/count", b"%d" % number), writer.create("/group/n", sequential=True)
                        )

                counting = asyncio.create_task(count())
                while not counting.done():
                    assert int(cache.view["count"]) == cache.stat("count").version
                    await asyncio.sleep(0.0002)

    in_calm_world(main)

"""The finding about a long wait advises a break, so it must tell a new holder from one that may be stuck."""

import asyncio

from page_world import replica

import synod
from _waiting import wait_until
from synod.server._status import host_status
from synod.server.page import AuthorizedView, DashboardState, LogEvents, _routes
from synod.server.page._lock_troubles import LONG_MS
from synod.server.page._time_slice import TimeSlice


async def test_a_long_wait_says_that_the_lock_has_just_changed_hands(tmp_path):
    async def no_probes():
        return []

    async def is_called_new(wall_ms):
        host = running.server.host
        view = AuthorizedView(host.replica.tree, [], host_status(host), wall_ms)
        shared = DashboardState(LogEvents(), lambda _: asyncio.sleep(0), no_probes)
        now = await _routes._now(view, await shared.locks.scan(view.tree, wall_ms, TimeSlice()), shared)
        [finding] = [one for one in now["troubles"] if one["id"].startswith("lock-wait")]
        return "less than a minute ago" in str(finding)

    async def has_clock_advanced():
        await cell.set("/lock", b"")
        return (await cell.exists("/lock")).mtime > queued_ms

    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        paths = [await cell.create("/lock/x__lock__", ephemeral=True, sequential=True, makepath=True) for _ in range(3)]
        queued_ms = (await cell.exists(paths[-1])).ctime
        await wait_until(has_clock_advanced, "the next millisecond")
        await cell.delete(paths[0])
        assert await is_called_new(queued_ms + LONG_MS)
        assert not await is_called_new(queued_ms + 100 * LONG_MS)

"""The API as users see it: the effect of each call on every system, and what each error says about the outcome."""

import asyncio
import gc
import subprocess
import sys
import threading

import pytest
import uvloop

import synod
from _waiting import PATIENCE_S, wait_for, wait_until
from client.client_systems import ManualClock, Relay, expire, wait_for_children
from synod.base import (
    MILLISECOND,
    SECOND,
    BadVersion,
    ConfigError,
    ConnectionLoss,
    LockLost,
    NodeExists,
    NoNode,
    NotApplied,
    NotEmpty,
    OperationTimeout,
    OutcomeUnknown,
    SessionExpired,
    SynodError,
    UserError,
)
from synod.client import Cell, Check, Create, Delete, SetData, Unavailable
from synod.client.znodes import _watch

TIMEOUT_MS = 8_000
LEASE = TIMEOUT_MS * 1_000 * 15 // 16


# -- the ten lines ----------------------------------------------------------------------------------------


async def test_the_api_in_ten_lines(hosts, root):
    """Connect, create, get, set, exists, children, watch, multi, lock, elect and delete work on every system."""
    async with synod.connect(hosts) as cell:
        assert await cell.create(root, b"1") == root
        data, stat = await cell.get(root)
        assert (data, stat.version) == (b"1", 0)
        assert (await cell.set(root, b"2", version=0)).version == 1
        assert (await cell.exists(root)).data_length == 1
        assert await cell.exists(f"{root}/none") is None
        first, second = await cell.multi([Create(f"{root}/a"), SetData(root, b"3")])
        assert (first, second.version) == (f"{root}/a", 2)
        assert await cell.create(f"{root}/b-", sequential=True, ephemeral=True) == f"{root}/b-0000000001"
        assert await cell.children(root) == ["a", "b-0000000001"]
        change = await anext(cell.watch(root))
        assert (change.data, change.gap) == (b"3", False)
        async with cell.lock(f"{root}/lock") as lock, cell.elect(f"{root}/election", identifier="me") as leadership:
            assert leadership.token > lock.fencing_token > 0
            assert await leadership.leader() == "me"
        await cell.delete(root, recursive=True)
        assert await cell.exists(root) is None


def test_the_api_in_ten_lines_for_threads(hosts, root):
    """The same calls work in their blocking form."""
    with synod.BlockingCell(hosts) as cell:
        assert cell.state == "connected"
        assert cell.create(root, b"1") == root
        data, stat = cell.get(root)
        assert (data, stat.version) == (b"1", 0)
        assert cell.set(root, b"2", version=0).version == 1
        assert cell.exists(f"{root}/none") is None
        first, second = cell.multi([Create(f"{root}/a"), SetData(root, b"3")])
        assert (first, second.version) == (f"{root}/a", 2)
        assert cell.children(root) == ["a"]
        changes = cell.watch(root)
        assert next(changes).data == b"3"
        cell.set(root, b"4")
        assert next(changes).data == b"4"
        changes.close()
        names = cell.watch(root, children=True)
        assert next(names).children == ("a",)
        names.close()
        with cell.lock(f"{root}/lock") as lock, cell.elect(f"{root}/election", identifier="me") as leadership:
            assert leadership.token > lock.fencing_token > 0
            assert lock.is_valid
            assert leadership.leader() == "me"
        cell.delete(root, recursive=True)
        cell.sync(root)
        assert cell.exists(root) is None


def test_the_public_names_are_few_sorted_and_loaded_when_used():
    """`import synod` loads no submodule, and every name in `__all__` exists."""
    assert synod.__all__ == sorted(synod.__all__)
    assert all(getattr(synod, name) is not None for name in synod.__all__)
    with pytest.raises(AttributeError, match="no attribute 'locl'"):
        _ = synod.locl
    rooms = "import sys, synod; print([name for name in sys.modules if name.startswith('synod.')])"
    loaded = subprocess.run([sys.executable, "-c", rooms], capture_output=True, text=True, check=True).stdout
    assert loaded.strip() == "[]"


# -- znodes -----------------------------------------------------------------------------------------------


async def test_requests_are_carried_out_in_the_order_of_the_calls(hosts, client, root):
    """Without waiting in between, each read returns what the write before it has written."""
    cell = await client(hosts)
    await cell.create(root, b"")
    calls = []
    for n in range(20):
        calls += [cell.set(root, b"%d" % n), cell.get(root)]
    results = await asyncio.gather(*calls)
    assert [data for data, _ in results[1::2]] == [b"%d" % n for n in range(20)]


async def test_a_multi_is_applied_as_a_whole_or_not_at_all(hosts, client, root):
    """One refused change refuses all; the error says which one, and that none was applied."""
    cell = await client(hosts)
    await cell.create(root, b"1")
    with pytest.raises(NodeExists, match=r"not applied, because operation 2 of 3 failed"):
        await cell.multi([SetData(root, b"2"), Create(root), Delete(root)])
    with pytest.raises(BadVersion, match="the transaction was not applied"):
        await cell.multi([Check(root, 7), Delete(root)])
    assert (await cell.get(root))[0] == b"1"
    async with cell.transaction() as transaction:
        transaction.check(root, version=0).set(root, b"2").create(f"{root}/a").delete(f"{root}/a")
    assert [type(result).__name__ for result in transaction.results] == ["NoneType", "Stat", "str", "NoneType"]
    assert (await cell.get(root))[0] == b"2"


async def test_a_check_that_fails_is_named(hosts, client, root):
    """The error names each change of a multi as its caller knows it."""
    cell = await client(hosts)
    with pytest.raises(NoNode, match=f"not applied, because operation 1 of 2 failed: check {root}/none: "):
        await cell.multi([Check(f"{root}/none"), Create(f"{root}/other")])


async def test_ephemerals_end_with_close_and_survive_detach(hosts, client, root):
    """`close` ends the session at once; a client that resumes it with the result of `detach` has the ephemerals."""
    observer, cell = await client(hosts), await client(hosts)
    await observer.create(root)
    await cell.create(f"{root}/e", ephemeral=True)
    resumed = await client(hosts, session=await cell.detach())
    assert await observer.children(root) == ["e"]
    await resumed.close()
    await wait_for_children(observer, root, 0)


async def test_a_client_moves_to_another_replica_by_itself(local_hosts, client, root):
    """When the connection to one address breaks, the session goes on at another one, with its ephemerals."""
    async with Relay(local_hosts) as first, Relay(local_hosts) as second:
        cell = await client(f"{first.hosts},{second.hosts}")
        before = cell.session
        await cell.create(root, ephemeral=True)
        (first if before.address == first.hosts else second).cut()
        await wait_until(lambda: cell.state == "connected" and cell.session.address != before.address, "a move")
        assert cell.session_id == before.id
        assert (await cell.exists(root)).ephemeral_owner == before.id
        await cell.close()


# -- watching ---------------------------------------------------------------------------------------------


async def test_a_watch_reports_every_change_or_a_gap(hosts, client, root):
    """Each create, set and delete is reported; if a change was missed, the next one has `gap`."""
    cell, writer = await client(hosts), await client(hosts)
    changes = cell.watch(root)
    assert (await anext(changes)).stat is None
    await writer.create(root, b"1")
    told = await anext(changes)
    assert (told.data, told.gap) == (b"1", False)
    await writer.set(root, b"2")
    told = await anext(changes)
    assert (told.data, told.gap) == (b"2", False)
    for data in (b"3", b"4", b"5"):
        await writer.set(root, data)
    await cell.sync(root)
    told = await anext(changes)
    assert (told.data, told.gap) == (b"5", True)
    await writer.delete(root)
    told = await anext(changes)
    assert (told.data, told.stat, told.gap) == (None, None, False)
    await changes.aclose()
    assert not len(cell._session.watches)


async def test_a_watch_goes_on_after_a_step_that_timed_out(local_hosts, client, root):
    """No change is lost by a cancelled step, and the iterator ends only when the client is closed."""
    cell, writer = await client(local_hosts), await client(local_hosts)
    changes = cell.watch(root)
    for turns in range(30):
        step = asyncio.ensure_future(anext(changes))
        for _ in range(turns):
            await asyncio.sleep(0)
        step.cancel()
        await asyncio.wait({step})
    await writer.create(root, b"1")
    while (await anext(changes)).data != b"1":
        pass
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(changes), 0.01)
    await writer.set(root, b"2")
    told = await anext(changes)
    assert (told.data, told.gap) == (b"2", False)
    waiting = asyncio.ensure_future(anext(changes, None))
    await asyncio.sleep(0)
    await changes.aclose()
    assert await waiting is None
    assert not len(cell._session.watches)


async def test_a_watch_whose_loop_was_left_is_removed(local_hosts, client, root):
    """A loop that is left with `break` does not close the iterator."""
    cell = await client(local_hosts)
    async for _ in cell.watch(root):
        break
    gc.collect()
    await wait_until(lambda: not len(cell._session.watches), "the end of the watch")


async def test_a_watch_reports_the_names_of_the_children(hosts, client, root):
    """With `children`, each change has the sorted names."""
    cell, writer = await client(hosts), await client(hosts)
    await writer.create(root)
    changes = cell.watch(root, children=True)
    assert (await anext(changes)).children == ()
    await writer.create(f"{root}/b")
    told = await anext(changes)
    assert (told.children, told.gap) == (("b",), False)
    await writer.multi([Create(f"{root}/a"), Create(f"{root}/c")])
    await cell.sync(root)
    assert (await anext(changes)).children == ("a", "b", "c")


async def test_a_watch_outlives_its_session_and_ends_with_its_client(local_hosts, client, root):
    """Changes while there was no session are reported; closing the client ends the loop."""
    cell, writer = await client(local_hosts), await client(local_hosts)
    await writer.create(root, b"1")
    seen = []

    async def follow():
        async for change in cell.watch(root):
            seen.append(change.data)

    following = asyncio.create_task(follow())
    await wait_until(lambda: seen == [b"1"], "the first state")
    await expire(cell, local_hosts)
    await writer.set(root, b"2")
    await wait_until(lambda: seen == [b"1", b"2"], "the change")
    await cell.close()
    await asyncio.wait_for(following, 60)


def test_a_blocking_watch_ends_with_its_client(local_hosts, root):
    """The thread that waits for the next change goes on."""
    cell = synod.BlockingCell(local_hosts)
    begun, seen = threading.Event(), []

    def follow():
        for change in cell.watch(root):
            seen.append(change.data)
            begun.set()

    thread = threading.Thread(target=follow, daemon=True)
    thread.start()
    assert begun.wait(10)
    cell.close()
    thread.join(10)
    assert not thread.is_alive()
    assert seen == [None]


def test_closing_a_client_wakes_the_threads_that_wait(local_hosts, root):
    """Otherwise they would wait without end for an event loop that has stopped."""
    with synod.BlockingCell(local_hosts) as holder, holder.lock(root):
        cell = synod.BlockingCell(local_hosts)
        told = []

        def wait(call):
            try:
                call()
            except SynodError as error:
                told.append(error)

        calls = [cell.lock(root).acquire, cell.lock(root).acquire, lambda: cell.run(asyncio.Event().wait())]
        threads = [threading.Thread(target=wait, args=(call,), daemon=True) for call in calls]
        for thread in threads:
            thread.start()
        while len(holder.children(root)) < 3:
            pass
        cell.close()
        for thread in threads:
            thread.join(10)
        assert len(told) == 3
        assert any(isinstance(error, ConnectionLoss) for error in told)  # a call that had begun has an unknown outcome
        assert len(holder.children(root)) == 1


# -- errors -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda cell, root: cell.get(f"{root}/none"), NoNode),
        (lambda cell, root: cell.set(f"{root}/none", b""), NoNode),
        (lambda cell, root: cell.delete(f"{root}/none"), NoNode),
        (lambda cell, root: cell.children(f"{root}/none"), NoNode),
        (lambda cell, root: cell.create(f"{root}/none/below"), NoNode),
        (lambda cell, root: cell.create(root), NodeExists),
        (lambda cell, root: cell.set(root, b"", version=3), BadVersion),
        (lambda cell, root: cell.delete(f"{root}/a", version=3), BadVersion),
        (lambda cell, root: cell.delete(root), NotEmpty),
    ],
)
async def test_a_refused_request_says_that_nothing_was_changed(hosts, client, root, call, error):
    """The error names the operation and the path, says that nothing was changed, and what to do."""
    cell = await client(hosts)
    await cell.create(f"{root}/a", makepath=True)
    with pytest.raises(error, match=rf"{root}.*Nothing was changed\. [A-Z]") as raised:
        await call(cell, root)
    assert isinstance(raised.value, NotApplied)


async def test_a_write_in_flight_on_a_lost_connection_has_an_unknown_outcome(local_hosts, relay, client, root):
    """It raises OutcomeUnknown, as it may have been applied; reads are repeated."""
    cell, direct = await client(relay.hosts), await client(local_hosts)
    await direct.create(root, b"1")
    relay.hold_answers()
    write, read = asyncio.create_task(cell.set(root, b"2")), asyncio.create_task(cell.get(root))

    async def written():
        return (await direct.get(root))[0] == b"2"

    await wait_until(written, "the write")
    relay.cut()
    relay.mend()
    with pytest.raises(ConnectionLoss, match=r"may or may not have been applied. Read the current state") as raised:
        await write
    assert isinstance(raised.value, OutcomeUnknown)
    assert (await read)[0] == b"2"


async def test_a_write_that_times_out_has_an_unknown_outcome(local_hosts, relay, client, root):
    """It may have been applied; a read that times out has changed nothing."""
    cell, direct = await client(relay.hosts), await client(local_hosts)
    await direct.create(root, b"1")
    relay.hold_answers()
    with pytest.raises(OperationTimeout, match="may have been applied"):
        await cell.set(root, b"2", timeout=0.05)
    with pytest.raises(Unavailable, match="Nothing was changed"):
        await cell.get(root, timeout=0.05)
    relay.let_answers_go()
    assert (await cell.get(root))[0] == b"2"


async def test_without_a_replica_nothing_was_sent(local_hosts, relay, client, root):
    """The error comes within the timeout, and says that nothing was changed and why no replica could be reached."""
    cell, direct = await client(relay.hosts), await client(local_hosts)
    await direct.create(root, b"1")
    relay.cut()
    await wait_until(lambda: cell.state == "suspended", "the loss")
    with pytest.raises(Unavailable, match="Nothing was changed") as raised:
        await cell.set(root, b"2", timeout=0.05)
    assert isinstance(raised.value, NotApplied)
    relay.mend()
    await cell.wait_connected(timeout=10)
    assert (await cell.get(root))[0] == b"1"
    relay.cut()
    with pytest.raises(Unavailable, match=r"Nothing was sent. Check that the cell is running"):
        await synod.connect(relay.hosts, timeout=0.2)
    with pytest.raises(Unavailable, match="Nothing was sent"):
        await asyncio.to_thread(synod.BlockingCell, relay.hosts, timeout=0.2)


async def test_a_write_of_an_expired_session_is_not_sent_in_the_next_one(local_hosts, relay, client, root):
    """It fails with an error that names the session; reads go on in the new session."""
    cell, direct = await client(relay.hosts), await client(local_hosts)
    await direct.create(root, b"1")
    await cell.create(f"{root}/e", ephemeral=True)
    states = []
    cell.add_listener(states.append)
    old = cell.session
    relay.cut()
    await wait_until(lambda: cell.state == "suspended", "the loss")
    write = asyncio.create_task(cell.set(root, b"2"))
    read = asyncio.create_task(cell.get(root))
    await asyncio.sleep(0)
    async with synod.connect(local_hosts, session=old):
        pass  # closing this second client ends the session
    relay.mend()
    with pytest.raises(SessionExpired, match=r"its ephemeral znodes are gone. The request was not sent") as raised:
        await write
    assert f"{old.id:#x}" in str(raised.value)
    assert (await read)[0] == b"1"
    assert states == ["suspended", "expired", "connecting", "connected"]
    assert cell.session_id not in (0, old.id)
    assert await direct.children(root) == []


async def test_every_system_ends_a_session_in_the_same_way(hosts, client, root):
    """The client gets a new session, its ephemerals are deleted, and it works on."""
    cell, direct = await client(hosts), await client(hosts)
    await cell.create(f"{root}/e", ephemeral=True, makepath=True)
    old = cell.session_id
    await expire(cell, hosts)
    assert cell.session_id != old
    await wait_for_children(direct, root, 0)
    await cell.create(f"{root}/e", ephemeral=True)
    assert (await direct.exists(f"{root}/e")).ephemeral_owner == cell.session_id


def test_a_thread_whose_lock_was_lost_gets_an_error_at_the_end(local_hosts, root):
    """The thread cannot be cancelled, so `check` raises during the body, and `with` at its end."""

    def lose(cell, lock):
        asyncio.run_coroutine_threadsafe(expire(cell.cell, local_hosts), cell._loop).result(20)
        assert not lock.held
        with pytest.raises(LockLost):
            lock.check()

    with synod.BlockingCell(local_hosts) as cell:
        with pytest.raises(LockLost, match="use fencing tokens"), cell.lock(root) as lock:
            lose(cell, lock)
        with cell.lock(root) as lock:
            lock.release()


async def test_a_client_that_is_not_open_sends_nothing(local_hosts, root):
    """Calls raise before the client is started, and after it is closed."""
    cell = synod.connect(local_hosts)
    with pytest.raises(UserError, match="not started"):
        await cell.get(root)
    await cell.close()
    async with synod.connect(local_hosts) as cell:
        pass
    with pytest.raises(UserError, match="closed"):
        await cell.get(root)
    await cell.close()


@pytest.mark.abandons_sockets
def test_a_closed_client_stays_closed(local_hosts, root):
    """This holds on every event loop; and its locks are not held, even if the loop has ended without `close`."""

    def close_and_start_again(*, ends_first):
        cell = synod.connect(local_hosts)
        lock = cell.lock(root)

        async def live():
            await cell.start()
            assert await lock.acquire()
            if not ends_first:
                ending = asyncio.create_task(cell.close())
                await asyncio.sleep(0)
                with pytest.raises(Unavailable, match="was closed"):
                    await cell.start()
                await ending

        async def come_again():
            await cell.close()
            assert not lock.held
            assert not lock.is_valid
            with pytest.raises(LockLost):
                lock.check()
            with pytest.raises(Unavailable, match="was closed"):
                await cell.start()

        asyncio.run(live())
        if ends_first:
            asyncio.run(come_again())

    close_and_start_again(ends_first=False)
    close_and_start_again(ends_first=True)


def test_only_an_acquire_looks_at_the_callers_stack(local_hosts, root, monkeypatch):
    """It finds out which request the thread serves, which takes longer the deeper the stack is."""
    looks = []
    monkeypatch.setattr("synod.client.fences._lock_owner._job_of_pool", lambda: looks.append(1))
    with synod.BlockingCell(local_hosts) as cell:
        lock = cell.lock(root)
        cell.create(f"{root}-other")
        cell.exists("/")
        assert not looks
        with lock:
            assert len(looks) == 2  # for the owner of the lock, and for that of its fence


def test_a_blocking_client_that_is_garbage_collected_ends_its_session(local_hosts, root):
    """No caller can delete its ephemeral znodes any more, so they go at once, and not only at the end of the process."""
    cell = synod.BlockingCell(local_hosts, session_timeout_ms=60_000)
    cell.create(root, ephemeral=True)
    del cell
    gc.collect()
    with synod.BlockingCell(local_hosts) as other:
        wait_for(lambda: other.exists(root) is None, "the end of the session", 30)


def test_a_generator_that_the_clients_thread_closes_releases_what_it_holds(local_hosts, root):
    """Garbage collection runs in any thread. That of the client cannot wait for the release of a lock or an item."""
    with synod.BlockingCell(local_hosts) as cell, synod.BlockingCell(local_hosts) as other:
        queue = synod.BlockingQueue(cell, f"{root}/queue")
        queue.put(b"job")

        def hold():
            with cell.lock(f"{root}/lock"), queue.take():
                yield

        async def close():
            holding.close()

        holding = hold()
        next(holding)
        cell.run(close())
        assert other.lock(f"{root}/lock").acquire(timeout=30)
        assert synod.BlockingQueue(other, f"{root}/queue").take(timeout=30).data == b"job"


def test_a_blocking_client_whose_loop_cannot_run_raises(local_hosts, monkeypatch):
    """This is the second client where an unknown library has replaced the threads: it must not wait without end."""
    loop = asyncio.new_event_loop()

    def refuse():
        raise RuntimeError("Cannot run the event loop while another loop is running")

    monkeypatch.setattr(loop, "run_forever", refuse)
    monkeypatch.setattr(asyncio, "new_event_loop", lambda: loop)
    with pytest.raises(UserError, match="cannot start another event loop"):
        synod.BlockingCell(local_hosts)


def test_a_blocking_client_that_cannot_be_used_says_why(local_hosts, root):
    """A closed client, a call from its own thread and malformed addresses raise at once, and never deadlock."""
    threads = set(threading.enumerate())
    with pytest.raises(ConfigError):
        synod.BlockingCell("127.0.0.1:many")
    assert set(threading.enumerate()) <= threads  # threads of earlier tests may end at any time
    with synod.BlockingCell(local_hosts) as cell:
        heard = []

        async def block():
            with pytest.raises(UserError, match="own client") as raised:
                cell.get(root)
            heard.append(raised.value)

        cell.run(block())
        assert heard
    with pytest.raises(UserError, match=r"is closed. Nothing was sent"):
        cell.get(root)
    cell.close()


# -- the lease --------------------------------------------------------------------------------------------


async def test_a_lease_counts_from_the_send_time_of_the_last_answered_ping(relay, client, root, monkeypatch):
    """Answers to requests do not renew it, and the arrival time of the ping's answer does not matter."""
    clock = ManualClock()
    begun = clock.monotonic()
    cell = await client(relay.hosts, session_timeout_ms=TIMEOUT_MS, clock=clock)
    lease = cell.lease("the test")
    assert cell.lease_deadline == begun + LEASE
    clock.advance(SECOND)
    assert await cell.exists(root) is None
    assert cell.lease_deadline == begun + LEASE
    relay.hold_answers()
    clock.advance(SECOND)
    sent = clock.monotonic()
    await wait_until(lambda: cell._session._alive.pings, "a ping")
    clock.advance(3 * SECOND)
    assert cell.lease_deadline == begun + LEASE
    deadlines = []
    alive = type(cell._session._alive)
    prolong = alive.prolong

    def recorded(self, since):
        prolong(self, since)
        deadlines.append(self.lease_deadline)

    # Record every deadline: the next ping is due already, and its answer may follow before the test checks.
    monkeypatch.setattr(alive, "prolong", recorded)
    relay.let_answers_go()
    await wait_until(lambda: deadlines, "its answer")
    assert deadlines[0] == sent + LEASE
    left = cell.lease_deadline - clock.monotonic()
    assert lease.left == left / SECOND
    clock.advance(left)
    assert lease.left == 0
    with pytest.raises(LockLost, match="did not respond in time"):
        lease.check()
    assert lease.lost.is_set()


def test_a_deadline_that_has_passed_is_met_on_uvloop_too(local_hosts):
    """On uvloop, the handle of a timer that is due at once does not know its time."""

    async def rely_twice_on_an_overdue_session() -> None:
        clock = ManualClock()
        async with Cell(local_hosts, session_timeout_ms=TIMEOUT_MS, clock=clock) as cell:
            clock.advance(TIMEOUT_MS * MILLISECOND // 2)
            first, second = cell.lease("one"), cell.lease("another")
            await wait_until(lambda: cell.lease_deadline > clock.monotonic() + LEASE // 2, "the answer to a ping")
            assert not first.lost.is_set()
            assert not second.lost.is_set()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(rely_twice_on_an_overdue_session())


async def test_a_lease_that_lapsed_stays_lost_though_the_session_lives(local_hosts, relay, client):
    """When the cell answers too late, the old lease stays lost, and a new one is good."""
    clock = ManualClock()
    cell = await client(relay.hosts, session_timeout_ms=TIMEOUT_MS, clock=clock)
    lease, session_id = cell.lease("the test"), cell.session_id
    relay.cut()
    await wait_until(lease.jeopardy.is_set, "jeopardy")
    clock.advance(LEASE)
    await wait_until(lease.lost.is_set, "the loss")
    assert cell.lease("too late").lost.is_set()
    relay.mend()
    # Advance the clock slowly, so that an attempt to connect ends before half of the timeout is over.
    await wait_until(lambda: clock.advance(SECOND // 50) or cell.state == "connected", "the cell again")
    assert cell.session_id == session_id
    assert lease.lost.is_set()
    assert not cell.lease("after the reconnect").lost.is_set()


async def test_a_watch_reports_another_state_with_the_same_version(monkeypatch, client, root):
    """A restore sets versions back, so that a later write reaches the same one again."""
    with synod.local() as local:
        cell = await client(local.hosts)
        await cell.create(root, b"bad")
        read = _watch._read

        async def after_a_restore(*arguments, **options):
            change = await read(*arguments, **options)
            return change._replace(stat=change.stat._replace(version=0, cversion=0))

        monkeypatch.setattr(_watch, "_read", after_a_restore)
        data, names = cell.watch(root), cell.watch(root, children=True)
        await asyncio.gather(anext(data), anext(names))
        await cell.set(root, b"mended")
        await cell.create(f"{root}/new")
        async with asyncio.timeout(PATIENCE_S):
            assert (await anext(data)).data == b"mended"
            assert (await anext(names)).children == ("new",)
        await cell.close()

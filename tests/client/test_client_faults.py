"""A client with faults and limits, on virtual time; tests that need a real process or thread are at the end."""

import asyncio
import contextlib
import errno
import gc
import inspect
import itertools
import signal
import socket
import subprocess
import sys
import threading
import types
from dataclasses import replace
from functools import partial

import pytest
from client_calls import CALLS, prepare

import synod
import synod.core.tree._watches as watches_module
from _waiting import PATIENCE_S, wait_until
from client.client_systems import (
    Relay,
    end_raised_at,
    interrupted,
    left_in,
    raised_at,
    raised_twice,
    without_collections,
)
from synod.base import (
    AuthFailed,
    BadArguments,
    ConnectionLoss,
    LocalProtocolError,
    NoAuth,
    NodeExists,
    OperationTimeout,
    SynodError,
    UserError,
)
from synod.client import ACL, OPEN_ACL, PERM_READ, Cell, Create
from synod.client._internal import SessionOptions
from synod.client.locks._claim import claim, tick_of
from synod.recipes import BlockingDoubleBarrier, BlockingQueue
from synod.sim import Plan, run
from synod.wire import CREATE_EPHEMERAL, CREATE_SEQUENTIAL

SLOW = replace(Plan.calm(replicas=1), delay=50_000)
"""A plan in which a round trip takes at least a tenth of a second."""


def simulate(main, *, plan: Plan | None = None, seconds: float = 5) -> None:
    """Run `main(hosts, process)` in a simulated world; `process.cut(seconds)` disconnects it for up to that time."""

    def scenario(world) -> None:
        process = []
        process.append(world.process(main, world.hosts, process))

    outcome = run(scenario, seed=1, plan=plan or Plan.calm(replicas=1), seconds=seconds, patience=600)
    assert outcome.violation is None, outcome.violation


def time_here() -> float:
    return asyncio.get_running_loop().time()


def test_a_request_that_is_sent_with_a_watch_gets_its_whole_timeout():
    """A watch has no deadline. The request must not count from the last request that had one."""

    async def main(hosts, _):
        async with synod.connect(hosts, timeout=3) as cell, contextlib.aclosing(cell.watch("/a")) as changes:
            await cell.create("/a")
            await asyncio.sleep(4)
            await asyncio.gather(anext(changes), cell.set("/a", b"new"))

    simulate(main, plan=SLOW)


# -- leaving ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("cancelled", [True, False])
def test_detach_leaves_no_waiting_contender_behind(cancelled):
    """Other clients would wait behind it for as long as the resumed session lives."""

    async def main(hosts, _):
        async with synod.connect(hosts) as other:
            cell = await synod.connect(hosts)
            kept = cell.lock("/kept")
            await kept.acquire()
            async with other.lock("/a"):
                waiting = asyncio.create_task(cell.lock("/a").acquire())
                await asyncio.sleep(1)
                if cancelled:
                    waiting.cancel()
                    await asyncio.wait({waiting})
                info = await cell.detach()
                await asyncio.wait({waiting})
                assert len(await other.children("/a")) == 1
            async with synod.connect(hosts, session=info) as resumed:
                assert resumed.session_id == info.id
                assert not await other.lock("/kept").acquire(blocking=False), "the resumed session still holds the lock"

    simulate(main)


def eager(loop, work, **options):
    """As `asyncio.eager_task_factory` of Python 3.12: the first step of a task runs before it is returned."""
    try:
        waits_for = work.send(None)
    except StopIteration as ended:
        done = loop.create_future()
        done.set_result(ended.value)
        return done
    return asyncio.Task(_go_on(work, waits_for), loop=loop, **options)


async def _go_on(work, waits_for):
    """Return a real coroutine: since Python 3.12 a task accepts nothing else."""
    return await _rest(work, waits_for)


@types.coroutine
def _rest(work, waits_for):
    yield waits_for
    return (yield from work)


async def test_a_client_with_eager_tasks_retries_a_connection_that_failed_at_once(relay, client, monkeypatch):
    """This happens when no file descriptor is free, or an interface is down for a moment."""
    cell = await client(relay.hosts)
    loop = asyncio.get_running_loop()
    connects, failures = loop.create_connection, []

    async def create_connection(*args, **options):
        if len(failures) < 3:
            failures.append(args)
            raise OSError(errno.EMFILE, "Too many open files")
        return await connects(*args, **options)

    monkeypatch.setattr(loop, "create_connection", create_connection)
    loop.set_task_factory(eager)
    relay.cut()
    relay.mend()
    try:
        await wait_until(lambda: len(failures) == 3 and cell.state == "connected", "the next connection", every_s=0.01)
    finally:
        loop.set_task_factory(None)


@pytest.mark.parametrize("leave", [Cell.close, Cell.detach])
def test_a_watch_ends_with_its_client_though_no_replica_answers(leave):
    """The iterator ends as documented, without an error."""

    async def main(hosts, process):
        cell = await synod.connect(hosts, session_timeout_ms=4_000, timeout=2)
        seen = []

        async def follow():
            async for change in cell.watch("/a"):
                seen.append(change)

        following = asyncio.create_task(follow())
        await asyncio.sleep(1)
        process[0].cut(20)
        await asyncio.sleep(3)
        asking = asyncio.create_task(follow())  # still waits for its first answer
        await asyncio.sleep(0)
        await leave(cell)
        await asyncio.wait_for(asyncio.gather(following, asking), 1)
        assert len(seen) == 1

    simulate(main)


def test_a_watch_tells_of_states_that_were_left_out_during_a_reconnect():
    """The replica sums up what happened meanwhile in one event, as if that had been the only change."""

    async def main(hosts, _):
        async with synod.connect(hosts) as writer, synod.connect(hosts) as cell:
            await writer.create("/a", b"1")
            changes = cell.watch("/a")
            await anext(changes)
            cell._driver._protocol.transport.abort()
            await writer.set("/a", b"2")
            await writer.delete("/a")
            told = await anext(changes)
            assert (told.stat, told.gap) == (None, True)
            cell._driver._protocol.transport.abort()
            await writer.create("/a", b"3")
            await writer.delete("/a")
            await writer.create("/a", b"4")
            told = await anext(changes)
            assert (told.data, told.gap) == (b"4", True)
            await writer.set("/a", b"5")
            assert not (await anext(changes)).gap

    simulate(main)


def test_credentials_that_are_too_large_end_the_start_at_once():
    """Otherwise the client would connect and lose the connection again without end."""

    async def main(hosts, _):
        began = time_here()
        with pytest.raises(BadArguments, match="credentials are too large"):
            await synod.connect(hosts, auth=[("digest", "u:" + "x" * 1_100_000)])
        assert time_here() - began < 2

    simulate(main)


async def test_a_watch_of_a_client_that_was_not_started_raises(local_hosts):
    """Otherwise the caller would wait for changes that never come."""
    with pytest.raises(UserError, match="not started"):
        await anext(synod.connect(local_hosts).watch("/a"))


async def test_a_client_learns_that_another_one_has_ended_their_shared_session(hosts, client, root):
    """Its ephemerals are gone, so it must not go on as if it had them."""
    first = await client(hosts)
    states = []
    first.add_listener(states.append)
    await first.create(root, ephemeral=True)
    async with synod.connect(hosts, session=first.session):
        pass
    await wait_until(lambda: "expired" in states, "the end of the session", every_s=0.01)


# -- programs and outages ---------------------------------------------------------------------------------


def test_a_program_whose_every_turn_is_long_keeps_its_session():
    """Every timer of its event loop is late. It works between two awaits, or its C code keeps other threads waiting."""

    async def main(hosts, process):
        async with synod.connect(hosts, session_timeout_ms=4_000) as cell, cell.lock("/a") as lock:
            for _ in range(20):
                process[0].pause(0.5)
                await asyncio.sleep(0)
            assert lock.is_valid

    simulate(main)


def test_calls_that_fail_in_an_outage_leave_nothing_in_memory():
    """Otherwise a busy program would run out of memory, or ask the cell for all of it when that is back."""

    async def main(hosts, process):
        async with synod.connect(hosts, session_timeout_ms=4_000) as cell:
            await cell.create("/a")
            run = await cell.claim("/job", due=1.0)
            await run.end()
            process[0].cut(1_000)
            await wait_until(lambda: cell.state == "suspended", every_s=0.01)
            for _ in range(10):
                with contextlib.suppress(SynodError):
                    await cell.set("/a", bytes(1_000), timeout=0.1)
                assert not await cell.lock("/lock").acquire(timeout=0.1)
                with contextlib.suppress(SynodError):
                    await claim(
                        cell,
                        "/job",
                        tick_of(2.0, apart=0, again=False, by="", schedule=None, revision=None),
                        known=run.known,
                        limit=0.1,
                    )
            assert not cell._session.waiting
            assert not cell._background
            assert not cell._state_waiters

    simulate(main, seconds=30)


# -- one caller's error does not affect others ------------------------------------------------------------


def test_refused_credentials_raise_at_the_start():
    """Without the credentials the cell would apply other permissions than the caller expects."""

    async def main(hosts, _):
        with pytest.raises(AuthFailed):
            await synod.connect(hosts, auth=[("digest", "me:secret"), ("kerberos", "me:secret")])
        async with synod.connect(hosts, auth=[("digest", "me:secret")]) as cell:
            assert "digest" in [identity.scheme for identity in await cell.who_am_i()]

    simulate(main)


def test_a_callback_that_raises_stops_neither_the_others_nor_the_client():
    """The error goes to the event loop's exception handler."""

    async def main(hosts, process):
        logged, called = [], []
        asyncio.get_running_loop().call_exception_handler = logged.append

        def broken() -> None:
            raise RuntimeError("a bug of the user's")

        cell = await synod.connect(hosts, session_timeout_ms=4_000)
        lease = cell.lease("my work")
        lease.on_lost(broken)
        lease.on_lost(lambda: called.append(1))
        process[0].cut(6)
        await asyncio.sleep(20)
        lease.on_lost(broken)
        assert (called, len(logged), cell.state) == ([1], 2, "connected")
        await cell.close()

    simulate(main)


@pytest.mark.requires("pure")  # the constants of a compiled module cannot be changed
def test_any_number_of_paths_can_be_watched_one_after_the_other(monkeypatch):
    """A replica limits the watches of a connection; watches that have ended must not count."""
    monkeypatch.setattr(watches_module, "WATCHES_PER_CONNECTION_MAX", 20)

    async def main(hosts, _):
        async with synod.connect(hosts) as cell:
            for i in range(100):
                changes = cell.watch(f"/order-{i}")
                await anext(changes)
                await changes.aclose()

    simulate(main)


def test_any_number_of_children_is_deleted():
    """A client limits its waiting requests, so the children are deleted in portions."""

    async def main(hosts, _):
        async with synod.connect(hosts) as cell:
            cell._session.options = SessionOptions(in_flight_requests_max=10, waiting_requests_max=600)
            await cell.create("/many")
            for at in range(0, 2_000, 500):
                await cell.multi([Create(f"/many/{i}") for i in range(at, at + 500)])
            await cell.create("/many/7/below")
            await cell.delete("/many", recursive=True)
            assert await cell.exists("/many") is None

    simulate(main)


def test_ensure_path_accepts_an_existing_znode_without_permission():
    """`ensure_path` succeeds if the znode exists, even if this client may not write to its parent."""

    async def main(hosts, _):
        async with synod.connect(hosts) as cell:
            await cell.create("/apps/mine", makepath=True)
            await cell.set_acl("/apps", [ACL(PERM_READ, "world", "anyone")])
            await cell.ensure_path("/apps/mine")
            with pytest.raises(NoAuth):
                await cell.ensure_path("/apps/other")

    simulate(main)


# -- timeouts and cancellation ----------------------------------------------------------------------------

TIMED = {name for name in CALLS if "timeout" in inspect.signature(getattr(Cell, name)).parameters} - {"elect", "lock"}


@pytest.mark.parametrize("plan", [SLOW, None])
def test_a_timeout_holds_for_the_whole_call(plan):
    """It limits the whole call, however many requests that needs, and whether the cell answers slowly or never."""

    async def main(hosts, process):
        async with synod.connect(hosts, session_timeout_ms=20_000) as cell:
            deep = "/d" * 40
            await prepare(cell, "/a")
            await cell.create(f"/deep{deep}", makepath=True, timeout=100)
            calls = {
                "add_auth": lambda: cell.add_auth("digest", "me:secret", timeout=1),
                "create": lambda: cell.create(f"/a{deep}", makepath=True, timeout=1),
                "create_stat": lambda: cell.create_stat(f"/b{deep}", makepath=True, timeout=1),
                "delete": lambda: cell.delete("/deep", recursive=True, timeout=1),
                "ensure_path": lambda: cell.ensure_path(f"/e{deep}", timeout=1),
                "multi": lambda: cell.multi([], timeout=1),
                "set": lambda: cell.set("/a", b"", timeout=1),
                "set_acl": lambda: cell.set_acl("/a", synod.client.OPEN_ACL, timeout=1),
                "wait_connected": lambda: cell.wait_connected(timeout=1),
                "who_am_i": lambda: cell.who_am_i(timeout=1),
            }
            for name in TIMED - calls.keys():
                calls[name] = lambda name=name: getattr(cell, name)("/a", timeout=1)
            if plan is None:
                process[0].cut(1_000)
            for name, call in calls.items():
                begun = time_here()
                with contextlib.suppress(SynodError):
                    await call()
                taken = time_here() - begun
                assert taken < 1.2, (name, taken)

    simulate(main, plan=plan, seconds=40)


async def test_a_host_name_may_resolve_to_several_replicas(local_hosts, monkeypatch):
    """The client tries each of its addresses."""
    port = int(local_hosts.rpartition(":")[2])
    asked = []

    def resolve(host, port, **_options):
        asked.append(host)
        return [(2, 1, 6, "", (address, port)) for address in ("127.0.0.9", "127.0.0.8", "127.0.0.1")]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    for _ in range(4):
        async with synod.connect(f"cell.test:{port}") as cell:
            assert cell.session.address == f"cell.test:{port}"
    assert asked[0] == "cell.test"


def test_a_cancelled_read_does_not_remove_the_watch_of_another_one():
    """Both reads have the same watcher, and were in flight together."""

    async def main(hosts, _):
        async with synod.connect(hosts) as cell, synod.connect(hosts) as other:
            await cell.create("/a")
            heard = []
            watcher = heard.append
            first = asyncio.create_task(cell.get("/a", watch=watcher))
            await asyncio.sleep(0.01)
            second = asyncio.create_task(cell.get("/a", watch=watcher))
            await first
            second.cancel()
            await asyncio.wait({second})
            await other.set("/a", b"1")
            await cell.sync("/a")  # the event comes first
            assert len(heard) == 1

    simulate(main, plan=SLOW)


@pytest.mark.parametrize("scheme", ["digest", "kerberos"], ids=["cancelled", "refused"])
def test_a_session_survives_a_failed_attempt_to_resume_it(scheme):
    """It keeps its locks, and the next client can resume it."""

    async def main(hosts, _):
        async with synod.connect(hosts) as other:
            for wait_ms in range(0, 500, 50):
                owner = await synod.connect(hosts)
                assert await owner.lock("/a").acquire()
                info = await owner.detach()
                resuming = asyncio.create_task(synod.connect(hosts, session=info, auth=[(scheme, "a:b")]).start())
                if scheme == "digest":
                    await asyncio.sleep(wait_ms / 1_000)
                    resuming.cancel()
                with contextlib.suppress(AuthFailed, asyncio.CancelledError):
                    await resuming
                    break  # the client had connected before the cancellation
                assert not await other.lock("/a").acquire(blocking=False)
                async with synod.connect(hosts, session=info) as resumed:
                    assert resumed.session_id == info.id

    simulate(main, plan=SLOW, seconds=30)


# -- ephemerals of cancelled callers ----------------------------------------------------------------------


def test_cleaning_up_after_a_cancelled_create_spares_a_new_ephemeral(monkeypatch):
    """The answer to the delete was lost, and another client has created a new znode at the same path."""

    async def main(hosts, _):
        async with synod.connect(hosts) as cell, synod.connect(hosts) as other:
            delete = cell.delete

            async def lose_answer(path):
                monkeypatch.undo()
                await delete(path)
                await other.create(path, b"other", ephemeral=True)
                raise ConnectionLoss("the answer was lost")

            monkeypatch.setattr(cell, "delete", lose_answer)
            creating = asyncio.create_task(cell.create("/a", ephemeral=True))
            await asyncio.sleep(0)
            creating.cancel()
            await wait_until(lambda: cell.delete != lose_answer, every_s=0.01)
            await wait_until(lambda: not cell._background, every_s=0.01)
            assert (await other.get("/a"))[0] == b"other"

    simulate(main)


@pytest.mark.parametrize("sequential", [True, False])
def test_an_ephemeral_of_a_cancelled_caller_is_deleted_though_the_answer_is_lost(sequential):
    """One that another caller has created at the same path stays, also if it was lost at the same time."""

    async def main(hosts, _):
        async with synod.connect(hosts) as other, synod.connect(hosts) as cell:

            def make(path):
                return asyncio.create_task(cell.create(path, b"me", ephemeral=True, sequential=sequential))

            for at in range(0, 300, 30):
                cancelled, both, live = make("/a"), make("/b"), make("/b")
                await asyncio.sleep(at / 1_000)
                cancelled.cancel()
                both.cancel()
                cell._driver._protocol.transport.abort()
                await asyncio.wait({cancelled, both, live})
                known = set()
                if cancelled.cancelled():
                    known = {await cell.create("/a", b"me", ephemeral=True, sequential=sequential)}
                await wait_until(lambda: not cell._background, every_s=0.01)
                await other.sync()
                left = {f"/{name}" for name in await other.children("/")} - {"/zookeeper"}
                if cancelled.cancelled():
                    assert {path for path in left if path.startswith("/a")} == known
                if live.exception() is None:
                    assert live.result() in left
                for path in left:
                    await other.delete(path)

    simulate(main, plan=replace(SLOW, replicas=3), seconds=40)  # one replica closes no connection that stands still


@pytest.mark.parametrize("in_transaction", [True, False])
def test_a_call_that_follows_a_cancelled_one_creates_its_own_ephemeral(in_transaction):
    """Else it would be told that the znode exists, find its own session and value there, and rely on what is deleted then."""

    async def main(hosts, _):
        async with synod.connect(hosts) as cell:

            async def register():
                if in_transaction:
                    await cell.transaction().create("/a", b"me", ephemeral=True).commit()
                else:
                    await cell.create("/a", b"me", ephemeral=True)

            for turns in range(12):
                first = asyncio.create_task(register())
                for _ in range(turns):
                    await asyncio.sleep(0)
                first.cancel()
                try:
                    await register()
                except NodeExists:
                    pytest.fail("the znode of the cancelled call was in the way")
                await wait_until(lambda: not cell._background, every_s=0.01)
                await cell.delete("/a")

    simulate(main)


def test_a_claim_that_follows_a_cancelled_one_gets_the_tick():
    """Else it would be told that the job runs elsewhere, while the cancelled claim is given back: nobody would run it."""

    async def main(hosts, _):
        async with synod.connect(hosts) as cell:
            for due in range(1, 31):
                first = asyncio.create_task(cell.claim("/job", due=due))
                await asyncio.sleep(due / 5_000)
                first.cancel()
                await asyncio.wait({first})
                run = await cell.claim("/job", due=due) if first.cancelled() else first.result()
                if run is None:
                    pytest.fail(f"nobody runs the job of {due}")
                await run.end()

    simulate(main)


def test_a_try_that_follows_a_cancelled_one_gets_the_free_lock():
    """The place of the cancelled call is still there, and nobody holds the lock."""

    async def main(hosts, _):
        async with synod.connect(hosts) as cell:
            for at in range(30):
                first = asyncio.create_task(cell.lock("/lock").acquire())
                await asyncio.sleep(at / 5_000)
                first.cancel()
                await asyncio.wait({first})
                lock = cell.lock("/lock")
                if first.cancelled() and not await lock.acquire(blocking=False):
                    pytest.fail("a free lock was refused")
                await lock.release()
                if not first.cancelled():
                    return

    simulate(main)


# -- threads and programs ---------------------------------------------------------------------------------


class Interrupted(Exception):
    """Raised by a signal handler."""


@pytest.fixture
def interrupts():
    """Wraps a coroutine function, so that the main thread is interrupted just when it has succeeded."""

    def interrupt(*_args):
        raise Interrupted

    before = signal.signal(signal.SIGUSR1, interrupt)

    def at_the_end(work):
        async def run(*args, **options):
            result = await work(*args, **options)
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
            return result

        return run

    yield at_the_end
    signal.signal(signal.SIGUSR1, before)


def test_a_thread_that_is_interrupted_holds_nothing(local_hosts, root, interrupts):
    """The caller gets an exception instead of the lock or item, so it can never give it back itself."""
    with synod.BlockingCell(local_hosts) as cell, synod.BlockingCell(local_hosts) as other:
        lock = cell.lock(f"{root}/lock")
        lock._lock.acquire = interrupts(lock._lock.acquire)
        with pytest.raises(Interrupted), lock:
            pytest.fail("it was interrupted before")
        assert other.lock(f"{root}/lock").acquire(timeout=PATIENCE_S)
        queue = BlockingQueue(cell, f"{root}/queue")
        queue.put(b"job")
        queue._queue.take = interrupts(queue._queue.take)
        with pytest.raises(Interrupted):
            queue.take()
        assert BlockingQueue(other, f"{root}/queue").take(timeout=PATIENCE_S).data == b"job"
        cell.cell.create_stat = interrupts(cell.cell.create_stat)
        with pytest.raises(Interrupted):
            cell.create(f"{root}/e", ephemeral=True, sequential=True)
        cell.cell._multi = interrupts(cell.cell._multi)
        with pytest.raises(Interrupted):
            cell.multi([Create(f"{root}/m", b"", OPEN_ACL, CREATE_EPHEMERAL)])
        del cell.cell.create_stat, cell.cell._multi  # else the barrier is interrupted before it has entered
        barrier = BlockingDoubleBarrier(cell, f"{root}/queue/barrier", 1)
        barrier._barrier.enter = interrupts(barrier._barrier.enter)
        with pytest.raises(Interrupted):
            barrier.enter()
        asyncio.run(wait_until(lambda: not other.children(f"{root}/queue/barrier"), "the end of the first member"))
        with pytest.raises(Interrupted), barrier:
            pytest.fail("it was interrupted before")
        assert not barrier.inside
        asyncio.run(wait_until(lambda: not other.children(f"{root}/queue/barrier"), "the end of the member"))
        asyncio.run(wait_until(lambda: sorted(other.children(root)) == ["lock", "queue"], "the end of the ephemerals"))


@pytest.mark.parametrize("is_interrupted", [True, False])
@pytest.mark.parametrize("method", ["create_stat", "_multi"])
@pytest.mark.usefixtures("interrupts")
def test_an_ephemeral_goes_if_its_thread_gets_an_interrupt_instead_of_the_unknown_outcome(
    local_hosts, root, method, is_interrupted
):
    """It stays if the thread gets the error. So does an equal one that another caller creates before the interrupt."""
    prefix, others = f"{root}/e-", []
    with synod.BlockingCell(local_hosts) as cell, synod.BlockingCell(local_hosts) as other:
        cell.create(root)
        relay = other.run(Relay(local_hosts).__aenter__())
        with synod.BlockingCell(relay.hosts) as creator:
            create, work = creator.cell.create_stat, getattr(creator.cell, method)

            async def hold():
                relay.hold_answers()

            async def cut():
                await wait_until(lambda: cell.children(root), "the znode", every_s=0.01)
                relay.cut()
                relay.mend()

            async def loses_its_answer(*args, **options):
                other.run(hold())
                other.finish(cut)
                try:
                    return await work(*args, **options)
                except ConnectionLoss:
                    await creator.cell.wait_connected()
                    others.append((await create(prefix, ephemeral=True, sequential=True))[0])
                    if is_interrupted:
                        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
                    raise

            setattr(creator.cell, method, loses_its_answer)
            call = {
                "create_stat": partial(creator.create, prefix, ephemeral=True, sequential=True),
                "_multi": partial(creator.multi, [Create(prefix, b"", OPEN_ACL, CREATE_EPHEMERAL | CREATE_SEQUENTIAL)]),
            }[method]
            with pytest.raises(Interrupted if is_interrupted else ConnectionLoss):
                call()
            creator.run(creator.cell._cleanups.wait(prefix, PATIENCE_S))
            left = [f"{root}/{name}" for name in cell.children(root)]
            assert left == (others if is_interrupted else [f"{prefix}0000000000", *others])
        other.run(relay.__aexit__())


@pytest.mark.filterwarnings("ignore:coroutine", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_an_interrupt_at_any_step_of_a_create_that_times_out_leaves_no_ephemeral(local_hosts, root):
    """This includes the steps in which the thread passes the error on to its caller."""
    with synod.BlockingCell(local_hosts) as other:
        other.create(root)
        relay = other.run(Relay(local_hosts).__aenter__())
        with synod.BlockingCell(relay.hosts) as cell:
            create_stat = cell.cell.create_stat

            async def call(function):
                function()

            async def times_out(*args, **options):
                other.run(call(relay.hold_answers))
                try:
                    return await create_stat(*args, **options, timeout=0)
                finally:
                    other.run(call(relay.let_answers_go))

            def create(path):
                try:  # noqa: SIM105 -- `suppress` has steps of its own
                    cell.create(path, ephemeral=True)
                except OperationTimeout:
                    pass

            cell.cell.create_stat = times_out
            for step in itertools.count(1):
                path = f"{root}/{step}"
                if not raised_at(step, partial(create, path)):
                    break
                cell.sync()
                cell.run(cell.cell._cleanups.wait(path, PATIENCE_S))
                assert cell.exists(path) is None, f"the znode stays after an interrupt at step {step}"
            assert step > 10
            assert cell.exists(path) is not None
            cell.run(create_stat(f"{root}/next", ephemeral=True))
            assert not cell.cell._orphans._unconfirmed
        other.run(relay.__aexit__())


def test_a_blocking_call_runs_no_callback_of_a_weak_reference_in_its_thread(local_hosts):
    """Python would ignore a Ctrl-C that arrives in such a callback. Freeing an asyncio task runs one."""
    callbacks = []

    def profile(frame, event, _argument):
        if event == "call" and "weakref" in frame.f_code.co_filename:
            callbacks.append(frame.f_code.co_qualname)

    with synod.BlockingCell(local_hosts) as cell, without_collections():
        sys.setprofile(profile)
        try:
            for _ in range(50):
                cell.exists("/")
        finally:
            sys.setprofile(None)
    assert callbacks == []


@pytest.mark.filterwarnings("ignore:coroutine", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_second_interrupt_at_any_step_leaves_no_contender(local_hosts, root):
    """Ctrl-C arrives twice if a parent process passes it on. The first one ends the wait for the lock."""
    with synod.BlockingCell(local_hosts) as cell:
        cell.create(f"{root}/other__lock__", b"holder", sequential=True, makepath=True)
        contenders = cell.lock(root).contenders
        for step in itertools.count(1):
            if not raised_twice(step, cell.lock(root).acquire):
                break
            cell.sync()
            cell.sync()  # a contender that goes on has joined by now
            asyncio.run(wait_until(lambda: contenders() == ["holder"], f"the contender's end at step {step}"))
        assert step > 10


def test_iterators_of_a_thread_go_on_after_an_interrupt(local_hosts, root, interrupts):
    """They end only when the client is closed, and return next what arrived during the interrupt."""
    with synod.BlockingCell(local_hosts) as cell:
        changes, jobs = cell.watch(root), BlockingQueue(cell, f"{root}-jobs")
        step, changes._next = changes._next, interrupts(changes._next)
        with pytest.raises(Interrupted):
            next(changes)
        changes._next = step
        assert next(changes).stat is None
        jobs.put(b"job")
        items = iter(jobs)
        take, jobs._queue.take = jobs._queue.take, interrupts(jobs._queue.take)
        with pytest.raises(Interrupted):
            next(items)
        jobs._queue.take = take
        assert next(items).data == b"job"


def test_a_signal_handler_may_call_the_client_that_it_interrupts(local_hosts, root):
    """It runs between any two steps of a call, where the thread must hold no mutex that the answer needs."""
    with synod.BlockingCell(local_hosts) as cell:
        lock = cell.lock(root)
        calls = {
            "a read": (lambda: cell.exists("/"), lambda: cell.exists("/")),
            "a lock": (lambda: cell.exists("/"), lambda: lock.release() if lock.held else lock.acquire()),
        }
        for call, handler in calls.values():
            assert interrupted(call, handler) > 10


@pytest.mark.filterwarnings("ignore:coroutine", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_with_block_that_a_signal_handler_interrupts_holds_no_lock(local_hosts, root):
    """This holds for every step, also just after the lock was acquired and just after the block has ended.

    It does not matter whether the program still refers to the lock.
    """
    kept = []

    def block(path):
        kept.append(cell.lock(path))
        with kept[-1]:
            pass

    with synod.BlockingCell(local_hosts) as cell, synod.BlockingCell(local_hosts) as other:
        step = 1
        while raised_at(step, partial(block, f"{root}-{step}")):
            assert other.lock(f"{root}-{step}").acquire(timeout=PATIENCE_S), (
                f"the lock is still held after an interrupt at step {step}"
            )
            step += 1
        assert step > 50


@pytest.mark.filterwarnings("ignore:coroutine", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("kind", ["item", "barrier"])
def test_a_block_whose_end_a_signal_handler_interrupts_gives_back_its_item_or_place(local_hosts, root, kind):
    """This holds for every step, also for the first one of `__exit__`, where no code of the block can react."""
    kept = []
    with synod.BlockingCell(local_hosts) as cell, synod.BlockingCell(local_hosts) as other:
        queue, rest = BlockingQueue(cell, root), BlockingQueue(other, root)
        for step in itertools.count(1):
            if kind == "item":
                queue.put(b"")
                kept.append(queue.take(timeout=PATIENCE_S))
            else:
                kept.append(BlockingDoubleBarrier(cell, f"{root}/{step}", 1))
            was_raised = end_raised_at(step, kept[-1])
            if was_raised is False:
                break
            if kind == "barrier":
                asyncio.run(wait_until(lambda: not kept[-1].inside, f"the end of the member after step {step}"))
            elif was_raised is None:
                with contextlib.suppress(LocalProtocolError):  # given back already
                    kept[-1].consume()
            elif queue.size():
                item = rest.take(timeout=PATIENCE_S)
                assert item is not None or not queue.size(), (
                    f"the item is still claimed after an interrupt at step {step}"
                )
                if item is not None:
                    item.consume()
        assert step > 10


# If the interrupt came before the client had the coroutine. Python cannot even warn if it drops it in a method of a named
# tuple, whose code has no built-ins.
@pytest.mark.sampled(every=2)
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.filterwarnings(
    "ignore:Exception ignored while finalizing coroutine:pytest.PytestUnraisableExceptionWarning"
)
@pytest.mark.parametrize("call", [lambda cell: cell.exists("/"), synod.BlockingCell.close], ids=["a read", "close"])
def test_a_signal_handler_may_close_the_client_that_it_interrupts(local_hosts, root, call):
    """At any step the session ends at once, and the handler's exception is raised."""
    with synod.BlockingCell(local_hosts) as other:
        for at in itertools.count(1):
            with synod.BlockingCell(local_hosts, session_timeout_ms=60_000) as cell:
                cell.create(root, ephemeral=True)

                def stop(cell=cell):
                    cell.close()
                    raise Interrupted

                try:
                    interrupted(partial(call, cell), stop, at=at)
                except Interrupted:
                    assert other.exists(root) is None, f"the session still exists after an interrupt at line {at}"
                else:
                    break
        assert at > 10
    gc.collect()


def test_the_bodys_error_is_kept_when_the_release_fails(local_hosts, root):
    """The error of the body is the first cause, so it must not be replaced."""
    cell = synod.BlockingCell(local_hosts)

    def work() -> None:
        cell.close()
        raise ValueError("the reason")

    with pytest.raises(ValueError, match="the reason"), cell.lock(root):
        work()


PROGRAM = """
import sys, threading, synod
cell = synod.BlockingCell(sys.argv[1], session_timeout_ms=60_000)
assert cell.lock(sys.argv[2]).acquire()
waits = threading.Thread(target=cell.lock(sys.argv[2]).acquire, daemon=True)
waits.start()
while len(cell.children(sys.argv[2])) < 2:
    pass
sys.exit(7)
"""


WORKER = """
import signal, sys, threading, time, synod
cell = synod.BlockingCell(sys.argv[1], session_timeout_ms=60_000)
def end(*_):
    if sys.argv[3] == "closes":
        cell.close()
    sys.exit()
signal.signal(signal.SIGTERM, end)
jobs = synod.BlockingQueue(cell, sys.argv[2])
def work():
    for item in jobs:
        with item:
            print(item.data.decode(), flush=True)
threading.Thread(target=work, daemon=sys.argv[3] == "daemon").start()
while True:
    time.sleep(0.1)
"""


@pytest.mark.parametrize("how", ["daemon", "closes"])
def test_sigterm_ends_a_program_whose_threads_wait(local_hosts, root, how):
    """The guide names both ways: daemon threads, and a handler that closes the client."""
    with synod.BlockingCell(local_hosts) as cell:
        BlockingQueue(cell, root).put(b"job")
    program = subprocess.Popen([sys.executable, "-c", WORKER, local_hosts, root, how], stdout=subprocess.PIPE)
    with program:
        try:
            assert program.stdout.readline() == b"job\n"
            program.terminate()
            assert program.wait(PATIENCE_S) == 0
        finally:
            program.kill()


def test_a_program_that_ends_without_close_releases_its_locks_silently(local_hosts, root):
    """Its locks are free at once, and not only after the session timeout."""
    ended = subprocess.run(
        [sys.executable, "-c", PROGRAM, local_hosts, root], capture_output=True, text=True, timeout=60, check=False
    )
    assert (ended.returncode, ended.stdout, ended.stderr) == (7, "", "")
    with synod.BlockingCell(local_hosts) as cell:
        assert cell.run(left_in(cell.cell, root)) == []


def test_a_listener_that_exits_does_not_end_its_client(local_hosts):
    """On the client's own thread `sys.exit` would only end that thread, and all others would wait without end."""
    with synod.BlockingCell(local_hosts) as cell:
        states = []  # the client reconnects at once, so polling its state could miss the loss
        cell.cell.add_listener(lambda state: (states.append(state), sys.exit(1)))
        cell._loop.call_soon_threadsafe(cell.cell._driver._protocol.transport.abort)
        cell.run(wait_until(lambda: "suspended" in states, "the loss"))
        assert cell.exists("/") is not None


def test_a_listener_may_close_its_own_client(local_hosts):
    """It runs on the client's own thread, which must not wait for itself."""
    cell = synod.BlockingCell(local_hosts)
    closed = threading.Event()

    def listen(_state) -> None:
        cell.close()
        closed.set()

    cell.cell.add_listener(listen)
    cell._loop.call_soon_threadsafe(cell.cell._driver._protocol.transport.abort)
    assert closed.wait(10)
    cell._thread.join(10)
    assert not cell._thread.is_alive()

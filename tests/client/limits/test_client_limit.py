"""Limits over all copies: what callers see. `test_client_shares` has the division, and `limit_world` the faults."""

import asyncio
import contextlib
import threading
import time
from dataclasses import replace

import pytest

import synod
from _waiting import wait_until
from client.limits.limit_world import WANTS, plan_of, play
from client.recipes.recipes_world import in_calm_world
from synod.base import BadArguments, UserError
from synod.client import Unavailable
from synod.client.limits import _limit
from synod.client.limits import _znode as _limit_znode
from synod.client.limits._ledger import Ledger
from synod.sim import Plan, run


def test_twenty_copies_with_uneven_wants_use_the_limit():
    """They use most of it, and never more than it allows. A copy that wants less than an equal part gets what it wants."""
    outcome, judge = play(1, Plan.calm(replicas=1), seconds=8.0)
    assert outcome.violation is None, outcome.violation
    assert judge.total >= 0.8 * 50 * 8
    assert sum(judge.taken[number] for number, want in enumerate(WANTS) if want == 1) >= 0.7 * 10 * 8


@pytest.mark.parametrize("seed", range(2))
def test_no_fault_lets_the_copies_take_more(seed):
    """Among cuts, pauses, restarts and clocks that jump; for more seeds `cd tests; python -m client.limits.limit_world 0 200`."""
    plan, options = plan_of(seed)
    outcome, judge = play(seed, plan, wants=(40, 30, 5, 5, 1), seconds=10.0, **options)
    assert outcome.violation is None, outcome.violation
    assert judge.total > 0


def test_copies_take_turns_if_the_burst_is_too_small_for_all():
    """Each of them gets something of one permit a second."""
    outcome, judge = play(1, replace(Plan.calm(replicas=1), drift=100), wants=[1] * 4, rate=1, burst=1, seconds=15.0)
    assert outcome.violation is None, outcome.violation
    assert judge.total >= 12
    assert all(judge.taken[number] >= 2 for number in range(4))


def test_copies_whose_calls_do_not_wait_get_their_turn():
    """With `timeout=0` no call waits when the copy looks at the znode. The copies that came first would keep everything."""
    outcome, judge = play(1, Plan.calm(replicas=1), wants=[5] * 6, rate=3, burst=3, seconds=15.0, wait=0)
    assert outcome.violation is None, outcome.violation
    assert all(judge.taken[number] >= 3 for number in range(6)), judge.taken


def test_copies_whose_calls_wait_keep_a_share_of_a_small_burst():
    """Without one, they would wait until an outage is over."""

    async def main(hosts, _world):
        async with contextlib.AsyncExitStack() as stack:
            cells = [await stack.enter_async_context(synod.connect(hosts)) for _ in range(10)]
            for _ in range(20):
                await asyncio.gather(*(cell.limit("/limit", rate=40, burst=10).take() for cell in cells))
                await asyncio.sleep(0.5)
            ledger = Ledger.decode((await cells[0].get("/limit"))[0])
            assert [portion.hold for portion in ledger.copies.values()] == [1] * 10

    in_calm_world(main)


async def test_calls_of_one_process_wait_in_their_order(local_hosts, client, root):
    """Also a large one: smaller ones behind it do not overtake it."""
    limit = (await client(local_hosts)).limit(root, rate=100, burst=10)
    assert await limit.take(10)
    order = []

    async def call(number):
        await limit.take(number)
        order.append(number)

    await asyncio.gather(*(call(number) for number in (9, 1, 8, 2)))
    assert order == [9, 1, 8, 2]


async def test_a_cancelled_call_has_taken_nothing(local_hosts, client, root):
    """Whether it still waits, or has got its permits in the same moment."""
    limit = (await client(local_hosts)).limit(root, rate=0.001, burst=3)
    assert await limit.take(3)
    for permits in (0, 2):
        call = asyncio.create_task(limit.take(2))
        await wait_until(lambda: bool(limit._calls), "the call that waits")
        if permits:
            limit.give_back(permits)
            assert not limit._calls
        call.cancel()
        await asyncio.wait({call})
        assert call.cancelled()
    assert await limit.take(2, timeout=5)


async def test_copies_that_ask_together_share_one_burst(hosts, client, root):
    """All have read the same znode: only one of them gets what is left."""
    limits = [(await client(hosts)).limit(root, rate=0.001, burst=12) for _ in range(6)]
    for limit in limits:
        assert await limit.take()
    assert sum(await asyncio.gather(*(limit.take(6, timeout=1) for limit in limits))) == 1


def test_copies_that_begin_together_share_one_burst():
    """In virtual time, so that all read the ledger before any has written it."""

    async def main(hosts, _world):
        async with contextlib.AsyncExitStack() as stack:
            cells = [await stack.enter_async_context(synod.connect(hosts)) for _ in range(6)]
            limits = [cell.limit("/limit", rate=0.001, burst=12) for cell in cells]
            for limit in limits:
                assert await limit.take()
            await asyncio.sleep(10)
            assert sum(await asyncio.gather(*(limit.take(6, timeout=1) for limit in limits))) == 1

    in_calm_world(main)


async def test_a_timeout_takes_nothing(local_hosts, client, root):
    """`take` says so, and the permits are there for the next call."""
    limit = (await client(local_hosts)).limit(root, rate=0.001, burst=2)
    assert await limit.take(1, timeout=0)
    assert not await limit.take(2, timeout=0.05)
    assert await limit.take(1, timeout=0)


async def test_a_pause_holds_for_all_copies(local_hosts, client, root):
    """The other copy stops as well, and goes on by itself."""
    one, other = [(await client(local_hosts)).limit(root, rate=1000, burst=100) for _ in range(2)]
    assert await one.take()
    assert await other.take()
    one.pause(2.5)
    assert not await one.take(timeout=0)

    async def stands():
        return not await other.take(timeout=0)

    await wait_until(stands, "the pause at the other copy")
    assert await other.take(timeout=20)
    assert await one.take(timeout=20)


@pytest.mark.parametrize("has_taken", [True, False])
async def test_a_pause_holds_after_its_client_has_closed(local_hosts, client, root, monkeypatch, has_taken):
    """A script gets 429 after a slow request, when it has no share any more, and ends."""
    monkeypatch.setattr(_limit, "IDLE_S", 0.05)
    monkeypatch.setattr(_limit, "LOOK_S", 0.05)
    monkeypatch.setattr(_limit, "LEAVE_S", 20.0)
    async with synod.connect(local_hosts) as first:
        limit = first.limit(root, rate=1000)
        if has_taken:
            assert await limit.take()
            await wait_until(lambda: limit._keeper is None, "the end of the share")
        limit.pause(3_600)
    assert not await (await client(local_hosts)).limit(root, rate=1000).take(timeout=0)


async def test_a_pause_reaches_the_others_when_the_cell_is_back(relay, local_hosts, client, root, monkeypatch):
    """Also if its copy has had no call since."""
    monkeypatch.setattr(_limit, "IDLE_S", 0.0)
    monkeypatch.setattr(_limit, "ANSWER_S", 0.2)
    limit = (await client(relay.hosts)).limit(root, rate=1000)
    other = (await client(local_hosts)).limit(root, rate=1000)
    relay.cut()
    try:
        limit.pause(3_600)
        await wait_until(lambda: limit._silent_since is not None, "a look that fails")
    finally:
        relay.mend()
    await wait_until(lambda: limit._keeper is None, "the end of the looks")
    assert not await other.take(timeout=0)


async def test_a_client_that_closes_gives_its_share_back(local_hosts, client, root):
    """The next copy need not wait until the share has run out."""
    async with synod.connect(local_hosts) as first:
        assert await first.limit(root, rate=10, burst=5).take(5)
    second = (await client(local_hosts)).limit(root, rate=10, burst=5)
    began = time.monotonic()
    assert await second.take(3)
    assert time.monotonic() - began < _limit.LOOK_S * 5


async def test_permits_that_are_given_back_late_are_there_again(local_hosts, client, root, monkeypatch):
    """Such as after a request of some seconds, when the copy has no share any more. Also right before it closes."""
    monkeypatch.setattr(_limit, "IDLE_S", 0.1)
    async with synod.connect(local_hosts) as first:
        limit = first.limit(root, rate=0.001, burst=5)
        for _ in range(2):
            assert await limit.take(5, timeout=5)
            await wait_until(lambda: limit._keeper is None, "the end of the share")
            limit.give_back(5)
    assert await (await client(local_hosts)).limit(root, rate=0.001, burst=5).take(5, timeout=5)


async def test_wrong_arguments_are_refused_at_the_call(local_hosts, client, root):
    """With the name of the argument, or of what does not fit, and nothing is taken."""
    cell = await client(local_hosts)
    for wrong, said in (
        ({"rate": 0}, "rate must be more than 0"),
        ({"rate": "50"}, "rate must be a number"),
        ({"rate": float("nan")}, "rate"),
        ({"rate": 5, "burst": 0.5}, "burst must be at least one"),
        ({"rate": 5, "without_cell": "deny"}, "without_cell must be 'wait', 'refuse', 'share' or 'allow'"),
    ):
        with pytest.raises(BadArguments, match=said):
            cell.limit(root, **wrong)
    limit = cell.limit(root, rate=50, burst=25)
    assert cell.limit(root, rate=50, burst=25) is limit
    with pytest.raises(BadArguments, match="without_cell='wait'"):
        cell.limit(root, rate=50, burst=25, without_cell="allow")
    with pytest.raises(BadArguments, match="more than its burst of 25"):
        await limit.take(26)
    for number in (0, -1, 1.5):
        with pytest.raises(BadArguments, match="permit"):
            await limit.take(number)
    with pytest.raises(BadArguments, match="pause"):
        limit.pause(-1)


async def test_a_path_that_holds_something_else_is_reported(local_hosts, client, root):
    one = await client(local_hosts)
    await one.create(f"{root}-other", b"settings")
    with pytest.raises(BadArguments, match="holds b'settings', which is not a rate limit"):
        await one.limit(f"{root}-other", rate=50).take()
    assert (await one.get(f"{root}-other"))[0] == b"settings"


async def test_the_task_of_a_limit_ends_quietly_when_its_znode_is_overwritten(local_hosts, client, root):
    one, other = await client(local_hosts), await client(local_hosts)
    limit = one.limit(root, rate=50)
    assert await limit.take()
    keeper = limit._keeper
    await other.set(root, b"settings")
    await keeper
    assert (await other.get(root))[0] == b"settings"


async def test_a_closed_client_takes_nothing(local_hosts, root):
    """Neither a call that waits, nor a later one."""
    cell = await synod.connect(local_hosts)
    limit = cell.limit(root, rate=0.001, burst=1)
    assert await limit.take()
    waiting = asyncio.create_task(limit.take())
    await wait_until(lambda: bool(limit._calls), "the call that waits")
    await cell.close()
    for call in (waiting, limit.take()):
        with pytest.raises(Unavailable, match=r"client was closed\. No permit was taken"):
            await call


@pytest.mark.parametrize("pause", [0, 3_600])
def test_a_call_that_comes_while_its_client_closes_ends(pause):
    """Every wait ends, in whichever turn of the event loop the call comes after `close` has begun."""

    async def main(hosts, _):
        for turns in range(1, 10):
            cell = await synod.connect(hosts)
            limit = cell.limit(f"/limit-{turns}", rate=1)
            if pause:
                limit.pause(pause)
            closing = asyncio.create_task(cell.close())
            for _ in range(turns):
                await asyncio.sleep(0)
            with pytest.raises(Unavailable, match="client was closed"):
                async with asyncio.timeout(30):
                    await limit.take()
            await closing

    in_calm_world(main)


@pytest.mark.parametrize(("without_cell", "taken"), [("share", True), ("refuse", None), ("allow", True)])
async def test_without_the_cell(relay, client, root, monkeypatch, without_cell, taken):
    """After its share has run out, a copy goes on with it, is refused, or has no limit."""
    monkeypatch.setattr("synod.client.limits._shares.LEASE_S", 0.5)
    monkeypatch.setattr(_limit, "ANSWER_S", 0.3)
    monkeypatch.setattr(_limit_znode, "ANSWER_S", 0.3)
    limit = (await client(relay.hosts)).limit(root, rate=20, burst=2, without_cell=without_cell)
    assert await limit.take(2)
    relay.cut()
    try:
        await wait_until(lambda: not limit._share.is_valid(limit._now()) or limit._share.is_alone, "the share's end")
        if taken is None:
            with pytest.raises(Unavailable, match="the cell is not responding"):
                await limit.take(2)
        else:
            for _ in range(5):
                assert await asyncio.wait_for(limit.take(2), 20)
    finally:
        relay.mend()


@pytest.mark.parametrize("without_cell", ["allow", "refuse"])
async def test_calls_do_not_each_wait_for_a_cell_that_is_away(relay, client, root, monkeypatch, without_cell):
    """Only the first one finds out. A pause still holds, and so does the limit when the cell is back."""
    monkeypatch.setattr(_limit, "ANSWER_S", 0.3)
    monkeypatch.setattr(_limit_znode, "ANSWER_S", 0.3)
    monkeypatch.setattr(_limit, "FIRST_REPLY_S", 0.0)
    limit = (await client(relay.hosts)).limit(root, rate=0.001, burst=1, without_cell=without_cell)

    async def take(**options):
        try:
            return await limit.take(**options)
        except Unavailable:
            return None

    expected = True if without_cell == "allow" else None
    relay.cut()
    try:
        assert await take() is expected
        turn = asyncio.create_task(asyncio.sleep(0))
        assert [await take(timeout=0) for _ in range(20)] == [expected] * 20
        assert turn.done(), "a loop of calls lets other tasks run"
        if expected:
            resumes_at = time.monotonic() + 0.1
            limit.pause(0.1)
            while await take(timeout=0) is False:
                pass
            assert time.monotonic() >= resumes_at, "no permit is granted during the pause"
            limit.pause(0.1)
            assert await take()
    finally:
        relay.mend()
    async with asyncio.timeout(20):
        while await take(timeout=0) is not False:
            pass


async def test_a_quiet_time_without_the_cell_keeps_the_share(relay, client, root, monkeypatch):
    """Else the next call would wait until the cell is back."""
    monkeypatch.setattr("synod.client.limits._shares.LEASE_S", 0.5)
    monkeypatch.setattr(_limit, "ANSWER_S", 0.3)
    monkeypatch.setattr(_limit_znode, "ANSWER_S", 0.3)
    limit = (await client(relay.hosts)).limit(root, rate=20, burst=2, without_cell="share")
    assert await limit.take(2)
    alone, rest = [], limit._rest

    def note():
        alone.append(limit._share.is_alone)
        return rest()

    limit._rest = note
    relay.cut()
    monkeypatch.setattr(_limit, "IDLE_S", 0.0)
    try:
        await wait_until(lambda: any(alone) or limit._keeper is None, "the share's end")
        assert await limit.take(2, timeout=5)
    finally:
        relay.mend()


def granted_in_partition(*, cut_off, cut_s, timeout=None, quiet=(0, 0)):
    """Three greedy processes share 10 permits a second, and some lose the cell at 15 s. Return the times of each one's permits."""
    granted = [[], [], []]

    def scenario(world):
        async def call(times):
            async with synod.connect(world.hosts) as cell:
                limit = cell.limit("/limits/mail", rate=10, burst=5)
                while world.now < 60:
                    is_quiet = quiet[0] <= world.now < quiet[1]
                    if not is_quiet and await limit.take(timeout=timeout):
                        times.append(world.now)
                    else:
                        await asyncio.sleep(0.05)

        async def cut():
            await asyncio.sleep(15)
            for process in processes[:cut_off]:
                process.cut(cut_s)

        processes = [world.process(call, times) for times in granted]
        world.process(cut)

    outcome = run(scenario, seed=1, plan=Plan.calm(replicas=1), seconds=60, patience=60)
    assert outcome.violation is None, outcome.violation
    return granted


@pytest.mark.parametrize("timeout", [None, 0, 1])
def test_by_default_a_partition_does_not_raise_the_limit(timeout):
    """The connected process takes over the shares of the others, which wait without an error until the cell is back."""
    granted = granted_in_partition(cut_off=2, cut_s=30, timeout=timeout)
    times = sorted(at for own in granted for at in own)
    for first, began in enumerate(times):
        assert all(taken <= 10 * (at - began) + 5.1 for taken, at in enumerate(times[first:], 1))
    assert sum(30 <= at < 45 for at in granted[2]) > 100
    assert all(own[-1] > 55 for own in granted)


def test_by_default_a_share_outlasts_a_quiet_time_in_a_short_outage():
    """An idle process would return its share, but cannot fetch another one."""
    granted = granted_in_partition(cut_off=3, cut_s=30, quiet=(16, 20))
    assert all(any(20 <= at < 24 for at in own) for own in granted)


def test_calls_with_a_timeout_of_0_stop_waiting_for_a_cell_that_is_down():
    """A handler that calls `take(timeout=0)` is not slowed down once the share has expired, and recovers with the cell."""
    calls = []

    def scenario(world):
        async def call():
            async with synod.connect(world.hosts) as cell:
                limit = cell.limit("/limits/mail", rate=100)
                while (began := world.now) < 50:
                    is_taken = await limit.take(timeout=0)
                    calls.append((began, world.now - began, is_taken))
                    await asyncio.sleep(0.1)

        async def cut():
            await asyncio.sleep(5)
            caller.cut(30)

        caller = world.process(call)
        world.process(cut)

    outcome = run(scenario, seed=1, plan=Plan.calm(replicas=1), seconds=50, patience=60)
    assert outcome.violation is None, outcome.violation
    assert {(waited < 0.01, is_taken) for began, waited, is_taken in calls if 16 < began < 34} == {(True, False)}
    assert all(is_taken for began, _, is_taken in calls if began > 45)


async def test_take_without_await_is_not_true(local_hosts, client, root):
    """Neither on the event loop, nor in the thread of a `def` handler. It takes no permit, and still works as a task."""
    limit = (await client(local_hosts)).limit(root, rate=1 / 3600, burst=1)

    def handler():
        with pytest.raises(UserError, match=r"Limit.take\(\) was tested for truth without being awaited"):
            bool(limit.take(timeout=0))

    handler()
    await asyncio.to_thread(handler)
    assert await asyncio.create_task(limit.take())


def test_a_blocking_client_waits_by_default_too(local_hosts, root):
    """A different value for the same path would be refused."""
    with synod.BlockingCell(local_hosts) as cell:
        limit = cell.limit(root, rate=0.001)
        assert cell.limit(root, rate=0.001, without_cell="wait").take()
        assert not limit.take(timeout=0)


def test_threads_share_one_queue(local_hosts, root):
    """`BlockingCell.limit` has the same promises."""
    with synod.BlockingCell(local_hosts) as cell:
        limit = cell.limit(root, rate=100, burst=5)
        taken = []
        threads = [threading.Thread(target=lambda: taken.append(limit.take())) for _ in range(20)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert taken == [True] * 20
        limit.pause(0.1)
        assert limit.take()
        limit.pause(3600)
        assert not limit.take(timeout=0.5), "without the pause, a permit comes every 10 ms"
    with pytest.raises(UserError, match="closed"):
        limit.take()

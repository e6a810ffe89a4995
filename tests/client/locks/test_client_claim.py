"""A claim: each tick of a job is given to one client, and the cell keeps what became of it."""

import asyncio
import itertools
import time
from datetime import UTC, datetime, timedelta

import pytest

import synod
from _waiting import PATIENCE_S, wait_until
from client.client_systems import end_raised_at, expire
from client.locks.claims_world import run_story
from synod.base import BadArguments, ConnectionLoss, LocalProtocolError, LockLost, UserError
from synod.client.locks._claim import Tick, claim
from synod.formats.jobs import JobRecord

NOON = datetime(2027, 3, 1, 12, tzinfo=UTC)


async def record_of(cell, path):
    data, _ = await cell.get(path)
    return JobRecord.decode(data, path)


async def test_each_tick_is_given_to_one_client(hosts, client, root):
    """Of clients that claim the same ticks at the same time, one gets each, and the tokens rise with the ticks."""
    cells = [await client(hosts) for _ in range(3)]
    got = []
    for tick in range(5):
        due = NOON + timedelta(minutes=tick)
        runs = [run for run in await asyncio.gather(*(cell.claim(root, due=due) for cell in cells)) if run]
        assert [(run.due, run.start) for run in runs] == [(due, 1)]
        assert await cells[0].claim(root, due=due + timedelta(seconds=1)) is None, "it runs already"
        async with runs[0] as run:
            run.check()
            got.append(run.fencing_token)
        assert await cells[1].claim(root, due=due) is None, "it is done"
    assert got == sorted(set(got))
    assert await cells[0].claim(root, due=NOON) is None, "ticks are claimed in order"


async def test_the_record_tells_what_became_of_a_run(hosts, client, root):
    """Done, failed with its error, or interrupted: other processes and later starts can read it."""
    cell = await client(hosts)
    async with await cell.claim(root, due=1, by="here", schedule="0 3 * * *"):
        running = await record_of(cell, root)
    assert (running.state, running.by, running.schedule, running.due) == ("running", "here", "0 3 * * *", 1)
    assert (await record_of(cell, root)).state == "done"
    with pytest.raises(ZeroDivisionError):
        async with await cell.claim(root, due=2):
            _ = 1 / 0
    failed = await record_of(cell, root)
    assert (failed.state, failed.error) == ("failed", "ZeroDivisionError: division by zero")
    with pytest.raises(asyncio.CancelledError):
        async with await cell.claim(root, due=3):
            raise asyncio.CancelledError
    last = await record_of(cell, root)
    assert [(outcome.due, outcome.state) for outcome in last.last] == [(1, "done"), (2, "failed"), (3, "interrupted")]
    assert await cell.children(root) == []


async def test_an_error_without_a_text_ends_the_run(local_hosts, client, root):
    """Else its claim would stay until the process ends."""

    class Broken(Exception):
        def __str__(self):
            raise TypeError

    run = await (await client(local_hosts)).claim(root)
    with pytest.raises(Broken):
        async with run:
            raise Broken
    assert run.known.record.state == "failed"
    assert "Broken" in run.known.record.error


async def test_an_interrupted_run_begins_again_only_on_request(hosts, client, root):
    """At most once is the default; `again` begins the tick anew, three times at most."""
    cell = await client(hosts)
    run = await cell.claim(root, due=5)
    for start in (1, 2, 3):
        assert run.start == start
        await run.end("interrupted")
        assert await cell.claim(root, due=5) is None
        run = await cell.claim(root, due=5, again=True)
    assert run is None
    assert (await cell.claim(root, due=6)).start == 1


async def test_apart_refuses_what_comes_too_soon(local_hosts, client, root):
    """Processes that do not know the tick, as in the crontabs of several hosts, still run once in that time."""
    cell = await client(local_hosts)
    async with await cell.claim(root, due=1_000, apart=60):
        pass
    assert await cell.claim(root, due=1_059, apart=60) is None
    run = await cell.claim(root, due=1_060, apart=60)
    assert run.due.timestamp() == 1_060
    await run.release()
    run = await cell.claim(root, due=1_059.5, apart=60)
    assert run is not None, "nobody has begun it, and this clock is a little behind"
    await run.end()
    assert await cell.claim(root, due=1_059.7, apart=60) is None


async def test_a_revision_is_done_once(local_hosts, client, root):
    """A failed attempt is repeated, a revision that was done is not, also after a newer one."""
    cell = await client(local_hosts)
    with pytest.raises(ZeroDivisionError):
        async with await cell.claim(root, revision="a"):
            _ = 1 / 0
    for revision in ("a", "b"):
        async with await cell.claim(root, revision=revision):
            pass
    assert await cell.claim(root, revision="a") is None
    assert await cell.claim(root, revision="b") is None


async def test_a_lost_session_ends_the_run(local_hosts, client, root):
    """The body is cancelled and told; the tick may begin again elsewhere, with a higher token."""
    cell, other = await client(local_hosts), await client(local_hosts)
    run = await cell.claim(root, due=5)

    async def work():
        async with run:
            await expire(cell, local_hosts)
            await asyncio.wait_for(asyncio.Event().wait(), 30)

    with pytest.raises(LockLost):
        await work()
    with pytest.raises(LocalProtocolError):
        run.check()
    again = await other.claim(root, due=5, again=True)
    assert again.start == 2
    assert again.fencing_token > run.fencing_token


async def test_a_lost_run_that_its_body_ends_is_reported_as_lost(local_hosts, client, root):
    """Not as a cancellation, which nobody has asked for."""
    cell = await client(local_hosts)
    run = await cell.claim(root, due=5)

    async def work():
        async with run:
            try:
                run._lease.lose("the test says so")
                await asyncio.wait_for(asyncio.Event().wait(), 30)
            finally:
                await run.end("interrupted")

    with pytest.raises(LockLost, match="the test says so"):
        await work()


async def test_a_lost_run_that_stops_itself_was_interrupted(local_hosts, client, root):
    """It calls `check` after its process stood still, before it is cancelled. It has not failed, and may begin again."""
    cell = await client(local_hosts)

    async def work():
        async with await cell.claim(root, due=5) as run:
            run._lease.lose("the test says so")
            run.check()

    with pytest.raises(LockLost):
        await work()

    async def has_ended():
        return (await record_of(cell, root)).state != "running"

    await wait_until(has_ended, "the outcome")
    again = await cell.claim(root, due=5, again=True)
    assert again is not None
    assert again.start == 2


async def test_a_claim_that_is_given_back_was_not_begun(local_hosts, client, root):
    """A caller that is cancelled, or gives the tick back, leaves it to any other client."""
    cell, other = await client(local_hosts), await client(local_hosts)
    await (await cell.claim(root, due=5)).release()
    assert (await record_of(cell, root)).starts == 0
    for turns in range(12):
        claiming = asyncio.ensure_future(cell.claim(root, due=6 + turns))
        for _ in range(turns):
            await asyncio.sleep(0)
        claiming.cancel()
        run = (await asyncio.gather(claiming, return_exceptions=True))[0]
        if isinstance(run, synod.client.Claim):
            await run.release()

        async def claimed(due=6 + turns):
            run = await other.claim(root, due=due)
            if run is not None:
                assert run.start == 1
                await run.end()
            return run

        await wait_until(claimed, "the tick that was given back")


async def test_a_tick_is_not_claimed_by_a_record_that_is_out_of_date(local_hosts, client, root):
    """Another client has run the tick between the read and the write of this one."""
    cell, other = await client(local_hosts), await client(local_hosts)
    first = await cell.claim(root, due=5)
    await first.end()
    await (await other.claim(root, due=6)).end()
    assert await claim(cell, root, Tick(6.0, 0.0, False, "a test", None, None), known=first.known, limit=None) is None


async def test_a_claim_that_is_lost_before_its_work_begins_is_given_back(local_hosts, client, root):
    """The lease may end while the session lives on: then the client must not keep others from running the job."""
    cell, other = await client(local_hosts), await client(local_hosts)
    run = await cell.claim(root, due=5)
    run._lease.lose("the test says so")
    with pytest.raises(LockLost):
        await run.__aenter__()

    async def claimed():
        return await other.claim(root, due=5)

    await wait_until(claimed, "the tick that was given back")


async def test_a_claim_whose_request_was_lost_does_not_start_a_run(local_hosts, client, root, monkeypatch):
    """A run starts only after the cell has confirmed the claim. Here another client wins the tick first."""
    cell, other = await client(local_hosts), await client(local_hosts)
    winners = []

    async def lose_request(*_args, **_options):
        winners.append(await other.claim(root, due=NOON))
        raise ConnectionLoss("the request never reached the cell")

    monkeypatch.setattr(cell, "multi", lose_request)
    assert await cell.claim(root, due=NOON) is None
    [winner] = winners
    await winner.end()


def test_threads_claim_as_well(local_hosts, root):
    """`with` writes the outcome."""
    with synod.BlockingCell(local_hosts) as cell:
        with cell.claim(root, due=5) as run:
            run.check()
            assert run.is_valid
            assert cell.claim(root, due=6) is None
        assert cell.claim(root, due=5) is None
        with pytest.raises(ZeroDivisionError), cell.claim(root, due=6):
            _ = 1 / 0
        data, _ = cell.get(root)
        assert JobRecord.decode(data, root).state == "failed"


@pytest.mark.filterwarnings("ignore:coroutine", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_an_interrupted_thread_keeps_no_job(local_hosts, root):
    """Ctrl-C, or a handler for a time limit, may raise at any step of `with`: then other clients can run the job."""
    kept = []
    with synod.BlockingCell(local_hosts) as cell, synod.BlockingCell(local_hosts) as other:
        for step in itertools.count(1):
            path = f"{root}-{step}"
            kept.append(cell.claim(path, due=1))
            was_raised = end_raised_at(step, kept[-1])
            if was_raised is False:
                break
            until = time.monotonic() + PATIENCE_S
            while was_raised and other.claim(path, due=2) is None:
                assert time.monotonic() < until, f"the job is kept after step {step}"
        assert step > 10


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ({"due": datetime(2027, 3, 1)}, "time zone"),  # noqa: DTZ001 -- the mistake
        ({"due": "noon"}, "due"),
        ({"due": -1}, "due"),
        ({"apart": float("nan")}, "apart"),
        ({"apart": -1}, "apart"),
        ({"by": 3}, "by"),
        ({"schedule": 3}, "schedule"),
        ({"revision": ""}, "revision"),
    ],
)
async def test_a_wrong_argument_is_refused_at_the_call(local_hosts, client, root, arguments, named):
    """Nothing is written, and the error names the argument."""
    cell = await client(local_hosts)
    with pytest.raises(BadArguments, match=named):
        await cell.claim(root, **arguments)
    assert await cell.exists(root) is None


async def test_other_data_is_not_taken_for_a_record(local_hosts, client, root):
    """A path that the application uses for something else stays as it is."""
    cell = await client(local_hosts)
    await cell.create(root, b'["mine"]')
    with pytest.raises(UserError, match="does not hold the record of a job"):
        await cell.claim(root)
    assert (await cell.get(root))[0] == b'["mine"]'


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("seed", range(4))
def test_claims_keep_their_promise_with_all_faults(seed):
    """No tick is begun twice, no two runs at a time, tokens rise, and no run is left behind.

    For more seeds: `cd tests; python -m client.locks.claims_world 0 500`.
    """
    outcome = run_story(seed)
    assert outcome.violation is None, outcome.violation

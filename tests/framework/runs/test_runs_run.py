"""What `synod.current_run()` says about a request, to its threads too."""

from concurrent.futures import Future

import pytest

import synod
from synod.framework.runs import Run


def test_a_lost_run_stays_lost() -> None:
    """A thread of an ended request may go on for minutes, while the instance still holds the lease on the key."""
    run = Run("/items/a", 5, lambda: 1.0)
    assert (run.lost, run.loss) == (False, "")
    run.check()
    run.lose("")
    run.lose("a later reason")
    assert (run.lost, run.loss, run.left) == (True, "its request has ended", 0.0)
    with pytest.raises(synod.LockLost, match=r"lost /items/a: its request has ended"):
        run.check()


def test_a_lapsed_lease_is_no_loss() -> None:
    """The store decides then: the runs of a fenced service write while the cell is away."""
    run = Run("/items/a", 5, lambda: -1.0)
    assert (run.lost, run.loss) == (True, "")


def test_a_cancelled_run_may_write_until_it_loses_its_key() -> None:
    """Its cleanup saves what was streamed, while the request that replaces it waits for the key."""
    run = Run("/items/a", 5, lambda: 1.0)
    run.cancel("a newer request has replaced it")
    run.check_may_write()
    with pytest.raises(synod.LockLost, match="replaced it"):
        run.check()
    run.lose("another instance may have its key")
    with pytest.raises(synod.LockLost, match="another instance may have its key"):
        run.check_may_write()


@pytest.mark.parametrize("learns_by", [Run.check_may_write, Run.check])
def test_a_cancelled_thread_is_stopped_by_its_next_block(learns_by):
    """Otherwise a `def` handler would ignore its cancel button and its time limit. Its cleanup may write."""
    run = Run("/items/a", 5, lambda: 1.0)
    run.works.add(Future())
    run.cancel("it took more than 60 s")
    saved = False
    with pytest.raises(synod.LockLost, match="more than 60 s"):  # noqa: PT012 -- the cleanup is under test
        try:
            learns_by(run)
        finally:
            run.cancel("the instance is leaving")
            run.check_may_write()
            saved = True
    assert saved


def test_a_cancelled_thread_that_catches_the_error_stays_stopped():
    """Otherwise a batch that logs each item's errors would skip one item, ignore the cancellation, and report success."""
    run = Run("/items/a", 5, lambda: 1.0)
    run.works.add(Future())
    run.cancel("a newer request has replaced it")
    for _ in range(2):
        with pytest.raises(synod.LockLost, match="replaced it"):
            run.check_may_write()


async def test_a_stream_that_is_saving_in_a_thread_may_finish():
    """A browser closes the stream and sends the cancel request at the same moment."""

    async def stream():
        yield b"text"

    run = Run("/items/a", 5, lambda: 1.0)
    run.streams.append(stream())
    run.works.add(Future())
    run.cancel("a newer request has replaced it")
    run.check_may_write()
    assert run.lost

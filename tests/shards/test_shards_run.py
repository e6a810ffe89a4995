"""What `synod.current_run()` says about a request, to its threads too."""

from __future__ import annotations

import pytest

import synod
from synod.shards import Run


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

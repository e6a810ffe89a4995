"""A mutex in a program whose signal handlers may raise."""

import itertools
import threading
from functools import partial

import pytest

from client.client_systems import raised_at
from synod.base import call_locked


@pytest.mark.parametrize("make", [threading.Lock, threading.RLock])
def test_a_signal_handler_that_raises_leaves_the_mutex_free(make) -> None:
    """Ctrl-C, or a worker's time limit, may come at any step. No other thread could release the mutex."""
    mutex = make()
    is_held = []
    for step in itertools.count(1):
        was_raised = raised_at(step, partial(call_locked, mutex, is_held.append, step))
        with pytest.raises(RuntimeError):
            mutex.release()
        if not was_raised:
            break
    assert step > 3
    assert is_held[-1] == step


def test_the_function_runs_alone() -> None:
    """Another thread cannot take the mutex meanwhile, and the caller gets the function's result or its error."""
    mutex = threading.Lock()
    assert call_locked(mutex, mutex.acquire, False) is False
    with pytest.raises(ZeroDivisionError):
        call_locked(mutex, divmod, 1, 0)
    assert not mutex.locked()

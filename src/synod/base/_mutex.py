"""Holds a mutex safely in a program whose signal handlers may raise exceptions."""

from collections.abc import Callable
from typing import Protocol


class Mutex(Protocol):
    """A `threading.Lock` or `threading.RLock`."""

    def acquire(self, blocking: bool = ..., /) -> bool: ...
    def release(self) -> None: ...


def call_locked[T](mutex: Mutex, function: Callable[..., T], *args: object) -> T:
    """Call a function while this thread holds a mutex.

    The mutex is also released when a signal handler raises, at any step: Ctrl-C, or a worker's time limit. On Python 3.14,
    `with mutex:` does not promise that. A handler may run there after the mutex is locked and before the block begins
    (https://github.com/python/cpython/issues/148874). Here, `map` locks it while its result is unpacked, and Python runs
    no handler before the result is stored.
    """
    is_held = False
    try:
        [is_held] = map(mutex.acquire, [True])
        return function(*args)
    finally:
        if is_held:
            mutex.release()

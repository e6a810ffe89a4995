"""Catches SIGTERM in a worker's process, but not in the children that its handlers fork.

`multiprocessing` ends a child with SIGTERM. A child that had inherited a Python function for that signal could not run the
function during a native call, so it gets the default action back. The signal stays blocked until then, because Python
discards the signals that a child receives right after the fork.
"""

import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator


class _Catcher:
    """A signal handler whose type tells it apart from the program's own."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback

    def __call__(self, *_: object) -> None:
        self._callback()


class _Fork(threading.local):
    """The fork that the current thread is making."""

    has_blocked_sigterm = False


_fork = _Fork()


@contextlib.contextmanager
def catching_sigterm(callback: Callable[[], None]) -> Iterator[None]:
    """Replace the default action of SIGTERM during a block. Only the main thread may do that."""
    signal.signal(signal.SIGTERM, _Catcher(callback))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _is_catching() -> bool:
    return isinstance(signal.getsignal(signal.SIGTERM), _Catcher)


def _block() -> None:
    if _is_catching():
        blocked_before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        _fork.has_blocked_sigterm = signal.SIGTERM not in blocked_before


def _unblock() -> None:
    if _fork.has_blocked_sigterm:
        _fork.has_blocked_sigterm = False
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


def _restore_default() -> None:
    if _is_catching():
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the thread that has forked is the child's main thread
    _unblock()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_restore_default)

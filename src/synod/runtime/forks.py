"""Resets the state that a forked child has inherited, also if the fork ran none of Python's hooks.

`os.fork` runs the resets in the child at once. uWSGI forks from C, so its workers must notice the fork by their process id.
Code whose state has a reset therefore calls `notice_fork` first:

- before it reads that state, or else the child would use what belongs to the parent;
- before it adds to that state, or else a later reset would take away what belongs to the child.
"""

import os
import threading
from collections.abc import Callable, Iterator
from os import getpid  # bound here: a test of the application that replaces `os.getpid` must not disable its clients
from typing import Final

type _Reset = Callable[[], object]

_resets: Final[list[_Reset]] = []

_state_pid = getpid()
"""The process that the state belongs to. It changes after the last reset, so that no thread sees half of them."""

_catching_up: Final[dict[int, tuple[threading.RLock, Iterator[_Reset]]]] = {}
"""A mutex, and the resets that have not run yet. By process id, because a thread of the parent may have held its mutex."""


def after_fork_in_child(reset: _Reset) -> None:
    """Call a function once in each forked child: right after `os.fork`, or else in the child's first `notice_fork`."""
    notice_fork()
    _resets.append(reset)
    _register_hook(reset)


def notice_fork() -> None:
    """Run the resets if this process was forked without them. Other threads that call this wait for the resets."""
    if _state_pid != getpid():
        mutex, pending = _catching_up.setdefault(getpid(), (threading.RLock(), iter(tuple(_resets))))
        with mutex:
            _catch_up(pending)


def _catch_up(pending: Iterator[_Reset]) -> None:
    if _state_pid != getpid():  # another thread may have been faster
        for reset in pending:  # after an interrupt, the next call continues with the next reset
            reset()
        _adopt_state()


def _adopt_state() -> None:
    global _state_pid
    _state_pid = getpid()
    _catching_up.clear()


def _register_hook(hook: _Reset) -> None:
    if hasattr(os, "register_at_fork"):  # Windows has no fork
        os.register_at_fork(after_in_child=hook)


_register_hook(_adopt_state)

"""Keeps synod's context variables out of new threads, also where Python lets threads inherit their starter's context.

Free-threaded builds do that, and others with `-X thread_inherit_context=1`. A thread may serve other code long after its starter.
With an inherited value, it would stay fenced by a lock that was lost long ago, or join a transaction that does not wait for it.

The program's own variables are still inherited, and a context that is passed to a thread explicitly stays whole.
"""

import functools
import sys
import threading
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final

_uninherited: Final[set[ContextVar[Any]]] = set()


def uninherited[T](variable: ContextVar[T]) -> ContextVar[T]:
    """Return the variable, which from now on is unset in each new thread. All of synod's variables pass through here."""
    _uninherited.add(variable)
    if sys.flags.thread_inherit_context:
        _patch_threads()
    return variable


@functools.cache
def _patch_threads() -> None:
    start = threading.Thread.start

    @functools.wraps(start)
    def patched(thread: threading.Thread) -> None:
        _inheritable_context().run(start, thread)  # `start` copies the current context, unless the thread has its own

    threading.Thread.start = patched  # type: ignore[method-assign, assignment]  # threads have no hook


def _inheritable_context() -> Context:
    context = Context()
    for variable, value in copy_context().items():
        if variable not in _uninherited:
            context.run(variable.set, value)
    return context

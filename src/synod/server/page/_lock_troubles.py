"""Finds the deadlocks and the long waits among the locks that a viewer may see. `synod.admin.findings` describes them.

A client such as kazoo is identified only by its session ID. If two such clients wait for each other for over a minute,
that is reported as a *possible* deadlock, because several tasks may share one session.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from synod.admin.findings import Deadlock, LongWait

from ._authorized_view import AuthorizedView, text
from ._lock_queues import Contender
from ._locks import VisibleLocks

LONG_MS: Final = 60_000
"""A wait for a lock that is reported as long."""

WAITS_MAX: Final = 5
"""Long waits that are named; the others are in the list of locks."""


def deadlocks(view: AuthorizedView, visible: VisibleLocks) -> Iterator[Deadlock]:
    """Yield each cycle of clients that wait for each other, once for the same locks."""
    seen = set()
    for cycle in visible.cycles:
        held = frozenset(one.lock_path for one in cycle)
        if held in seen or not visible.is_still_deadlocked(cycle, view.tree):
            continue
        seen.add(held)
        yield Deadlock(
            holders=[(_named(one, view), text(one.lock_path)) for one in cycle],
            is_certain=all(one.origin is not None for one in cycle),
            since_ms=max(one.state_since_ms(view.tree) for one in cycle),
        )


def long_waits(view: AuthorizedView, visible: VisibleLocks) -> Iterator[LongWait]:
    """Yield the longest waits, but for those that a cycle explains."""
    explained = {one.lock_path for cycle in visible.cycles for one in cycle}
    left = (queue for queue in visible.contended if queue.path not in explained)
    for old in islice(left, WAITS_MAX):
        queue = old.refreshed(view.tree)
        if queue is None or not queue.waiters():
            continue
        since, count = queue.waiters()[0].since_ms, len(queue.waiters())
        if view.wall_ms - since < LONG_MS:
            continue
        holder = queue.holders()[0]
        is_holder_new = view.wall_ms - holder.state_since_ms(view.tree) < LONG_MS
        silent_ms = view.silent_ms(holder.session)
        yield LongWait(text(queue.path), _named(holder, view), count, since, silent_ms, is_holder_new)


def _named(one: Contender, view: AuthorizedView) -> str:
    told = one.describe(view)
    place = f"{told['host']}:{told['pid']}" if told["host"] else told["session"]
    name = told["name"].removeprefix(f"{place} ")  # the identifier of `synod lock` begins with its place
    return f"{name} {place}".strip()

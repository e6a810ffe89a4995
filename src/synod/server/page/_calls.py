"""The stored calls of each service: how many are pending, overdue and failing, and the first of them.

Calls in the cell are counted in one pass, which yields often and parses only the calls that it lists. For calls in
PostgreSQL, instances keep a report in the cell. The report has the due times, so calls become overdue here even after
the last instance has stopped.

Instances write that report every 10 s and when they stop, so after all of them crash, later changes are missing until
one starts. It contains keys and errors, and is created with the ACL of `/state/NAME`.

A call is *failing* if its last attempt failed, and *overdue* if it was due more than a minute ago. Up to 20 failing
calls and the 20 earliest others are listed, with secret arguments hidden. All calls are counted by function and error. The CPU time for counting is limited, so with
100,000 calls in the cell, the tab, the findings and the metrics can be a few minutes old.
"""

import heapq
from collections.abc import Iterable, Iterator
from typing import Final

from synod.base import STATE_BUCKETS
from synod.formats import number_of
from synod.formats.state import (
    CALL_OVERDUE_MS,
    CALL_REPORT,
    CALLS_LISTED_MAX,
    FUNCTIONS,
    POSTGRESQL,
    SET_ASIDE_MS,
    CallCounter,
    CallSummary,
    FunctionRecord,
    ListedCall,
    StoredCall,
    describe_call,
)

from ._authorized_view import AuthorizedView, Document, text
from ._state import STATE, location_of, state_roots, usage_of
from ._time_slice import TimeSlice

COUNTS: Final = ("pending", "overdue", "failing", "set_aside")

_SET_ASIDE: Final = StoredCall.name_of(SET_ASIDE_MS).encode()

STEP: Final = 500
"""Calls between two checkpoints. All calls that one key has sent are in one bucket, so a bucket is too large a step."""


async def stored_calls(view: AuthorizedView, time_slice: TimeSlice, chroots: Iterable[bytes]) -> list[Document]:
    """Return a row for each service that has state. `chroots` are searched for state in PostgreSQL, which has no quota."""
    rows = []
    for root in await state_roots(view, time_slice, chroots):
        if not view.may_find(root):
            view.denied.update({root} & view.tree.nodes.keys())
            continue
        functions = view.record(b"%s/%s" % (root, FUNCTIONS.encode()), FunctionRecord.decode) or FunctionRecord()
        if location_of(view, root).store == POSTGRESQL:
            row = _reported(view, root)
        elif root + b"/calls" in view.tree.nodes:
            row = await _counted(view, root + b"/calls", functions, time_slice)
        else:
            continue
        misfits = functions.misfits if row["pending"] else ()  # no instance may be left to notice a drop
        row["misfits"] = [{"function": each.function, "id": each.call, "reason": each.reason} for each in misfits]
        parent, _, name = root.rpartition(b"/")
        rows.append({"path": text(root), "name": text(name), "chroot": text(parent.removesuffix(STATE)), **row})
    return rows


async def _counted(
    view: AuthorizedView, directory: bytes, functions: FunctionRecord, time_slice: TimeSlice
) -> Document:
    nodes, name_at = view.tree.nodes, len(directory + b"/00/")
    counts, counter = dict.fromkeys(COUNTS, 0), CallCounter()
    first_failing: list[bytes] = []  # by ID, so that the rows stay in place while their calls are postponed
    first_others: list[bytes] = []
    for paths in _steps(view, directory):
        overdue_before = paths[0][:name_at] + StoredCall.name_of(view.wall_ms - CALL_OVERDUE_MS).encode()
        failing, others = [], []
        for path in paths:
            if path not in nodes:
                continue
            if value := view.value(path):
                counter.add(value)
            if value and StoredCall.has_failed(value):
                failing.append(path)
            else:
                others.append(path)
            counts["overdue"] += path < overdue_before
        counts["pending"] += len(failing) + len(others)
        counts["failing"] += len(failing)
        counts["set_aside"] += sum(path[name_at:] >= _SET_ASIDE for path in failing)
        first_failing = heapq.nsmallest(
            CALLS_LISTED_MAX, first_failing + failing, key=lambda path: (path[name_at:] < _SET_ASIDE, path[-32:])
        )
        first_others = heapq.nsmallest(CALLS_LISTED_MAX, first_others + others, key=lambda path: path[name_at:])
        await time_slice.checkpoint()
    calls = [
        _row(view, call)
        for path in first_failing + first_others
        if (value := view.value(path)) is not None and (call := describe_call(text(path[name_at:]), value, functions))
    ]
    groups = [group._asdict() for group in counter.groups(functions)]
    return {
        "store": "cell",
        **counts,
        "calls": calls,
        "groups": groups,
        "counted_ms": view.wall_ms,
        "usage": usage_of(view, directory),
    }


def _steps(view: AuthorizedView, directory: bytes) -> Iterator[list[bytes]]:
    """Yield the paths of the calls that the viewer may find, in parts of a bucket."""
    for name in STATE_BUCKETS:
        bucket = b"%s/%s" % (directory, name.encode())
        if (node := view.tree.nodes.get(bucket)) is None or not node.children:
            continue
        if not view.may_find(bucket):
            view.denied.add(bucket)
            continue
        paths = list(node.children)
        for start in range(0, len(paths), STEP):
            yield paths[start : start + STEP]


def _reported(view: AuthorizedView, root: bytes) -> Document:
    path = b"%s/%s" % (root, CALL_REPORT.encode())
    stored = view.record(path, CallSummary.decode)
    report = stored or CallSummary()
    calls = [_row(view, call) for call in report.calls]
    # Each of the three is a lower bound.
    overdue = max(
        report.overdue,
        sum(call["is_overdue"] for call in calls),
        sum(count for due_ms, count in report.due if _is_overdue(view, due_ms)),
    )
    counts = {"pending": report.pending, "overdue": overdue, "failing": report.failing, "set_aside": report.set_aside}
    counted_ms = view.tree.nodes[path].mtime if stored else 0
    groups = [group._asdict() for group in report.groups]
    return {"store": "postgresql", **counts, "calls": calls, "groups": groups, "counted_ms": counted_ms, "usage": None}


def _row(view: AuthorizedView, call: ListedCall) -> Document:
    return {
        "id": call.id,
        "to": call.to,
        "arguments": call.arguments,
        "error": call.error,
        "due_ms": call.due_ms,
        "failures": number_of(call.failures, 0),
        "is_set_aside": call.due_ms >= SET_ASIDE_MS,
        "is_overdue": _is_overdue(view, call.due_ms),
    }


def _is_overdue(view: AuthorizedView, due_ms: int) -> bool:
    return due_ms < view.wall_ms - CALL_OVERDUE_MS

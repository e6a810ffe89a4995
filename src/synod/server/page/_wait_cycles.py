"""Finds deadlocks, which are cycles in the graph of which task waits for which.

The nodes of the graph are tasks (`Contender.task`). An edge leads from a waiting task to a holder of the lock that it waits for.
If task 1 holds `/a` and waits for `/b`, while task 2 holds `/b` and waits for `/a`, the graph is

    {1: [the holder of /b], 2: [the holder of /a]}

and its one cycle is the list of these two holders. In a cycle, each holder waits for the lock of the next one.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from ._lock_queues import Contender, Queue
from ._time_slice import TimeSlice

type WaitGraph = dict[object, list[Contender]]
"""For each waiting task, the holders that it waits for: one contender for each holding task."""

TASK_WAIT_MS_MIN: Final = 2_000
"""A shorter wait of one task for another is no edge: many waits have a timeout, and queues change during a scan."""

SESSION_WAIT_MS_MIN: Final = 60_000
"""The same, if a contender's name does not identify its task. Two sessions with several tasks each often wait briefly for each
other without a deadlock."""

HOLDERS_MAX: Final = 20
"""Maximum number of holders of one lock that get an edge, because a lock may have very many readers."""

CYCLES_MAX: Final = 20
"""The search stops after so many cycles."""


async def wait_graph(contended: Sequence[Queue], now_ms: int, time_slice: TimeSlice) -> WaitGraph:
    """Build the graph from the locks that have waiters."""
    holding_tasks: set[object] = set()  # a task that holds none of these locks cannot be in a cycle
    for queue in contended:
        holding_tasks.update([holder.task for holder in queue.holders()])
        await time_slice.checkpoint()
    edges: dict[object, dict[object, Contender]] = {}  # by the waiting task, and then by the holding task
    for queue in contended:
        holders = queue.holders()[:HOLDERS_MAX]
        for waiter in [waiter for waiter in queue.waiters() if waiter.task in holding_tasks]:
            for holder in holders:
                if _is_blocked(waiter, by=holder, now_ms=now_ms):
                    edges.setdefault(waiter.task, {}).setdefault(holder.task, holder)
            await time_slice.checkpoint()
        await time_slice.checkpoint()
    return {task: list(holders_by_task.values()) for task, holders_by_task in edges.items()}


def _is_blocked(waiter: Contender, *, by: Contender, now_ms: int) -> bool:
    """Whether a wait is an edge. Waiting for oneself is none: a session may have two tasks, of which one will release the lock."""
    are_tasks_known = waiter.origin is not None and by.origin is not None
    wait_ms_min = TASK_WAIT_MS_MIN if are_tasks_known else SESSION_WAIT_MS_MIN
    return now_ms - waiter.since_ms >= wait_ms_min and waiter.task != by.task


class _Step(NamedTuple):
    """A task on the current path of the search, with the edges from it that have not been followed yet."""

    task: object
    unvisited: list[Contender]


def find_cycles(graph: WaitGraph) -> list[list[Contender]]:
    """Return the cycles of a depth-first search that visits each task once.

    Of several cycles that overlap, it may find only one. It uses no recursion, because a path may be long.
    """
    cycles: list[list[Contender]] = []
    finished: set[object] = set()
    for start in graph:
        if start in finished:
            continue
        path = [_Step(start, list(graph[start]))]
        followed: list[Contender] = []  # `followed[i]` is the edge from `path[i]` to `path[i + 1]`
        depth_of = {start: 0}  # for the tasks on the path
        while path:
            task, unvisited = path[-1]
            if not unvisited:
                finished.add(task)
                del depth_of[task]
                path.pop()
                if followed:  # no edge leads to the start
                    followed.pop()
                continue
            holder = unvisited.pop()
            if holder.task in depth_of:
                cycles.append([*followed[depth_of[holder.task] :], holder])
                if len(cycles) == CYCLES_MAX:
                    return cycles
            elif holder.task not in finished:
                depth_of[holder.task] = len(path)
                path.append(_Step(holder.task, list(graph.get(holder.task, ()))))
                followed.append(holder)
    return cycles

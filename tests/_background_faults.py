"""Raises unexpected errors in background work. The tasks are found on the event loop, so a new loop is tested without an entry here."""

import asyncio
import gc
import inspect
from collections import defaultdict
from pathlib import Path

import synod
from _waiting import wait_until

_SOURCE = str(Path(synod.__file__).parent)


def fail_once(patch, owner, name):
    """Make the next call of a method raise."""
    method = getattr(owner, name)

    def fail(*_args, **_options):
        setattr(owner, name, method)
        raise RuntimeError("injected")

    patch.setattr(owner, name, fail)


def _calls(task):
    step = task.get_coro()
    while step is not None:
        if inspect.iscoroutine(step):
            yield step.cr_code
            step = step.cr_await
        elif inspect.isasyncgen(step):
            step = step.ag_await
        else:  # what `anext` returns does not name its coroutine
            step = next(
                (one for one in gc.get_referents(step) if inspect.iscoroutine(one) or inspect.isasyncgen(one)), None
            )


def running_loops():
    """Return synod's tasks by the name of their function. A loop that waits for its restart is not among them."""
    found = defaultdict(list)
    for task in asyncio.all_tasks():
        calls = list(_calls(task))
        if [code.co_name for code in calls[-2:]] != ["_restarting", "sleep"]:
            first = next((code for code in calls if code.co_name != "_restarting"), None)
            if first is not None and first.co_filename.startswith(_SOURCE):
                found[first.co_qualname].append(task)
    return found


def _is_resting(task):
    """An error in the future of a request would break the client instead."""
    is_waiting = task._fut_waiter is not None and not task._fut_waiter.done()
    return is_waiting and list(_calls(task))[-1].co_name in ("sleep", "wait", "_wait", "wait_until")


async def break_loop(name, failures, count=1):
    """Raise an error in a loop. Wait until that is logged, and `count` such loops run again."""
    text = f"injected into {name}."
    first, *_ = await wait_until(lambda: list(filter(_is_resting, running_loops()[name])), f"a pause of {name}")
    place = list(_calls(first))

    def inject():
        """A timeout that expires at that moment replaces the error. So repeat it, but never in the loop's cleanup."""
        for task in running_loops()[name]:
            if _is_resting(task) and list(_calls(task)) == place:
                task._fut_waiter.set_exception(RuntimeError(text))
                return

    await wait_until(lambda: any(text in failure for failure in failures) or inject(), f"the report of {name}")
    await wait_until(lambda: len(running_loops()[name]) >= count, f"the restart of {name}")


async def break_all_loops(work, failures):
    """Break one task of each kind that outlasts some awaitable work. Return their names."""
    before = asyncio.all_tasks()
    await work
    counts = {name: count for name, tasks in running_loops().items() if (count := len(before.intersection(tasks)))}
    for name, count in sorted(counts.items()):
        await break_loop(name, failures, count)
    return set(counts)

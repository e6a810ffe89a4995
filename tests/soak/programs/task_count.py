"""Counts the asyncio tasks of a program of the soak test, which /proc does not show."""

import asyncio
import gc


def print_task_count():
    """Include the tasks of all event loops, since a blocking system runs its own loop in a thread."""
    print(sum(issubclass(type(found), asyncio.Task) and not found.done() for found in gc.get_objects()), flush=True)

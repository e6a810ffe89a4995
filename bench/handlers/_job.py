"""The user's function, which is the same in every subject."""

import time
from typing import Final, Protocol

UNEQUAL_S: Final = {"a": 0.05, "b": 0.1, "c": 0.4}
"""How long each worker needs for the job `UNEQUAL`."""

NODES: Final = list(UNEQUAL_S)
UNEQUAL: Final = "unequal"
INCREMENT: Final = "increment"

type Job = str | float
"""Seconds to sleep, `UNEQUAL`, `INCREMENT`, or a text to ignore."""


class Values(Protocol):
    """A number for each key, which the caller and all workers share."""

    def read(self, key: str) -> int: ...

    def write(self, key: str, value: int) -> object: ...


def work(job: Job, key: str | None, values: Values, *, node: str) -> str:
    """Do a job, and return the worker's name."""
    if job == UNEQUAL:
        time.sleep(UNEQUAL_S[node])
    elif job == INCREMENT:
        values.write(key, values.read(key) + 1)
    elif isinstance(job, float):
        time.sleep(job)
    return node

"""The user's function, which is the same in every subject."""

from __future__ import annotations

import time
from typing import Final

UNEQUAL_S: Final = {"a": 0.05, "b": 0.1, "c": 0.4}
"""How long each worker needs for the job `UNEQUAL`."""

NODES: Final = list(UNEQUAL_S)
UNEQUAL: Final = "unequal"

Job = str | float
"""Seconds to sleep, `UNEQUAL`, or a text to ignore."""


def work(job: Job, node: str) -> str:
    """Do a job, and return the worker's name."""
    if job == UNEQUAL:
        time.sleep(UNEQUAL_S[node])
    elif isinstance(job, float):
        time.sleep(job)
    return node

"""`synod demo`: a cell, three instances of a small service, real requests, a restart, two kills, and an audit.

Read `_app` first: it is the service, written as a user of the framework would write it. `_run` starts all processes,
`_load` sends the requests, `_history` records them with their answers, and `audit`, a separate process, compares this
record with the store.
"""

from __future__ import annotations

from ._processes import Replicas
from ._run import run

__all__ = ["Replicas", "run"]

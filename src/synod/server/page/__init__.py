"""The live page of a replica: stuck locks and their clients, services, jobs, settings and the tree.

Everything is read from this replica's own memory, in short steps, and only while a browser asks. Read `_sight` first: it is what
the page may see. `_queues` finds the locks, `_verdict` says what is stuck, `_routes` serves the pages and their data.
`_answers` shares results among viewers, and limits their cost.
"""

from __future__ import annotations

from ._callers import CALLERS
from ._drains import DRAINS, entries_of, guard_of, wishes
from ._events import Events
from ._queues import holder_named
from ._routes import PAGE_PATHS, Shared, page_routes
from ._sight import Sight

__all__ = [
    "CALLERS",
    "DRAINS",
    "PAGE_PATHS",
    "Events",
    "Shared",
    "Sight",
    "entries_of",
    "guard_of",
    "holder_named",
    "page_routes",
    "wishes",
]

"""The live page of a replica: stuck locks and their clients, services, jobs, settings and the tree.

Everything is read from this replica's own memory, in short steps, and only while a browser asks. Read `_authorized_view` first: it is what
the page may see. `_locks` finds the locks, `_diagnosis` says what is stuck, `_routes` serves the pages and their data.
`_result_cache` shares results among viewers, and limits their cost.
"""

from __future__ import annotations

from ._authorized_view import AuthorizedView
from ._callers import CALLERS
from ._drains import DRAINS, drain_requests, entries_of, guard_of
from ._events import LogEvents
from ._locks import holder_named
from ._routes import PAGE_PATHS, DashboardState, page_routes

__all__ = [
    "CALLERS",
    "DRAINS",
    "PAGE_PATHS",
    "AuthorizedView",
    "DashboardState",
    "LogEvents",
    "drain_requests",
    "entries_of",
    "guard_of",
    "holder_named",
    "page_routes",
]

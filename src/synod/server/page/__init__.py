"""A replica's dashboard: blocked locks and their clients, services, jobs, settings, state, and a tree browser.

Alerts, editing znodes and showing several cells are left out on purpose.

All data is read from this replica's memory, in short time slices, and only on request. Start with `_authorized_view`,
which applies ACLs to everything that is shown. `_locks` finds the locks, `synod.admin.findings` the problems, and `_routes`
serves the files and the data. `_result_cache` shares results among viewers and limits their CPU cost.
"""

lazy from ._authorized_view import AuthorizedView
lazy from ._callers import CALLERS, Callers
lazy from ._drains import DRAINS, drain_requests, entries_of, guard_of
lazy from ._events import LogEvents
lazy from ._history import Counters, Durations
lazy from ._jobs import job_document, job_named
lazy from ._lock_queues import holder_named
lazy from ._operations import worker_samples
lazy from ._routes import (
    PAGE_PATHS,
    DashboardState,
    calls_list,
    latest_findings,
    namespace_list,
    page_routes,
    refusal_list,
    service_list,
    state_list,
)
lazy from ._state import location_of
lazy from ._traffic import instance_samples, route_samples

__all__ = [
    "CALLERS",
    "DRAINS",
    "PAGE_PATHS",
    "AuthorizedView",
    "Callers",
    "Counters",
    "DashboardState",
    "Durations",
    "LogEvents",
    "calls_list",
    "drain_requests",
    "entries_of",
    "guard_of",
    "holder_named",
    "instance_samples",
    "job_document",
    "job_named",
    "latest_findings",
    "location_of",
    "namespace_list",
    "page_routes",
    "refusal_list",
    "route_samples",
    "service_list",
    "state_list",
    "worker_samples",
]

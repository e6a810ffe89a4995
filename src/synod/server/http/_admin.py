"""A replica's admin HTTP server: health checks, status, metrics, the dashboard, and operator actions."""

import contextlib
import functools
import logging
import math
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector, CollectorRegistry
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, RedirectResponse, Response
from starlette.routing import Route
from uvicorn import Config as UvicornConfig
from uvicorn import Server

from synod.admin.findings import Finding
from synod.runtime.version import __version__
from synod.server._metrics import FAMILIES, Histogram
from synod.server._status import host_status, peer_status, status_document, why_not_ready
from synod.server.page import (
    AuthorizedView,
    Callers,
    DashboardState,
    LogEvents,
    calls_list,
    instance_samples,
    latest_findings,
    namespace_list,
    page_routes,
    refusal_list,
    route_samples,
    service_list,
    state_list,
    worker_samples,
)
lazy from synod.server._host import Host

from ._callers import ask_callers
from ._counters import read_counters
from ._https import AuthMiddleware, Https, metrics_view_of, view_of
from ._operator import is_from_here, names_this_replica, operator_routes
from ._peer_survey import PeerSurvey
from ._reservation import StopReservation
lazy from ._page_actions import Edit

_FAMILIES = {"gauge": GaugeMetricFamily, "counter": CounterMetricFamily}

_ABOUT_LOCKS = ("deadlock", "lock-wait")


class _Collector(Collector):
    """Collects all metrics at the moment of the scrape. `FAMILIES` has their names and types."""

    def __init__(
        self, host: Host, *, calls: list[dict[str, Any]], state: list[dict[str, Any]], findings: list[Finding]
    ) -> None:
        self._host = host
        self._calls = calls
        self._state = state
        self._findings = findings

    def collect(self) -> Iterable[Metric]:
        """Yield each family with its samples."""
        status, measures = host_status(self._host), self._host.measures
        peers, age_ms, tls, memory = status["peers"], status["age_ms"], status["tls"], status["memory"]
        free_bytes, free_bytes_min = status["disk"]["free_bytes"], status["disk"]["free_bytes_min"]
        labelled: dict[str, tuple[list[str], dict[tuple[str, ...], float]]] = {
            "synod_certificate_expiry_timestamp_seconds": ([], {(): tls["expires_ms"] / 1000} if tls else {}),
            "synod_disk_free_bytes": ([], {} if free_bytes is None else {(): free_bytes}),
            "synod_disk_free_min_bytes": ([], {} if free_bytes_min is None else {(): free_bytes_min}),
            "synod_disk_waiting_seconds": ([], {(): status["disk"]["waiting_ms"] / 1000}),
            "synod_memory_catch_up_bytes": ([], {(): memory["catch_up_bytes"]} if memory else {}),
            "synod_memory_limit_bytes": ([], {(): memory["limit_bytes"]} if memory else {}),
            "synod_memory_used_bytes": ([], {(): memory["used_bytes"]} if memory else {}),
            "synod_state_age_seconds": ([], {} if age_ms is None else {(): age_ms / 1000}),
            "synod_site_age_seconds": (
                ["site"],
                {
                    (site["name"],): math.inf if site["age_ms"] is None else site["age_ms"] / 1000
                    for site in status["sites"]
                    if site["has_connected"]
                },
            ),
            "synod_plain_connections": (
                ["of"],
                {("clients",): tls["plain_clients"], ("peers",): tls["plain_peers"]} if tls else {},
            ),
            "synod_info": (
                ["version", "core", "cell_id", "id"],
                {
                    (
                        __version__,
                        "compiled" if status["compiled"] else "pure",
                        str(status["cell_id"]),
                        str(status["id"]),
                    ): 1
                },
            ),
            "synod_peer_connected": (["peer"], {(str(p["id"]),): float(p["connected"]) for p in peers}),
            "synod_peer_lag_slots": (["peer"], {(str(p["id"]),): p["lag"] for p in peers if p["lag"] is not None}),
            "synod_peer_silence_seconds": (
                ["peer"],
                {(str(p["id"]),): p["silent_ms"] / 1000 for p in peers if p["silent_ms"] is not None},
            ),
            "synod_elections": (["reason"], {(reason,): count for reason, count in measures.elections.items()}),
            "synod_ballots": (["outcome"], {(outcome,): count for outcome, count in measures.ballots.items()}),
            "synod_stalls": (["what"], {(what,): count for what, count in measures.stalls.items()}),
            "synod_refusals": (["what"], {(what,): count for what, count in measures.refusals.items()}),
            "synod_state_usage_ratio": (["service", "chroot", "of", "unit"], _usage_ratios(self._state)),
            "synod_findings": (["id", "level", "subject"], _finding_counts(self._findings)),
        }
        for count in ("pending", "overdue", "failing"):
            by_service: dict[tuple[str, ...], float] = {(row["name"], row["chroot"]): row[count] for row in self._calls}
            labelled[f"synod_calls_{count}"] = (["service", "chroot"], by_service)
        plain: dict[str, object] = {
            "synod_leader": status["role"] == "leader",
            "synod_voter": self._host.replica.id in self._host.replica.configuration.voters,
            "synod_ready": status["readable"],
            "synod_outstanding_requests": status["outstanding"],
            "synod_leader_changes": measures.leader_changes,
            "synod_snapshots": measures.snapshots,
            "synod_gc_freezes": measures.gc_freezes,
            "synod_requests": status["received"],
            "synod_digest_slot": status["digest_slot"] or status["snapshot_slot"],  # a snapshot has no digest yet
            "synod_backup_last_timestamp_seconds": status["last_backup"] or 0,
        }
        for name, (kind, text) in FAMILIES.items():
            if name.startswith(
                ("synod_route_", "synod_service_", "synod_operation_", "synod_workers")
            ):  # see `_route_metrics`
                continue
            if kind == "histogram":
                histogram: Histogram = getattr(measures, name.removeprefix("synod_"))
                yield HistogramMetricFamily(name, text, buckets=histogram.cumulative(), sum_value=histogram.sum)
                continue
            labels, samples = labelled.get(name, ([], {}))
            if name not in labelled:
                value = plain[name] if name in plain else status.get(name.removeprefix("synod_"))
                assert isinstance(value, int)
                samples = {(): value}
            family = _FAMILIES[kind](name, text, labels=labels)
            for values, sample in samples.items():
                family.add_metric(values, sample)
            yield family


async def _route_metrics(view: AuthorizedView, shared: DashboardState, scrapers: Callers) -> bytes:
    """Return the metrics of routes and operations. The first scrape that finds a service asks its instances to report."""
    # A replica that is cut off would show old counts, and then a leap that looks like a burst of requests.
    services = await service_list(view, shared) if view.status["readable"] else []
    refusals = await refusal_list(view, shared) if view.status["readable"] else []
    namespaces = await namespace_list(view, shared) if view.status["readable"] else []
    reporting = [one for one in services if any(instance["can_report"] for instance in one["instances"])]
    scrapers.looked(service for service in reporting if not service["is_scraped"])
    lines = []
    families = await route_samples(view, reporting, refusals) | {"synod_service_instances": instance_samples(services)}
    families |= await worker_samples(view, namespaces)
    for name, samples in families.items():
        kind, text = FAMILIES[name]
        full_name = f"{name}_total" if kind == "counter" else name
        lines += [f"# HELP {full_name} {text}\n# TYPE {full_name} {kind}\n", *samples]
    return "".join(lines).encode(errors="replace")


def _usage_ratios(state: list[dict[str, Any]]) -> dict[tuple[str, ...], float]:
    return {
        (row["name"], row["chroot"], part, unit): row[part][unit] / limit if limit else 1.0
        for row in state
        for part in ("keys", "responses")
        for unit in ("count", "bytes")
        if (limit := row[part][f"{unit}_max"]) is not None
    }


def _finding_counts(findings: list[Finding]) -> dict[tuple[str, ...], float]:
    """Count the findings. The paths of locks are left out, because a user of the metrics may not read data."""
    counts = Counter((one.id, one.level, "" if one.id in _ABOUT_LOCKS else one.subject) for one in findings)
    return {labels: float(count) for labels, count in counts.items()}


def _stoppable(host: Host, request: Request) -> Response:
    """Answer whether the cell keeps its quorum without a replica: this one, or the one that `id` names.

    Only the leader knows, so other replicas redirect to it.
    """
    replica, asked = host.replica, request.query_params.get("id", str(host.replica.id))
    paxos, voters = replica.paxos, replica.configuration.voters
    id_ = int(asked) if asked.isdecimal() and len(asked) < len("1000") else 0
    if id_ not in voters or len(voters) == 1:
        return PlainTextResponse("stoppable: no other voter needs it\n")
    if paxos.role == "leader":
        near = paxos.options.candidate_lag_slots_max  # one that is further behind can accept nothing new for long
        others = [
            voter
            for voter in voters
            if voter != id_ and (voter == replica.id or (paxos.is_accepting(voter) and (paxos.lag(voter) or 0) <= near))
        ]
        if id_ == replica.id:  # an election follows, which a voter with a damaged record may not be able to decide
            others = [voter for voter in others if paxos.remembers(voter)]
        if 2 * len(others) > len(voters):
            return PlainTextResponse("stoppable\n")
        return PlainTextResponse(
            f"without replica {id_} the cell has no quorum. Wait for the other replicas\n", status_code=503
        )
    leader = next((str(peer["http"]) for peer in peer_status(replica) if peer["id"] == paxos.leader), "")
    if not leader:
        return PlainTextResponse(
            "no leader is known, and only the leader can tell whether a replica is safe to stop. Wait for an "
            "election\n",
            status_code=503,
        )
    return RedirectResponse(f"{request.url.scheme}://{leader}/stoppable?id={id_}")


class _QuietServer(Server):
    """A uvicorn server for a process that handles signals itself."""

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Install no signal handlers."""
        yield

    async def serve(self, sockets: list[socket.socket] | None = None) -> None:
        """Serve until the task is cancelled, then close the listening sockets.

        Otherwise the event loop would mistake a later socket with the same descriptor for the old one.
        """
        try:
            await super().serve(sockets)
        finally:
            for listening in getattr(self, "servers", ()):
                listening.close()


@contextlib.contextmanager
def _only_errors_of_this_thread() -> Iterator[None]:
    """Keep clients from filling the log. uvicorn's own options would also silence a user's server in this process."""
    thread = threading.get_ident()

    def is_shown(record: logging.LogRecord) -> bool:
        return record.levelno >= logging.ERROR or threading.get_ident() != thread

    with contextlib.ExitStack() as filters:
        for logger in map(logging.getLogger, ("uvicorn.error", "uvicorn.access")):
            logger.addFilter(is_shown)
            filters.callback(logger.removeFilter, is_shown)
        yield


def admin_server(
    host: Host,
    listening: socket.socket,
    ends: contextlib.ExitStack,
    edit: Edit | None,
    gate: Callable[[Callable[[], Any]], Any],
) -> tuple[Server, list[socket.socket]]:
    """Make the HTTP server. Returns it and its sockets; run `server.serve(sockets)` as a task.

    Args:
        host: of the replica.
        listening: the socket.
        ends: closed when the replica has stopped.
        edit: see `PageActions`.
        gate: see `synod.server.Server`.
    """
    process = ProcessCollector(registry=None)
    reservation = StopReservation(host)

    async def healthz(_: Request) -> Response:
        return PlainTextResponse("ok\n")

    async def readyz(_: Request) -> Response:
        if host.replica.can_read:
            return PlainTextResponse("ready\n", headers=reservation.headers)
        reasons = [why_not_ready(host.replica), *host.damage]
        return PlainTextResponse("".join(f"{reason}\n" for reason in reasons), 503, reservation.headers)

    async def stoppable(request: Request) -> Response:
        return _stoppable(host, request)

    async def metrics(request: Request) -> Response:
        view = metrics_view_of(host, request.scope, host.corrected_ms()).with_status(host_status(host))
        findings = await latest_findings(view, shared)
        calls, state = await calls_list(view, shared), await state_list(view, shared)
        routes = await _route_metrics(view, shared, scrapers)
        registry = CollectorRegistry()
        registry.register(_Collector(host, calls=calls.document["calls"], state=state, findings=findings))
        registry.register(process)
        return Response(generate_latest(registry) + routes, media_type=CONTENT_TYPE_LATEST)

    async def status(_: Request) -> Response:
        return JSONResponse(status_document(host_status(host)))

    events = ends.enter_context(LogEvents().following(logging.getLogger("synod.server")))
    survey = ends.enter_context(contextlib.closing(PeerSurvey(host)))
    shared = DashboardState(events, functools.partial(ask_callers, host), survey.latest)
    scrapers = Callers(functools.partial(ask_callers, host, is_scraped=True))
    ends.enter_context(shared.history.sampling(functools.partial(read_counters, host)))

    def authorize(request: Request) -> AuthorizedView | str:
        if not names_this_replica(host, request):
            return (
                f"open the dashboard at the replica's own address, not at {request.url.hostname!r}. A reverse proxy "
                "must send the replica's address as the Host header"
            )
        view = view_of(host, request.scope, host.corrected_ms())
        view.may_act = view.may_act and (is_from_here(request) or not host.config.exposed)
        return view

    app = Starlette(
        routes=[
            Route("/healthz", healthz),
            Route("/readyz", readyz),
            Route("/stoppable", stoppable),
            Route("/stoppable", reservation.respond, methods=["POST"]),
            Route("/metrics", metrics),
            Route("/status", status),
            *page_routes(authorize, shared),
            *operator_routes(host, edit, shared),
        ]
    )
    ends.enter_context(_only_errors_of_this_thread())
    https = Https(host)
    protocol: Any = lambda **given: gate(functools.partial(https, **given))  # noqa: E731 -- uvicorn expects a class
    config = UvicornConfig(
        AuthMiddleware(host, app),
        http=protocol,
        ws="none",
        log_config=None,
        lifespan="off",
        timeout_graceful_shutdown=1,
    )
    return _QuietServer(config), [listening]

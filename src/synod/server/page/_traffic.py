"""Adds up what the instances of a service report about their requests, and turns the reports into Prometheus samples.

The samples keep the instances apart. A sum would fall whenever an instance exits, which Prometheus takes for a reset.
They are formatted here, because prometheus_client would block the replica while it formats those of a large service.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Final

from synod.formats.services import (
    BOUNDS_S,
    BUCKETS,
    BUSY,
    CLIENT_ERROR,
    ERROR,
    OTHER,
    OUTCOMES,
    RESTARTS,
    SECONDS,
    InstanceReport,
    RouteCounts,
    most_contended,
)
from synod.formats.state import OperationCounts

from ._authorized_view import AuthorizedView, Document, text
from ._callers import instance_report
from ._time_slice import TimeSlice

_ESCAPES: Final = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


def traffic_of(reports: Sequence[InstanceReport]) -> Document:
    """Return a service's `traffic`, which is None without reports, its `routes`, the busiest first, and its `contended` keys."""
    routes = [route for report in reports for route in report.routes]
    by_name: dict[str, list[RouteCounts]] = {}
    for route in routes:
        by_name.setdefault(route.name, []).append(route)
    rows = [
        {"method": name.partition(" ")[0], "route": name.partition(" ")[2], **summary_of(parts), **_failures(parts)}
        for name, parts in sorted(by_name.items())
    ]
    return {
        "traffic": summary_of(routes) if reports else None,
        "routes": sorted(rows, key=lambda row: (-row["rate"], -row["requests"])),
        "contended": [row._asdict() for row in most_contended(row for report in reports for row in report.contended)],
    }


def summary_of(parts: Sequence[RouteCounts | OperationCounts], bounds_s: Sequence[float] = BOUNDS_S) -> Document:
    """Return the rates, latencies and totals of some counts, whose latency buckets have these bounds."""
    total, recent = _sum((part.total for part in parts), bounds_s), _sum((part.recent for part in parts), bounds_s)
    rate = sum(recent[BUCKETS:])
    return {
        "rate": round(rate, 2),
        "error_rate": round(recent[BUSY] + recent[ERROR], 2),
        "restart_rate": round(recent[RESTARTS], 2),
        "mean_ms": round(1_000 * recent[SECONDS] / rate, 2) if rate else None,
        "p50_ms": _quantile_ms(recent[BUCKETS:], 0.5 * rate, bounds_s),
        "p99_ms": _quantile_ms(recent[BUCKETS:], 0.99 * rate, bounds_s),
        "requests": sum(total[BUCKETS:]),
        "errors": total[BUSY] + total[ERROR],
        "busy": total[BUSY],
        "client_errors": total[CLIENT_ERROR],
        "restarts": total[RESTARTS],
    }


def _failures(routes: Sequence[RouteCounts]) -> Document:
    """Return the recent rate of 5xx, without the 423 that `error_rate` includes, and the types of their exceptions."""
    return {
        "server_error_rate": round(_sum((route.recent for route in routes), BOUNDS_S)[ERROR], 2),
        "causes": sorted({cause for route in routes for cause in route.causes}),
    }


def _sum(lists: Iterable[Sequence[float]], bounds_s: Sequence[float]) -> list[float]:
    zeros = [0] * (BUCKETS + len(bounds_s) + 1)
    return [*map(sum, zip(zeros, *filter(None, lists), strict=True))]


def _quantile_ms(buckets: Sequence[float], rank: float, bounds_s: Sequence[float]) -> float | None:
    """Interpolate inside a bucket, as Prometheus does. The last bucket gives the highest bound."""
    if not rank:
        return None
    for low, high, count in zip((0.0, *bounds_s), bounds_s, buckets, strict=False):
        if rank <= count:
            return round(1_000 * (low + (high - low) * rank / count), 2)
        rank -= count
    return 1_000 * bounds_s[-1]


async def route_samples(
    view: AuthorizedView, services: Iterable[Document], refusals: Iterable[Document] = ()
) -> dict[str, list[str]]:
    """Return the lines of each metric of the routes, from the current reports of these services and supervisors."""
    requests, restarts, seconds, overloaded = list[str](), list[str](), list[str](), list[str]()
    dropped: list[str] = []
    time_slice = TimeSlice()
    for service in services:
        inside = view.limited_to(text(view.chroot) + service.get("chroot", "")).inside()
        for instance in service["instances"]:
            for overload in instance["route_overloads"]:
                labels = _labels(service, instance, overload["route"])
                overloaded.append(f'synod_route_overloaded{{{labels},bottleneck="{overload["bottleneck"]}"}} 1\n')
            report = instance_report(inside, service["name"].encode(), instance["name"])
            for route in report.routes if report else ():
                labels, counts = _labels(service, instance, route.name), route.total
                requests += outcome_samples("synod_route_requests", labels, counts)
                restarts.append(f"synod_route_restarts_total{{{labels}}} {counts[RESTARTS]}\n")
                if not route.name.startswith(("GET ", "HEAD ", "OPTIONS ")):
                    dropped.append(f"synod_route_dropped_writes_total{{{labels}}} {route.dropped_writes}\n")
                seconds += latency_samples("synod_route_seconds", labels, counts, BOUNDS_S)
            await time_slice.checkpoint()
    return {
        "synod_route_requests": requests + _refusal_samples(refusals),
        "synod_route_restarts": restarts,
        "synod_route_dropped_writes": dropped,
        "synod_route_seconds": seconds,
        "synod_route_overloaded": overloaded,
    }


def outcome_samples(metric: str, labels: str, counts: Sequence[float]) -> list[str]:
    """Return the lines of a counter of requests."""
    outcomes = zip(OUTCOMES, counts, strict=False)
    return [f'{metric}_total{{{labels},outcome="{outcome}"}} {count}\n' for outcome, count in outcomes]


def latency_samples(metric: str, labels: str, counts: Sequence[float], bounds_s: Sequence[float]) -> list[str]:
    """Return the lines of a histogram."""
    buckets = zip((*bounds_s, "+Inf"), accumulate(counts[BUCKETS:]), strict=True)
    return [
        *(f'{metric}_bucket{{{labels},le="{bound}"}} {count}\n' for bound, count in buckets),
        f"{metric}_count{{{labels}}} {sum(counts[BUCKETS:])}\n",
        f"{metric}_sum{{{labels}}} {counts[SECONDS]}\n",
    ]


def instance_samples(services: Iterable[Document]) -> list[str]:
    """Return the lines that count the instances of each service. A service that is down has 0 serving instances."""
    lines = []
    for service in services:
        labels = {"service": service["name"], "chroot": service.get("chroot", "")}
        lines += health_samples("synod_service_instances", labels, service["instances"])
    return lines


def health_samples(metric: str, labels: dict[str, str], processes: Iterable[Document]) -> list[str]:
    """Return the lines that count instances or workers by their health."""
    counts = Counter(serving=0)
    counts.update(process["health"] for process in processes)
    return [f"{metric}{{{label_text(labels | {'health': health})}}} {count}\n" for health, count in counts.items()]


def _refusal_samples(refusals: Iterable[Document]) -> list[str]:
    """Count the 503s of supervisors, which know no routes. A supervisor has two reports until its old session expires."""
    counts: dict[str, int] = {}
    for row in refusals:
        service, process = {"name": row["service"], "chroot": row["chroot"]}, {"name": f"{row['host']}-{row['pid']}"}
        labels = _labels(service, process, OTHER)
        counts[labels] = max(row["refused"], counts.get(labels, 0))
    return [f'synod_route_requests_total{{{labels},outcome="error"}} {count}\n' for labels, count in counts.items()]


def _labels(service: Document, instance: Document, route: str) -> str:
    method, _, template = route.partition(" ")
    values = {
        "service": service["name"],
        "chroot": service.get("chroot", ""),
        "process": instance["name"],
        "method": method,
        "route": template,
    }
    return label_text(values)


def label_text(values: dict[str, str]) -> str:
    """Return the labels of a sample, without the braces."""
    return ",".join(f'{label}="{value.translate(_ESCAPES)}"' for label, value in values.items())

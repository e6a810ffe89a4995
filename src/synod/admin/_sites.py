"""Combines what the replicas report about the edge sites, and names each site's state."""

import math
from collections.abc import Iterable
from typing import Final, Literal

from ._status import ReplicaStatus, SiteStatus

type SiteState = Literal["rejected", "offline", "behind", "never connected", "online"]

SITE_AGE_MS_MAX: Final = 60_000
"""A connected site whose data may be older than this is `behind`."""


def sites_of(statuses: Iterable[ReplicaStatus]) -> list[SiteStatus]:
    """Return the sites that the best-informed replica lists, by name. Every reported age is a bound, so the lowest counts."""
    statuses = sorted(statuses, key=lambda one: (one["readable"], one["generation"]), reverse=True)
    reports: dict[tuple[str, int, int], list[SiteStatus]] = {}
    for status in statuses:
        for site in status["sites"]:
            key = status["cell_id"], site["id"], site["incarnation"]
            if status is statuses[0] or key in reports:
                reports.setdefault(key, []).append(site)
    return sorted(map(_combined, reports.values()), key=lambda site: site["name"])


def _combined(reports: list[SiteStatus]) -> SiteStatus:
    newest = min(reports, key=lambda one: math.inf if one["age_ms"] is None else one["age_ms"])
    is_connected = any(one["connected"] for one in reports)
    return {
        **newest,
        "connected": is_connected,
        "has_connected": any(one["has_connected"] for one in reports),
        "rejected": None if is_connected else next(filter(None, (one["rejected"] for one in reports)), None),
    }


def site_state(site: SiteStatus) -> SiteState:
    """Return a site's state in words."""
    if site["connected"]:
        return "behind" if site["age_ms"] is None or site["age_ms"] > SITE_AGE_MS_MAX else "online"
    if site["rejected"]:
        return "rejected"
    return "offline" if site["has_connected"] else "never connected"


def site_age(site: SiteStatus) -> str:
    """Return the age of a site's data, such as `3 min`. It is rounded up, so that it remains an upper bound."""
    if (age_ms := site["age_ms"]) is None:
        return "unknown" if site["has_connected"] else "-"
    units = (("d", 86_400_000), ("h", 3_600_000), ("min", 60_000))
    unit, size = next((one for one in units if age_ms >= 2 * one[1]), ("s", 1_000))
    return f"{math.ceil(age_ms / size)} {unit}"

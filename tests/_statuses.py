"""Valid statuses for tests that stand in for a replica."""

from typing import Any

from synod.runtime.version import __version__
from synod.server._metrics import Measures

COUNTS = ("applied_slot", "chosen_slot", "zxid", "digest_slot", "snapshot_slot", "log_bytes", "uptime_ms")
USAGE = (
    "sessions",
    "connections",
    "outstanding",
    "znodes",
    "watches",
    "generation",
    "requests",
    "wall_ms",
    "stderr_stalled_ms",
)
UNKNOWN = (
    "age_ms",
    "restored_from",
    "last_backup",
    "origin",
    "refused",
    "tls",
    "not_ready",
    "ports_age_ms",
    "machine",
    "at_site",
    "memory",
)


def status_with(**fields: Any) -> dict[str, Any]:
    """Return the status of an idle replica that leads a cell of its own, apart from these fields."""
    return (
        {"id": 1, "cell_id": "c", "http": "", "role": "leader", "leader": 1, "ballot": [1, 1], "readable": True}
        | {"version": __version__, "feature_level": 1, "supported_level": 1, "election_timeout_ms": 500}
        | {"peers": [], "damage": [], "digest": "", "last_election": None, "measures": Measures(0).summary()}
        | dict.fromkeys(("read_only", "abstaining", "compiled", "io_uring", "insecure", "uses_join"), False)
        | {"has_data": True, "votes": True, "member_role": "voter", "disk": disk_with(), "unresolved": {}}
        | {"first_members": [], "dangers": [], "unknown_callers": [], "sites": []}
        | dict.fromkeys(UNKNOWN)
        | dict.fromkeys((*COUNTS, *USAGE), 0)
        | fields
    )


def peer_with(**fields: Any) -> dict[str, Any]:
    """Return what a follower says about a connected peer, apart from these fields."""
    return (
        {"id": 2, "address": "127.0.0.1:7102", "client": "", "http": "", "member_role": "voter", "connected": True}
        | dict.fromkeys(("lag", "silent_ms", "unreachable", "rejected"))
        | fields
    )


def disk_with(**fields: Any) -> dict[str, Any]:
    """Return a replica's report about a healthy disk of unknown size, apart from these fields."""
    return (
        {"has_space": True, "is_deleted": False, "directory": "", "free_bytes": None, "free_bytes_min": None}
        | {"syncs": 100, "sync_ms": 2, "stalls": 0, "waiting_ms": 0}
        | fields
    )

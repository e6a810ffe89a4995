"""The znodes of services: the entries of instances, the shard table, drain requests and reports."""

from __future__ import annotations

from ._application import APPLICATION_VARIABLE, ApplicationPhase, ApplicationState
from ._drain import DrainRequest
from ._instance import SERVED_MARK, CopyState, Instance, decode_suspects, encode_suspects, process_of
from ._load import LOAD_PREFIX, Load
from ._registry import RegistryEntry
from ._reports import REFUSALS_PATH, REQUESTS_MAX, BusyKey, CallerReport, InstanceReport, Refusal, ReportRequest
from ._table import Table, UnreadableTable, shard_of
from ._traffic import (
    BOUNDS_S,
    BUCKETS,
    BUSY,
    CAUSES_MAX,
    CLIENT_ERROR,
    COUNTS,
    ERROR,
    KEY_CHARS_MAX,
    OK,
    OTHER,
    OUTCOMES,
    OVERLOADS_MAX,
    REMEDIES,
    RESTARTS,
    ROUTES_MAX,
    SECONDS,
    Bottleneck,
    ContendedKey,
    Overload,
    RouteCounts,
    RouteOverload,
    most_contended,
)

__all__ = [
    "APPLICATION_VARIABLE",
    "BOUNDS_S",
    "BUCKETS",
    "BUSY",
    "CAUSES_MAX",
    "CLIENT_ERROR",
    "COUNTS",
    "ERROR",
    "KEY_CHARS_MAX",
    "LOAD_PREFIX",
    "OK",
    "OTHER",
    "OUTCOMES",
    "OVERLOADS_MAX",
    "REFUSALS_PATH",
    "REMEDIES",
    "REQUESTS_MAX",
    "RESTARTS",
    "ROUTES_MAX",
    "SECONDS",
    "SERVED_MARK",
    "ApplicationPhase",
    "ApplicationState",
    "Bottleneck",
    "BusyKey",
    "CallerReport",
    "ContendedKey",
    "CopyState",
    "DrainRequest",
    "Instance",
    "InstanceReport",
    "Load",
    "Overload",
    "Refusal",
    "RegistryEntry",
    "ReportRequest",
    "RouteCounts",
    "RouteOverload",
    "Table",
    "UnreadableTable",
    "decode_suspects",
    "encode_suspects",
    "most_contended",
    "process_of",
    "shard_of",
]

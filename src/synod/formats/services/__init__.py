"""The znodes of services: the entries of instances, the shard table, drain requests and reports."""

from __future__ import annotations

from ._drain import DrainRequest
from ._instance import Instance, decode_suspects, encode_suspects, process_of
from ._registry import RegistryEntry
from ._reports import REFUSALS_PATH, REQUESTS_MAX, BusyKey, CallerReport, InstanceReport, Refusal, ReportRequest
from ._table import Table, UnreadableTable, shard_of

__all__ = [
    "REFUSALS_PATH",
    "REQUESTS_MAX",
    "BusyKey",
    "CallerReport",
    "DrainRequest",
    "Instance",
    "InstanceReport",
    "Refusal",
    "RegistryEntry",
    "ReportRequest",
    "Table",
    "UnreadableTable",
    "decode_suspects",
    "encode_suspects",
    "process_of",
    "shard_of",
]

"""The caller's side of both request models: finds the instances of a service, picks one, and retries where that is safe.

`_transport.Transport` plugs into httpx2 or httpx, and takes one of two paths:

    the service consists of        instances are found by      requests are sent by
    -----------------------------  --------------------------  -----------------------------------------------------
    `synod.Service` instances      `directory.Directory`       `_owned_service`: a write goes to the owner of its key
    `Registration` entries         `_discovery`, `_registry`   `_balancers` picks an instance, and `_pools` connects

`_outcomes` classifies responses and errors; `DistributedSystem` uses it as well.
`_retry` has the table that decides whether `_owned_service` sends a request again.
`_tracing` and `_caller_reports` feed telemetry and the dashboard.
`_load` has both ends of the header in which an instance reports its load.
"""

lazy from ._balancers import key_bytes
lazy from ._discovery import Discovery
lazy from ._load import LoadMeter, LoadReports, format_report, parse_report
lazy from ._outcomes import RequestProgress, classify_failure, http_module
lazy from ._pools import ABANDONED, LOCATION, make_client
lazy from ._registry import (
    decode_entry,
    encode_entry,
    is_address,
    registration_id_of,
)
lazy from ._transport import Transport

__all__ = [
    "ABANDONED",
    "LOCATION",
    "Discovery",
    "LoadMeter",
    "LoadReports",
    "RequestProgress",
    "Transport",
    "classify_failure",
    "decode_entry",
    "encode_entry",
    "format_report",
    "http_module",
    "is_address",
    "key_bytes",
    "make_client",
    "parse_report",
    "registration_id_of",
]

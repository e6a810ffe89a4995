"""How a program questions and operates replicas. Credentials are arguments.

_status       the model of a status and of the member list; start here
_validation   checks a response against that model
_sites        combines the replicas' reports about edge sites
_probe        asks for a status on the client port
_client       the operations of the admin port
findings      what is wrong with a cell; importing this package does not load it
"""

lazy from ._client import REQUEST_ERRORS, AdminClient, AdminResponse, AsyncAdminClient, NotLeader
lazy from ._endpoint import REFUSALS, RefusedByCell, ReplicaEndpoint
lazy from ._probe import LOOPBACK, ONLY_TLS, Exchange, Failure, Probe, probe, read_response, why_closed
lazy from ._silence import HANGS_MS, silence_ms, silent_members
lazy from ._sites import site_age, site_state, sites_of
lazy from ._status import (
    AtSiteStatus,
    ChangedMembers,
    CoreStatus,
    DiskStatus,
    Election,
    HistogramSummary,
    MachineStatus,
    MeasuresSummary,
    MemberEntry,
    MemberList,
    MemoryStatus,
    PeerStatus,
    ReplicaStatus,
    SiteStatus,
    SyncSummary,
    TlsStatus,
)
lazy from ._validation import ReplicaTooOld

__all__ = [
    "HANGS_MS",
    "LOOPBACK",
    "ONLY_TLS",
    "REFUSALS",
    "REQUEST_ERRORS",
    "AdminClient",
    "AdminResponse",
    "AsyncAdminClient",
    "AtSiteStatus",
    "ChangedMembers",
    "CoreStatus",
    "DiskStatus",
    "Election",
    "Exchange",
    "Failure",
    "HistogramSummary",
    "MachineStatus",
    "MeasuresSummary",
    "MemberEntry",
    "MemberList",
    "MemoryStatus",
    "NotLeader",
    "PeerStatus",
    "Probe",
    "RefusedByCell",
    "ReplicaEndpoint",
    "ReplicaStatus",
    "ReplicaTooOld",
    "SiteStatus",
    "SyncSummary",
    "TlsStatus",
    "probe",
    "read_response",
    "silence_ms",
    "silent_members",
    "site_age",
    "site_state",
    "sites_of",
    "why_closed",
]

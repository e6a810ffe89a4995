"""How a program questions and operates replicas. Credentials are arguments.

_status       the model of a status and of the member list; start here
_validation   checks a response against that model
_sites        combines the replicas' reports about edge sites
_probe        asks for a status on the client port
_client       the operations of the admin port
findings      what is wrong with a cell; importing this package does not load it
"""

from typing import TYPE_CHECKING

from ._endpoint import REFUSALS, RefusedByCell, ReplicaEndpoint
from ._probe import LOOPBACK, ONLY_TLS, Exchange, Failure, Probe, probe, read_response, why_closed
from ._silence import HANGS_MS, silence_ms, silent_members
from ._sites import site_age, site_state, sites_of
from ._status import (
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
from ._validation import ReplicaTooOld

if TYPE_CHECKING:
    from ._client import REQUEST_ERRORS, AdminClient, AdminResponse, AsyncAdminClient, NotLeader
else:

    def __getattr__(name: str) -> object:
        """Load the HTTP clients on first use. Most commands need only the probe, and `http.client` is slow to import."""
        if name not in __all__:
            raise AttributeError(f"module 'synod.admin' has no attribute {name!r}")
        from synod.admin import _client

        return getattr(_client, name)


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

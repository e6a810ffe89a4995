"""Traffic to the internal ports of a service's instances.

This package has its own protocols because a forwarded write must be cheap, and because every failure must tell whether the
request may have been processed.

    subject                                               modules
    ----------------------------------------------------  ---------------------------------------
    the link, for small writes between instances          `_link`, `_link_sender`, `_link_owner`
    HTTP, for large writes, probes and `Transport`        `_client`, `_connection`, `_parser`
    proxying an ASGI request by HTTP                      `_forward`
    giving up on an instance that is gone                 `_monitor`
    the keys that a request's callers hold                `_call_chain`
"""

lazy from ._call_chain import chain_header, chain_of, own_chain, propagating_chain
lazy from ._client import (
    CONNECT_S,
    LOCAL_RESOURCE_ERRORS,
    SECRET_HEADER,
    WRONG_SECRET,
    Peer,
    PeerClient,
    connect,
    keep_alive,
    peer_of,
)
lazy from ._connection import Broken, NotSent, PeerResponse
lazy from ._forward import (
    CALLER_HEADER,
    FORWARD_HEADER,
    INTERNAL_HEADER_PREFIX,
    MISDIRECTED,
    ORIGINAL_PATH,
    RESENT,
    Misdirected,
    forward,
    restore_caller,
)
lazy from ._link import BODY_BYTES_MAX, HELLO, LINK_VERSION, SETTLED, encode_request
lazy from ._link_owner import LinkServer
lazy from ._link_sender import Call, Link, Links
lazy from ._monitor import GONE_S, InstanceMonitor
lazy from ._parser import FAREWELL, Headers
lazy from ._port_secret import PortSecret
lazy from ._write_access import FUNCTIONS_PREFIX, caller_hash, hash_of_proof, prove_write_access, require_write_access

__all__ = [
    "BODY_BYTES_MAX",
    "CALLER_HEADER",
    "CONNECT_S",
    "FAREWELL",
    "FORWARD_HEADER",
    "FUNCTIONS_PREFIX",
    "GONE_S",
    "HELLO",
    "INTERNAL_HEADER_PREFIX",
    "LINK_VERSION",
    "LOCAL_RESOURCE_ERRORS",
    "MISDIRECTED",
    "ORIGINAL_PATH",
    "RESENT",
    "SECRET_HEADER",
    "SETTLED",
    "WRONG_SECRET",
    "Broken",
    "Call",
    "Headers",
    "InstanceMonitor",
    "Link",
    "LinkServer",
    "Links",
    "Misdirected",
    "NotSent",
    "Peer",
    "PeerClient",
    "PeerResponse",
    "PortSecret",
    "caller_hash",
    "chain_header",
    "chain_of",
    "connect",
    "encode_request",
    "forward",
    "hash_of_proof",
    "keep_alive",
    "own_chain",
    "peer_of",
    "propagating_chain",
    "prove_write_access",
    "require_write_access",
    "restore_caller",
]

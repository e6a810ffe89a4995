"""The caller's side.

A request passes these modules in this order:

    `_call`          checks and encodes the request, in the caller's thread or task
    `_sender`        what the requests of one system share
    `_attempts`      tries workers until the deadline. `_repetition` decides whether the request may run twice
    `_key_line`      a write waits for this caller's earlier writes to the key
    `_pools`         has a pool for each operation
    `_pool`          finds a free slot, or lets the request wait for one
    `_outage`        how long requests wait if no worker responds. `_reachability` tells the operator, also of `_missing` ones
    `_suspects`      which workers get fewer requests, because their handler fails
    `_roster`        the policy, over a `_known_worker` with its connections for each entry of the registry
    `_claim`         the caller's end of one exchange
"""

lazy from ._call import Call, prepare_call
lazy from ._known_worker import KnownWorker
lazy from ._pools import Pools
lazy from ._sender import Sender
lazy from ._typed_outcome import typed_outcome

__all__ = ["Call", "KnownWorker", "Pools", "Sender", "prepare_call", "typed_outcome"]

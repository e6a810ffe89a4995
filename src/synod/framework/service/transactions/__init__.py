"""The extension point: what one attempt of a write is, whether it belongs to tables or to `service.keys`.

`_attempt` has the protocol. Both kinds of attempt keep their phase and their restarts in a `Progress`, and every request
passes its saves through `state.saves.Saves`.
"""

lazy from synod.framework.tables import Restart, forced_restarts

lazy from ._attempt import CURRENT_ATTEMPT, Attempt, AttemptHandler, OwnKey
lazy from ._progress import Progress, Reason
lazy from ._sqlalchemy import guard_sqlalchemy
lazy from ._thread_pools import adapt_thread_pools

__all__ = [
    "CURRENT_ATTEMPT",
    "Attempt",
    "AttemptHandler",
    "OwnKey",
    "Progress",
    "Reason",
    "Restart",
    "adapt_thread_pools",
    "forced_restarts",
    "guard_sqlalchemy",
]

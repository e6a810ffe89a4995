"""Tasks: `_stored_function` stores the calls of `send` and `send_after`, and `_outbox` delivers them."""

lazy from ._attempts import DeliveryAttempt
lazy from ._call_result import CallFailed, CallResult
lazy from ._limits import CallLimits
lazy from ._outbox import Outbox
lazy from ._registry import Functions
lazy from ._release_check import Receiver, ReleaseCheck
lazy from ._run_calls import run_calls
lazy from ._stored_function import TASK_KEY, FunctionHost, RandomTargets, StoredFunction
lazy from ._task_owners import OwnerUnreachable

__all__ = [
    "TASK_KEY",
    "CallFailed",
    "CallLimits",
    "CallResult",
    "DeliveryAttempt",
    "FunctionHost",
    "Functions",
    "Outbox",
    "OwnerUnreachable",
    "RandomTargets",
    "Receiver",
    "ReleaseCheck",
    "StoredFunction",
    "run_calls",
]

"""Tasks: `_stored_function` stores the calls of `send` and `send_after`, and `_outbox` delivers them."""

from ._attempts import DeliveryAttempt
from ._call_result import CallFailed, CallResult
from ._limits import CallLimits
from ._outbox import Outbox
from ._registry import Functions
from ._release_check import Receiver, ReleaseCheck
from ._run_calls import run_calls
from ._stored_function import TASK_KEY, FunctionHost, RandomTargets, StoredFunction
from ._task_owners import OwnerUnreachable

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

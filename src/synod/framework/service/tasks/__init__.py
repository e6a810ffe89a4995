"""Delivers the calls that `send` and `send_after` have stored. Start with `_outbox`."""

from __future__ import annotations

from ._attempts import DeliveryAttempt
from ._call_codec import CallCodec
from ._call_result import CallFailed, CallResult
from ._failure_log import FailureLog
from ._function_body import FunctionBody, FunctionExited
from ._limits import CONCURRENCY, CallLimits
from ._outbox import Outbox
from ._release_check import Receiver, ReleaseCheck
from ._run_calls import run_calls

__all__ = [
    "CONCURRENCY",
    "CallCodec",
    "CallFailed",
    "CallLimits",
    "CallResult",
    "DeliveryAttempt",
    "FailureLog",
    "FunctionBody",
    "FunctionExited",
    "Outbox",
    "Receiver",
    "ReleaseCheck",
    "run_calls",
]

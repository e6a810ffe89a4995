"""Delivers the calls that `send` and `send_after` have stored. Start with `_outbox`."""

from __future__ import annotations

from ._attempts import DeliveryAttempt
from ._failure_log import FailureLog
from ._limits import CONCURRENCY, CallLimits
from ._outbox import Outbox
from ._release_check import Receiver, ReleaseCheck
from ._run_calls import run_calls

__all__ = [
    "CONCURRENCY",
    "CallLimits",
    "DeliveryAttempt",
    "FailureLog",
    "Outbox",
    "Receiver",
    "ReleaseCheck",
    "run_calls",
]

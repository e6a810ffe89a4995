"""Delivers the calls that `send` and `send_after` have stored. Start with `_outbox`."""

from __future__ import annotations

from ._failure_log import FailureLog
from ._outbox import Outbox
from ._run_calls import run_calls

__all__ = ["FailureLog", "Outbox", "run_calls"]

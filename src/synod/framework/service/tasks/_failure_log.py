"""Keeps failing stored calls from flooding the log, and their secrets out of it. Each record has its own error."""

import asyncio
from collections.abc import Mapping
from typing import Final

from synod.formats.state import CallFields, FunctionRecord, StoredCall, shown_call

from ._release_check import Receiver

_INTERVAL_S: Final = 60.0


def for_log(call: StoredCall, error: str, functions: Mapping[str, Receiver]) -> tuple[str, str]:
    """Return the target of a call and the text of its error, without the call's secret arguments."""
    fields = (call.fields() or CallFields("?", {}))._replace(error=error)
    name = fields.function
    shown = shown_call(fields, FunctionRecord({name: functions[name].signature()} if name in functions else {}))
    return shown.to, shown.error


class FailureLog:
    """Allows one message per minute for each function and class of error."""

    def __init__(self) -> None:
        self._quiet_until: dict[tuple[str, type], float] = {}

    def allows(self, function: str, error: BaseException) -> bool:
        """Return whether to log this failure."""
        now, kind = asyncio.get_running_loop().time(), (function, type(error))
        if now < self._quiet_until.get(kind, now):
            return False
        self._quiet_until[kind] = now + _INTERVAL_S
        return True

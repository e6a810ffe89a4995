"""What operators are told about a stored call, and what a retry does, for `synod state` and the dashboard alike.

A call's name is `DUE-ID`: 13 digits of Unix milliseconds, and 32 hex digits. Names therefore sort by due time.
"""

from __future__ import annotations

import re
from typing import Any, Final

from synod.base import read_json

CALL_OVERDUE_MS: Final = 60_000
"""A call is overdue this long after its due time. A failover and the next scan together take less."""

CALL_REPORT: Final = "call-report"
"""`/state/NAME/call-report`: a summary of the calls in PostgreSQL, which replicas cannot read."""

CALLS_LISTED_MAX: Final = 20
"""The dashboard lists this many failing calls of a service, and as many others."""

_TEXT_CHARS_MAX: Final = 500
_NAME: Final = re.compile(r"([0-9]{13})-([0-9a-f]{32})")


def retried_call_name(name: str, now_ms: int) -> str | None:
    """Return the name under which a call is due now, or None if it is due already.

    Delete the old name and create the new name in one transaction, so that the call is still applied only once.
    """
    due, _, call_id = name.partition("-")
    return f"{now_ms:013d}-{call_id}" if int(due) > now_ms else None


def describe_call(name: str, value: bytes) -> dict[str, Any] | None:
    """Return a call without its arguments, which may be confidential; None if the name is not that of a call."""
    if (parts := _NAME.fullmatch(name)) is None:
        return None
    try:
        fields = dict(read_json(value))
    except (ValueError, TypeError):
        fields = {}
    texts = {key: str(fields.get(key, ""))[:_TEXT_CHARS_MAX] for key in ("to", "error")}
    return {"id": parts[2], "due_ms": int(parts[1]), "failures": fields.get("failures", 0), **texts}

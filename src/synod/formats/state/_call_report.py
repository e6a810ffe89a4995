"""What operators are told about a stored call, and what a retry does, for `synod state` and the dashboard alike."""

import json
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from synod.formats import TEXT_CHARS_MAX, number_of, objects_of, read_object, text_of

from ._call_arguments import arguments_text, shown_call
from ._call_groups import GROUPS_MAX, CallGroup
from ._functions import FunctionRecord
from ._stored_calls import CallFields, StoredCall

CALL_OVERDUE_MS: Final = 60_000
"""A call is overdue this long after its due time. A failover and the next scan together take less."""

CALL_REPORT: Final = "call-report"
"""`/state/NAME/call-report`: a summary of the calls in PostgreSQL, which replicas cannot read."""

CALLS_LISTED_MAX: Final = 20
"""The dashboard lists this many failing calls of a service, and as many others."""


class ListedCall(NamedTuple):
    """A stored call, with its arguments as one line without secrets."""

    id: str
    due_ms: int
    failures: int
    to: str
    error: str
    arguments: str = ""


class CallSummary(NamedTuple):
    """The value of `CALL_REPORT`.

    Attributes:
        due: groups of calls, each as its latest due time and its number of calls.
        calls: the first failing calls, and the first other calls.
        set_aside: how many of the failing calls wait for an operator.
        groups: the calls by function and error.
    """

    pending: int = 0
    overdue: int = 0
    failing: int = 0
    due: Sequence[tuple[int, int]] = ()
    calls: Sequence[ListedCall] = ()
    set_aside: int = 0
    groups: Sequence[CallGroup] = ()

    def encode(self) -> bytes:
        """Return the value of the znode."""
        fields: dict[str, Any] = self._asdict() | {
            "due": [{"due_ms": due_ms, "count": count} for due_ms, count in self.due],
            "calls": [call._asdict() for call in self.calls],
            "groups": [group._asdict() for group in self.groups],
        }
        for each, name in (
            (fields, "set_aside"),
            (fields, "groups"),
            *((call, "arguments") for call in fields["calls"]),
        ):
            if not each[name]:
                del each[name]
        return json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode(errors="replace")

    @classmethod
    def decode(cls, data: bytes) -> CallSummary:
        """Read the valid parts of a summary. Raise `ValueError` if it is not a JSON object."""
        fields = read_object(data)
        due = [(_whole(group, "due_ms"), _whole(group, "count")) for group in objects_of(fields, "due")]
        calls = [
            ListedCall(
                text_of(call, "id"),
                _whole(call, "due_ms"),
                _whole(call, "failures"),
                text_of(call, "to"),
                text_of(call, "error"),
                text_of(call, "arguments"),
            )
            for call in objects_of(fields, "calls")[: 2 * CALLS_LISTED_MAX]
        ]
        return cls(
            _whole(fields, "pending"),
            _whole(fields, "overdue"),
            _whole(fields, "failing"),
            due,
            calls,
            set_aside=_whole(fields, "set_aside"),
            groups=[
                CallGroup(text_of(group, "function"), text_of(group, "error"), _whole(group, "calls"))
                for group in objects_of(fields, "groups")[:GROUPS_MAX]
            ],
        )


def _whole(fields: dict[str, Any], key: str) -> int:
    return max(0, int(number_of(fields.get(key), 0)))


def retried_call_name(name: str, now_ms: int) -> str | None:
    """Return the name under which a call is due now, or None if it is due already.

    Delete the old name and create the new name in one transaction, so that the call is still applied only once.
    """
    call = StoredCall(name)
    return call.due_at(now_ms).name if call.due_ms > now_ms else None


def describe_call(name: str, value: bytes, functions: FunctionRecord) -> ListedCall | None:
    """Return a call as the dashboard lists it; None if the name is not that of a call."""
    if not StoredCall.is_name(name):
        return None
    call = StoredCall(name, value)
    fields = shown_call(call.fields() or CallFields("?", {}, 0, "the value was not written by synod"), functions)
    texts = fields.to, fields.error, arguments_text(fields.arguments)
    return ListedCall(call.id, call.due_ms, fields.failures, *(text[:TEXT_CHARS_MAX] for text in texts))

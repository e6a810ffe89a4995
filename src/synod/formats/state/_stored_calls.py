"""The record of a stored call, which services write and which the dashboard and the command line read.

    name    DUE-ID
    value   {"to":"expire/s1","arguments":{...}}, and after a failure also "failures" and "error"

DUE has 13 digits, in milliseconds since 1970, so names sort by time. ID has 32 hex digits, of which the first two are the
bucket whose owner delivers it. A call keeps its ID for life, and is stored under one name at a time. This format must never change.

"used" and "unfinished" (`AttemptCounts`) may precede "failures". Exports omit them. A call that is set
aside has failed and is due in the year 2286.
"""

import json
import re
from typing import Any, Final, NamedTuple

_NAME: Final = re.compile(r"[0-9]{13}-[0-9a-f]{32}")

FAILED_SUFFIX: Final = b'"}'
"""Ends the value of a call that has failed, because the error is the last field. Other values end with the arguments."""

SET_ASIDE_MS: Final = 9_999_999_999_000
"""The due time of a call that waits for an operator."""

UNFINISHED_ERROR: Final = (
    "the process died or was blocked while the function ran. Look for a crash, a lack of memory, or a blocking call in "
    "`async def`, which needs a plain `def`."
)

BACKOFF_S_MAX: Final = 600
_ERROR_CHARACTERS_MAX: Final = 300

_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))
_DECODER: Final = json.JSONDecoder(parse_constant=int)  # `int` rejects NaN and Infinity


class AttemptCounts(NamedTuple):
    """What decides whether a call is set aside.

    Attributes:
        used: the failures that count toward the function's `attempts`.
        unfinished: the consecutive attempts whose process died or was blocked, including one that may still be running.
    """

    used: int = 0
    unfinished: int = 0


class CallFields(NamedTuple):
    """The value of a stored call.

    Attributes:
        to: the function's name and the parameters of its key, separated by slashes.
        arguments: by name, as JSON data.
        failures: the number of attempts that have failed.
        error: of the latest of them.
    """

    to: str
    arguments: dict[str, Any]
    failures: int = 0
    error: str = ""

    @property
    def function(self) -> str:
        """The name of the function."""
        return self.to.partition("/")[0]

    def encoded(self, counts: AttemptCounts | None = None) -> bytes:
        """Return the value to store. Raise `ValueError` if a number is not finite."""
        members: dict[str, Any] = {"to": self.to, "arguments": self.arguments}
        if counts is not None:
            members.update({name: count for name, count in counts._asdict().items() if count})
        if self.failures:
            members.update(failures=self.failures, error=self.error)
        text = _ENCODER.encode(members)
        return text.encode("utf-8", "backslashreplace")  # which is JSON's own escape for a lone surrogate


class StoredCall(NamedTuple):
    """A call of a keyed function that has been sent and has not succeeded yet."""

    name: str
    value: bytes = b""

    @staticmethod
    def is_name(name: str) -> bool:
        """Return whether a text has the form DUE-ID."""
        return _NAME.fullmatch(name) is not None

    @staticmethod
    def is_id(call_id: str) -> bool:
        """Return whether a text has the form of an ID."""
        return StoredCall.is_name(StoredCall.name_of(0, call_id))

    @staticmethod
    def has_failed(value: bytes) -> bool:
        """Return whether a call has failures, without parsing its arguments, which may be large."""
        return value.endswith(FAILED_SUFFIX)

    @staticmethod
    def name_of(due_ms: int, call_id: str = "") -> str:
        """Return a name. Without an ID, it sorts before all calls that are due at that time."""
        return f"{due_ms:013d}-{call_id}"

    @property
    def due_ms(self) -> int:
        """The time of the next attempt."""
        return int(self.name[:13])

    @property
    def id(self) -> str:
        """What identifies the call in all of its attempts."""
        return self.name[14:]

    @property
    def bucket(self) -> str:
        """The bucket in which the call is filed."""
        return self.name[14:16]

    def fields(self) -> CallFields | None:
        """Decode the value. Return None if something else has written it."""
        try:
            members = _DECODER.decode(self.value.decode())
            found = members["to"], members["arguments"], members.get("failures", 0), members.get("error", "")
        except ValueError, TypeError, KeyError, RecursionError:
            return None
        is_valid = [type(part) for part in found] == [str, dict, int, str] and found[2] >= 0
        return CallFields(*found) if is_valid else None

    @property
    def is_set_aside(self) -> bool:
        """Whether the call waits for an operator."""
        return self.due_ms >= SET_ASIDE_MS

    def counts(self) -> AttemptCounts:
        """Decode the counts. A missing or damaged count is 0."""
        members = _DECODER.decode(self.value.decode()) if self.fields() else {}
        found = map(members.get, AttemptCounts._fields)
        return AttemptCounts(*(max(count, 0) if type(count) is int else 0 for count in found))

    def with_counts(self, counts: AttemptCounts) -> StoredCall:
        """Return the same call with other counts."""
        fields = self.fields()
        return StoredCall(self.name, fields.encoded(counts)) if fields else self

    def with_failures(self, at_least: int, error: str) -> StoredCall:
        """Return the same call with so many failures, unless it has more, and with their latest error."""
        if (fields := self.fields()) is None:
            return self
        fields = fields._replace(failures=max(fields.failures, at_least), error=error[:_ERROR_CHARACTERS_MAX])
        return StoredCall(self.name, fields.encoded(self.counts()))

    def failed(self, error: str) -> StoredCall:
        """Return the same call with one more failure."""
        fields = self.fields()
        return self.with_failures(fields.failures + 1, error) if fields else self

    def set_aside(self, error: str) -> StoredCall:
        """Return what replaces this call after its last attempt. An operator's retry starts with new counts."""
        return self.with_failures(1, error).with_counts(AttemptCounts()).due_at(SET_ASIDE_MS)

    def due_at(self, due_ms: int) -> StoredCall:
        """Return the same call with another time. Its name always differs, so that it can replace this one."""
        return StoredCall(self.name_of(due_ms + (due_ms == self.due_ms), self.id), self.value)

    def postponed(self, error: str, now_ms: int) -> StoredCall:
        """Return what replaces this call after a failed attempt."""
        fields = self.fields()
        if fields is None:
            return self.due_at(now_ms + 1000 * BACKOFF_S_MAX)
        backoff_s = min(1 << min(fields.failures, 30), BACKOFF_S_MAX)
        return self.failed(error).due_at(now_ms + 1000 * backoff_s)

"""Counts stored calls by function and error, for `synod state --calls` and the dashboard.

Messages often quote an argument, which would give each call a group of its own. So if the errors of one function and one
type have more than `MESSAGES_MAX` messages, they form one group, as in `KeyError: ...`.

Calls are counted without parsing their arguments, which may be large. One call of each group is parsed to hide its secrets.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

from synod.formats import TEXT_CHARS_MAX

from ._call_arguments import shown_call
from ._functions import FunctionRecord
from ._stored_calls import CallFields, StoredCall

MESSAGES_MAX: Final = 5
GROUPS_MAX: Final = 20

FUNCTION_AT: Final = len(b'{"to":"')
FUNCTION_BYTES_MAX: Final = 300
BEFORE_ERROR: Final = b',"error":"'
"""Where a value has its function and its error. The latter cannot occur inside a JSON string."""

_DAMAGED: Final = CallFields("?", {}, 1, "the value was not written by synod")


class CallGroup(NamedTuple):
    """How many calls of a function have an error. The error is empty for those that have not failed."""

    function: str
    error: str
    calls: int


class CountedCalls(NamedTuple):
    """The value of one call that stands for several. If `is_mixed`, their errors share only the type."""

    value: bytes
    calls: int
    is_mixed: bool = False


class CallCounter:
    """Collects calls one by one."""

    def __init__(self) -> None:
        self._by_type: dict[tuple[bytes, bytes], dict[bytes, CountedCalls]] = {}
        self._mixed: dict[tuple[bytes, bytes], CountedCalls] = {}

    def add(self, value: bytes) -> None:
        """Count the call with this value."""
        function = value[FUNCTION_AT : FUNCTION_AT + FUNCTION_BYTES_MAX].partition(b"/")[0].partition(b'"')[0]
        error = value.rpartition(BEFORE_ERROR)[2] if StoredCall.has_failed(value) else b""
        key = function, error.partition(b":")[0]
        if (mixed := self._mixed.get(key)) is not None:
            self._mixed[key] = CountedCalls(mixed.value, mixed.calls + 1, is_mixed=True)
            return
        by_error = self._by_type.setdefault(key, {})
        by_error[error] = CountedCalls(value, by_error[error].calls + 1 if error in by_error else 1)
        if len(by_error) > MESSAGES_MAX:
            del self._by_type[key]
            self._mixed[key] = CountedCalls(value, sum(each.calls for each in by_error.values()), is_mixed=True)

    def groups(self, functions: FunctionRecord) -> list[CallGroup]:
        """Return what `call_groups` does."""
        exact = [counted for by_error in self._by_type.values() for counted in by_error.values()]
        return call_groups([*exact, *self._mixed.values()], functions)


def call_groups(counts: Iterable[CountedCalls], functions: FunctionRecord) -> list[CallGroup]:
    """Return up to `GROUPS_MAX` groups without secrets: those with an error first, and then by size."""
    sums = Counter[tuple[str, str]]()
    for value, calls, is_mixed in counts:
        fields = shown_call(StoredCall("", value).fields() or _DAMAGED, functions)
        error = f"{fields.error.partition(':')[0]}: ..." if is_mixed else fields.error
        sums[fields.function[:TEXT_CHARS_MAX], error[:TEXT_CHARS_MAX]] += calls
    groups = [CallGroup(function, error, calls) for (function, error), calls in sums.items()]
    return sorted(groups, key=lambda group: (not group.error, -group.calls, group))[:GROUPS_MAX]

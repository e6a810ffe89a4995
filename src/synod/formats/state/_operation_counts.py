"""What a worker reports about the requests of each operation. A single function counts as one operation.

The counts are a list with the positions of a route's counts in `formats.services`:

    position       counts the requests
    -------------  ---------------------------------------------------------------------
    OK             whose handler has returned
    CLIENT_ERROR   whose value did not fit the handler's type, so that it was not called
    BUSY           whose key stayed locked
    ERROR          whose handler has raised an exception, or has lost its lock
    RESTARTS       none: a worker never restarts a handler
    SECONDS        not the requests, but their total time in the worker
    BUCKETS        of each latency bucket, from here on
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from synod.formats import number_of, objects_of, text_of
from synod.formats.services import BOUNDS_S, BUCKETS, ROUTES_MAX, causes_in, counts_in

OPERATION_BOUNDS_S: Final = (*BOUNDS_S, 25.0, 60.0, 150.0, 300.0, 900.0, 3600.0)
"""The upper bounds of the latency buckets. A handler can take much longer than an HTTP request."""

OPERATION_COUNTS: Final = BUCKETS + len(OPERATION_BOUNDS_S) + 1

OPERATIONS_MAX: Final = ROUTES_MAX
"""The operations that a worker counts separately, including `OTHER_OPERATIONS`."""

OTHER_OPERATIONS: Final = "(other)"


class OperationCounts(NamedTuple):
    """The requests of one operation at one worker.

    Attributes:
        name: of the operation, or of the single function.
        total: the counts since the worker started.
        recent: the same counts per second, over the last 20 to 30 s. Empty if they are all 0.
        failures_in_a_row: the errors since the handler last returned; 0 if there was no error for a minute.
        causes: the types of the latest exceptions of that minute, never their messages.
    """

    name: str
    total: Sequence[float]
    recent: Sequence[float] = ()
    failures_in_a_row: int = 0
    causes: Sequence[str] = ()

    @classmethod
    def all_in(cls, fields: Mapping[str, Any]) -> tuple[OperationCounts, ...]:
        """Read the valid operations of a report. Each name occurs once."""
        rows = {text_of(row, "name"): row for row in objects_of(fields, "operations")[:OPERATIONS_MAX]}
        found = (
            cls(
                name,
                counts_in(row, "total", OPERATION_COUNTS),
                counts_in(row, "recent", OPERATION_COUNTS),
                max(0, int(number_of(row.get("failures_in_a_row"), 0))),
                causes_in(row),
            )
            for name, row in rows.items()
        )
        return tuple(operation for operation in found if operation.total)

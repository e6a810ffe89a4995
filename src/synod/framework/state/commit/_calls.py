"""Stored calls: what a store must provide for them, and why each is applied once.

    step                      one transaction
    ------------------------  ---------------------------------------------------------------
    the sender saves          its state, its response, and the creation of its calls
    the function saves        its state, the deletion of its call, and the calls that it sends
    the function has failed   the deletion of the call, and its creation under a later name

A deletion fails if the record is gone, and a call has one record at a time. So at most one attempt saves, whoever delivers the
call and however often. `synod.formats.state.StoredCall` is the record.

An operator's retry keeps the id, which is the idempotency key, and replaces the record in one transaction. The record
may get a name that it had before. That is safe, because an id without a record never gets another, except from an
import or a restore.

If the reply to a save that only sends calls is lost, the calls are stored at most once. The caller gets 502 if the
store cannot tell whether they were stored.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple, Protocol

from synod.base import STATE_BUCKETS, NoAuth, NoNode
from synod.client import Cell
from synod.formats.state import FunctionRecord, Layout, StoredCall

CALLS_MAX: Final = 100
CALL_BYTES_MAX: Final = 65_536
"""Limits for all calls of one save."""


NEVER_MS: Final = 10**13 - 1
"""Later than every call."""


class Delivery(NamedTuple):
    """The stored call that a write is about to run: its name, and the size of its value."""

    name: str
    size: int


class CallTable(Protocol):
    """The stored calls of one service."""

    async def prepare(self) -> None:
        """Create the place for calls, unless it exists."""
        ...

    async def names(
        self, buckets: Sequence[str] = STATE_BUCKETS, *, before_ms: int = NEVER_MS, limit: int | None = None
    ) -> list[str]:
        """Return the names of the earliest calls, in order. This is not a snapshot."""
        ...

    async def catch_up(self) -> None:
        """Make `read` see what other processes have written so far."""
        ...

    async def read(self, names: Sequence[str]) -> list[StoredCall]:
        """Return those of the calls that are still stored. Ask for about 100 at a time."""
        ...

    async def replace(self, name: str, new: StoredCall | None) -> bool:
        """Replace or delete a call atomically. Return False, and change nothing, if the call is gone."""
        ...


class CallSender(Protocol):
    """What a request's state needs from its instance in order to send."""

    def new_call(self, key: str, delay_s: float, to: str, arguments: dict[str, Any]) -> StoredCall:
        """Return the record of a call that a write to `key` sends. Any thread may call this."""
        ...

    async def prepare(self) -> None:
        """Make the store ready for calls, or raise `NotApplied`."""
        ...

    def add(self, calls: Sequence[StoredCall]) -> None:
        """Schedule calls that have been saved."""
        ...


async def read_functions(cell: Cell, name: str) -> tuple[FunctionRecord, int | None]:
    """Return a service's record of its functions, and the version of that znode if it exists."""
    try:
        data, stat = await cell.get(Layout(name).functions)
    except NoNode, NoAuth:
        return FunctionRecord(), None
    try:
        return FunctionRecord.decode(data), stat.version
    except ValueError:
        return FunctionRecord(), stat.version

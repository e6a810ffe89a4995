"""What a `synod.fenced` block tells the code that sends its request's response.

A *block* is one `with synod.fenced(...) as write:`, which is a transaction in the application's own database. The handler around it
can report success for writes that are not stored, in two ways:

1. The block is still open when the response is sent, and its commit fails afterward.
2. The request is a retry, and an earlier attempt has already completed it. The block then *discards* its writes: it rolls them back
   without an error, so that they are not applied twice. A handler that does not *notice* this may return the ID of a discarded row.

A block is *unsettled* while it is open, and after it has discarded its writes. Each request has a list with the `BlockStatus` of its
unsettled blocks. `stores._transaction` fills that list, and `http.asgi._held_success` reads it to hold or replace the response.
"""

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from synod.runtime.contexts import uninherited


@dataclass(slots=True, eq=False)
class BlockStatus:
    """The progress of one block. Only the block assigns the fields, possibly in another thread than the response's."""

    site: str
    """The file and line of the block."""
    ends_with_request: bool
    """Whether the block is rolled back if it is still open when its request ends."""

    # Case 1
    is_open: bool = True
    is_committed: bool = False

    # Case 2
    has_discarded: bool = False
    """Whether the block's writes were rolled back, because an earlier attempt has completed the request."""
    is_noticed: bool = False
    """Whether the handler has learned of the earlier attempt, as from `write.is_repeat` or the stored `write.answer`."""
    constants: tuple[object, ...] = ()
    """If `has_discarded`, the literals that the block's function and its callers return, such as `{"ok": True}`.

    A response that equals one of them cannot stem from the discarded writes, so it may be sent even if the block `is_ignored`.
    """
    output: str = ""
    """If `has_discarded`, words for an error message that name a value which the block hands on without `write.answer`.

    Such a value may stem from the discarded writes, so a later block of the request refuses to build on it. Empty if there is none.
    """

    @property
    def is_ignored(self) -> bool:
        """Whether the handler must believe that discarded writes were stored."""
        return self.has_discarded and not self.is_noticed


UNSETTLED_BLOCKS: Final[ContextVar[list[BlockStatus] | None]] = uninherited(ContextVar("synod_blocks", default=None))
"""The list of the current request, if the middleware `KeyedRequests` serves it. In a service, the list is `Run.unsettled_blocks`."""

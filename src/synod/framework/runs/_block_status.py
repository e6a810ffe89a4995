"""What a `synod.fenced` block tells the code that sends its request's response."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final


@dataclass(slots=True, eq=False)
class BlockStatus:
    """The progress of one block. Only the block assigns the fields, possibly in another thread than the response's."""

    site: str
    """The file and line of the block."""
    ends_with_request: bool
    """Whether the block is rolled back if it is still open when its request ends."""
    is_open: bool = True
    is_committed: bool = False
    has_discarded: bool = False
    """Whether the block's writes were rolled back, because an earlier attempt has completed the request."""
    is_noticed: bool = False
    """Whether the handler has read anything that tells it about the earlier attempt."""
    constants: tuple[object, ...] = ()
    """If `has_discarded`, the literals that the block's function and its callers return. They cannot stem from the discarded writes."""
    output: str = ""
    """If `has_discarded`, a value that the block hands on without `write.answer`, as words for a message; or empty."""

    @property
    def is_ignored(self) -> bool:
        """Whether the handler must believe that discarded writes were stored."""
        return self.has_discarded and not self.is_noticed


UNSETTLED_BLOCKS: Final[ContextVar[list[BlockStatus] | None]] = ContextVar("synod_blocks", default=None)
"""The counterpart of `Run.unsettled_blocks` for a request under `KeyedRequests`, which has no run."""

"""The validated arguments of one `synod.fenced` block."""

import dis
import functools
from dataclasses import dataclass
from types import CodeType
from typing import Final

from synod.framework.runs import AUTOMATIC_KEY_PREFIX, Run, is_creation_key

from ._step_code import BlockCode, Place

_SEPARATOR: Final = "\x1f"
"""Separates an idempotency key from a step in `synod_answers.id`. HTTP does not allow this character in a header."""


def allows_several_final_blocks(run: Run) -> bool:
    """Return whether the code cannot know that it has an idempotency key: it is a function, or synod has added the key."""
    return run.is_call or (run.idempotency_key or "").startswith(AUTOMATIC_KEY_PREFIX)


@dataclass(frozen=True, slots=True)
class Block:
    """Identifies a block: its key and fencing token, and the request that it belongs to."""

    key: str
    token: int
    id: str | None
    fingerprint: str | None
    sender: str | None
    """The result of `Run.sender` for the request that provided the idempotency key."""
    is_final: bool
    """Whether this block completes the request. The blocks before it are the request's steps."""
    step: str | None
    """The name of the step. Steps without a name are numbered, separately for each place in the code."""
    returns: object
    """The type of the answer, or None for plain JSON."""
    idle_timeout_ms: int | None
    run: Run | None
    """The request to a service that provided the key and the token, unless the caller passed them."""
    request: Run | None
    """The request to a service in which the block runs, even if the caller passed the key and the token."""
    code: CodeType
    """The function that contains the block."""
    line: int
    module: str
    places: tuple[Place, ...]
    """Where the application's code is, from the block's function outward. Empty without an idempotency key."""
    is_numbered: bool
    """Whether the block's id does not name its item: it is an unnamed step, a step with a literal name in a loop, or one of
    possibly several final blocks."""
    step_code: BlockCode | None
    """The `with` statement of a step or a numbered block, if its source is available."""
    inputs: dict[str, str] | None
    """The digests of the variables that a numbered block reads, if its source is available."""

    @property
    def site(self) -> str:
        """The file and line of the block, for log messages."""
        return f"{self.code.co_filename}:{self.line}"

    @property
    def resource(self) -> str:
        """The key as the database stores it, with the service's name before it, such as `shop/items/17`.

        Two services can have the same key for different data, and their tokens have nothing to do with each other.
        """
        return self.key if self.run is None else self.run.service + self.key

    @property
    def is_creation(self) -> bool:
        """Whether only this request and its retries will ever use the key."""
        return self.run is not None and is_creation_key(self.key)

    def step_id(self, number: int | str = "") -> str:
        """Return the id under which this step is recorded. Without a number, return the prefix for this place's steps."""
        name = f"#{_place(self.code, self.line)}#{number}" if self.step is None else f"={self.step}"
        return f"{self.id}{_SEPARATOR}{name}"

    def site_id(self, step_id: str) -> str:
        """Return the id under which the site of a numbered block is recorded."""
        if self.is_final:
            return f"{self.id}{_SEPARATOR}@"
        if self.step is not None:
            return f"{self.id}{_SEPARATOR}@={self.step}"
        return step_id.replace(f"{self.id}{_SEPARATOR}#", f"{self.id}{_SEPARATOR}@", 1)

    @property
    def sender_id(self) -> str:
        """The id under which the `sender` of the request is recorded."""
        return f"{self.id}{_SEPARATOR}sender"

    def note_of(self, step_id: str) -> str:
        """Return the entry for a step in `Run.answered`. A request can have steps for several keys."""
        return f"{self.resource}{_SEPARATOR}{step_id}"


@functools.lru_cache(maxsize=1024)
def _place(code: CodeType, line: int) -> str:
    """Return a name such as `checkout.2` for the second block of a function.

    A retry that skips a conditional block must not give that block's record to the next one. The line number would not do
    as the name: it changes with most releases, and deployments cause retries.
    """
    uses = (one.positions for one in dis.get_instructions(code) if one.argval == "fenced")
    lines = {use.lineno for use in uses if use is not None and use.lineno is not None}
    return f"{code.co_name}.{sum(other <= line for other in lines)}"

"""What a response and the loop of a write ask of an attempt."""

from collections.abc import Awaitable
from contextvars import ContextVar
from typing import Final, Protocol

from synod.base import NotApplied
from synod.framework.http.asgi import Send
from synod.framework.tables import Transaction
from synod.runtime.contexts import uninherited

from ._progress import Progress


class OwnKey(NotApplied):
    """A function needs a key that one of its callers is changing."""


class Attempt(Protocol):
    """One run of a handler as a transaction. Its tasks cannot reach the next attempt, which is another object."""

    @property
    def progress(self) -> Progress:
        """Its phase and its restarts."""

    @property
    def transaction(self) -> Transaction | None:
        """Its records, in a service with tables."""

    @property
    def refusal(self) -> NotApplied | None:
        """The latest error that synod has raised in the handler. Frameworks respond to it with a bare 500."""

    @property
    def has_changes(self) -> bool:
        """Whether it has changed or sent something that is not saved."""

    @property
    def must_commit(self) -> bool:
        """Whether it has reads to check, even if it has nothing to save."""

    @property
    def rests_on_reads(self) -> bool:
        """Whether the handler was written as a transaction, and its response may depend on what it has read."""

    def note_read(self) -> None:
        """Remember that the handler has read something that no commit checks."""

    def has_function_raised(self, error: BaseException) -> bool:
        """Return whether an exception has come out of a function that had joined."""

    async def seal(self) -> None:
        """Prepare the commit of a successful response: wait for the functions that have begun, and admit no others."""

    async def before_partial_save(self) -> None:
        """Wait until `Run.save` may save, or raise an error if it never may."""

    async def roll_back(self) -> None:
        """Save nothing, but check what the handler has read. An attempt that has ended stays as it is."""

    def close(self, *, is_committed: bool = False) -> None:
        """End the attempt, unless it has ended."""

    async def next_attempt(self) -> Attempt:
        """Return the attempt after a restart."""

    def before_forward(self) -> None:
        """Give up what the attempt holds, because the write will run in another instance."""


class AttemptHandler(Protocol):
    """A `Handler` that loads and saves, and can do that as an attempt of a transaction."""

    def __call__(self, send: Send, attempt: Attempt | None = None) -> Awaitable[None]: ...


CURRENT_ATTEMPT: Final[ContextVar[Attempt | None]] = uninherited(ContextVar("synod_attempt", default=None))

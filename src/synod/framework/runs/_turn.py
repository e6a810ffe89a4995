"""What the code inside a run may know of the parts that control the run. `shards` has their implementations."""

from collections.abc import Sequence
from typing import Any, Protocol


class Execution(Protocol):
    """Limits and cancels a run.

    Attributes:
        what: describes the request to others, such as `POST /chats/17/run`.
        is_answered: whether the caller may have the whole response, although the run has not ended.
    """

    what: str
    is_answered: bool

    @property
    def is_interrupted(self) -> bool:
        """Whether the handler's task was cancelled."""

    def cancel(self, why: str, /) -> None:
        """End the run. It holds its key until its cleanup has finished."""


class Turn(Protocol):
    """A run's place in the queue of its key.

    Attributes:
        request: what the service has noted about a request that had to wait.
    """

    request: Any

    @property
    def waiting(self) -> Sequence[Any]:
        """The turns that wait for this key."""

    def pass_on(self) -> None:
        """Let the key's next write in this instance start, unless a thread still works."""

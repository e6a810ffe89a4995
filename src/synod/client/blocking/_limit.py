"""`BlockingLimit`: a rate limit for sync code. It runs the calls of a `Limit` on the client's event loop."""

from synod.client import _arguments as arguments
from synod.client.limits._limit import Limit

lazy from ._client import BlockingClient


class BlockingLimit:
    """A rate limit that all processes share, for sync code. Create it with `BlockingCell.limit`.

    Threads can share the object, and are served in order of arrival.

    Example:
        ```python
        limit = cell.limit("/limits/mail", rate=50)
        if limit.take(timeout=5):
            send_mail()
        ```

    Args:
        cell: A connected `BlockingCell`.
        limit: The `Limit` to wrap.
    """

    def __init__(self, cell: BlockingClient, limit: Limit) -> None:
        self._cell = arguments.blocking_client(cell, "BlockingLimit")
        self._limit = limit

    def take(self, n: int = 1, *, timeout: float | None = None) -> bool:
        """Wait for permits, and take them.

        Args:
            n: The number of permits, such as the tokens of a request to a language model. 1 by default.
            timeout: Seconds to wait. The default, None, waits indefinitely, and 0 takes only permits that are available
                now.

        Returns:
            True if the permits were taken, and False if the timeout passed first.

        Raises:
            BadArguments: `n` is less than 1 or more than the burst, or the znode is not a rate limit. Nothing was
                taken.
            Unavailable: The client is closed, or the cell is unreachable and `without_cell` is `"refuse"`. Nothing was
                taken.
        """

        async def give_back(taken: bool) -> None:
            if taken:
                self._limit.give_back(n)

        return self._cell.run(self._limit.take(n, timeout=timeout), give_back=give_back)

    def pause(self, seconds: float) -> None:
        """Stop granting permits in all processes, for example after a 429 response with `Retry-After`.

        This process stops immediately, and the others within a second or two.

        Args:
            seconds: The length of the pause. A shorter pause does not end a longer one.

        Raises:
            BadArguments: `seconds` is negative, infinite or not a number.
            Unavailable: The client is closed.
        """

        async def pause() -> None:
            self._limit.pause(seconds)

        self._cell.run(pause())

    def give_back(self, n: int = 1) -> None:
        """Return permits that you took but did not use. Any process can take them within about a second.

        Args:
            n: The number of permits. 1 by default.

        Raises:
            BadArguments: `n` is negative or not an integer.
            Unavailable: The client is closed.
        """

        async def give_back() -> None:
            self._limit.give_back(n)

        self._cell.run(give_back())

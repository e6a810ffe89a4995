"""How long a write may wait for its key, in queues of this instance and between attempts at other instances."""

from asyncio import AbstractEventLoop

from synod.framework.shards import EXTENSION_S, DefaultWait


class KeyWait:
    """The wait of one write, which starts now.

    Attributes:
        until: its end, in the loop's time.
        latest: up to when a default wait can be extended; 0 for a wait that the application has chosen.
        left_s: what a queue may take of it.
    """

    __slots__ = ("_loop", "_wait_s", "latest", "left_s", "until")

    def __init__(self, loop: AbstractEventLoop, wait_s: float) -> None:
        self._loop = loop
        self._wait_s = self.left_s = wait_s
        self.until = loop.time() + wait_s
        self.latest = self.until + EXTENSION_S if type(wait_s) is DefaultWait else 0.0

    def restart(self) -> None:
        """Start again, for another attempt."""
        self.left_s, self.until = self._wait_s, self._loop.time() + self._wait_s

    def extend(self) -> None:
        """Start a default wait again, because the key has moved while the write was in its queue."""
        self.until = max(self.until, min(self._loop.time() + self._wait_s, self.latest))

    def count_down(self) -> None:
        """Deduct the time that has passed from `left_s`."""
        self.left_s = max(self.until - self._loop.time(), 0.0)

    @property
    def is_over(self) -> bool:
        """Whether the time is used up."""
        return self._loop.time() > self.until

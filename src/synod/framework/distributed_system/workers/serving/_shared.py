"""What the connections of one worker share, and the reasons for which that worker declines a request."""

import itertools
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from synod.framework.distributed_system.locks import Locks
from synod.framework.distributed_system.workers.common import Head, Invocation, Reason, Registry, Slots

from ._runner import HandlerRunner
from ._statistics import Statistics


class Decline(Exception):
    """The handler has not started, and will not. The message is the reason for DECLINED."""


@dataclass(slots=True)
class Shared:
    """The state of one worker.

    Attributes:
        name: of the worker's entry.
        label: what the program calls the worker.
        secret: of its port.
        runners: by the names of the operations. A single function has the key None.
        slots: of the whole worker. Beside `own_slots`, they only admit callers that are too old, to refuse them.
        own_slots: of each operation; empty if all requests share `slots`.
        lock_timeout_s: of its system.
        on_start: is called with the head of each request whose handler starts.
        runs: the running handlers, by their IDs.
    """

    name: str
    label: str
    secret: str = field(repr=False)
    registry: Registry
    locks: Locks
    runners: dict[str | None, HandlerRunner]
    slots: Slots
    own_slots: dict[str | None, Slots]
    lock_timeout_s: float
    on_start: Callable[[Head], None]
    statistics: Statistics
    is_draining: bool = False
    has_no_thread_until: float = -math.inf
    runs: dict[bytes, Invocation] = field(default_factory=dict)
    numbers: Iterator[int] = field(default_factory=itertools.count)

    def require_serving(self, now: float, *, is_nested: bool) -> None:
        """Raise `Decline` unless the worker takes a request. `is_nested` says that one of its own handlers waits for it."""
        if self.is_draining and not is_nested:
            raise Decline(Reason.STOPPING)
        if self.registry.cell.state != "connected":  # no handler could save
            raise Decline(Reason.CUT_OFF)
        if now < self.has_no_thread_until:
            raise Decline(Reason.NO_THREAD)

"""The loop that keeps an ephemeral znode in place across lost connections and expired sessions.

The cell deletes an ephemeral znode when its session ends, and a write whose response was lost may or may not have been
applied. So a process that must stay listed does not track what it has written. It *reconciles*: whenever something may
have changed, it compares the cell with the desired state and corrects the difference.

Service registrations, the instances of a sharded service and the members of a job scheduler all use this loop. They
differ in how they name their znode and in how they treat errors.
"""

import abc
import asyncio

from synod.base import SynodError


class EphemeralNode(abc.ABC):
    """An ephemeral znode that one task keeps in its desired state.

    A subclass implements `reconcile` and `recover`, and runs `keep` in a task. That task is the znode's only writer;
    other code changes the desired state and calls `invalidate`.
    """

    def __init__(self) -> None:
        self._stale = asyncio.Event()

    @property
    def is_stale(self) -> bool:
        """Whether `invalidate` was called since the latest `reconcile` started."""
        return self._stale.is_set()

    def invalidate(self, _event: object = None) -> None:
        """Request another `reconcile`. This method can be passed as a watcher or a callback."""
        self._stale.set()

    async def keep(self) -> None:
        """Reconcile the znode after every `invalidate` and every error, until `reconcile` returns True.

        Raises:
            SynodError: `recover` gave up.
        """
        while True:
            self._stale.clear()  # before reconciling, so that a change during the requests causes another round
            try:
                is_finished = await self.reconcile()
            except SynodError as error:
                await self.recover(error)
                continue
            if is_finished:
                return
            await self._stale.wait()

    @abc.abstractmethod
    async def reconcile(self) -> bool:
        """Bring the znode into its desired state, and arrange for `invalidate` to be called if the znode is lost.

        Returns:
            True if the znode no longer needs to be kept, which ends `keep`.
        """

    @abc.abstractmethod
    async def recover(self, error: SynodError) -> None:
        """Handle an error of `reconcile`: return when it is time to retry, or raise to end `keep`."""

"""Gives one instance the saver, the loans and the call IDs of keys."""

from asyncio import get_running_loop
from collections.abc import Awaitable, Sequence
from functools import cached_property, partial

from synod.framework.http.asgi import Receive, Send
from synod.framework.service.instance import LocalInstance
from synod.framework.service.kinds import Write
from synod.framework.service.retries import RequestCalls
from synod.framework.service.steps import plain_write, storage_of
from synod.framework.state.queries import ViewSpec

from .retries import CallIds
from .saving import KeyedSaver
from .transactions import Borrower, HeldKeys, Hold, lend, lend_to_peer


class KeyedInstance:
    """The `InstanceKeys`, which describes its methods."""

    def __init__(self, instance: LocalInstance, specs: Sequence[ViewSpec]) -> None:
        self._instance, self._specs = instance, specs

    @cached_property
    def saver(self) -> KeyedSaver:
        instance = self._instance
        is_atomic, is_pipelined = instance.is_atomic, instance.is_pipelined
        return KeyedSaver(
            storage_of(instance), self._borrower, self._specs, is_atomic=is_atomic, is_pipelined=is_pipelined
        )

    @cached_property
    def _borrower(self) -> Borrower:
        return Borrower(self._instance.ownership, self._instance.key_table, self._borrow)

    def call_ids(self, calls: RequestCalls) -> CallIds:
        return CallIds(calls)

    def new_loans(self, hold_s: float) -> HeldKeys:
        return HeldKeys(self._borrower, "", (), hold_s, {})

    def _borrow(self, write: Write, hold: Hold, send: Send) -> Awaitable[None]:
        """Borrow a key for this instance. If this instance owns it, `hold` gets the loan, and otherwise `send` does."""
        instance = self._instance
        handler = partial(lend, instance.ownership, storage_of(instance).store, self.saver.lend, hold)
        return plain_write(instance, get_running_loop(), write, lambda _: handler(), send)

    def lend(self, write: Write, receive: Receive, send: Send) -> Awaitable[None]:
        assert write.loan is not None
        instance, store = self._instance, storage_of(self._instance).store
        handler = partial(lend_to_peer, instance.ownership, store, self.saver.lend, write.loan.borrower, receive)
        return plain_write(instance, get_running_loop(), write, handler, send)

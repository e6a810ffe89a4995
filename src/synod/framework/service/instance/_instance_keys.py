"""What an instance needs for writes that hold a key. `service.keys` implements these protocols with the instance's own parts."""

from collections.abc import Awaitable
from typing import Any, Protocol

from synod.framework.http.asgi import App, Message, Receive, Send
from synod.framework.service.kinds import Handler, Write
from synod.framework.service.retries import NumberedCalls, RequestCalls
from synod.framework.service.routes import Keyed
from synod.framework.service.saving import Saver
from synod.framework.state.commit import Loan


class AutomaticKey(Protocol):
    """The idempotency key that an instance has given to a write, so that it can retry the write itself."""

    def send(self, message: Message) -> Awaitable[None]:
        """Pass a part of the write's response on."""


class AutomaticKeys(Protocol):
    """Gives out those keys, while there is space for their records."""

    def take(self, write: Write, send: Send, instances: int) -> AutomaticKey | None:
        """Give a write a key, if it may have one. Always `settle` the result."""

    def settle(self, key: Any, write: Write) -> None:  # noqa: ANN401 -- a result of `take`
        """Account for the record of a write that has ended."""


class KeySaver(Saver[Any], Protocol):
    """The `Saver` of a service whose keys have state."""

    @property
    def automatic_keys(self) -> AutomaticKeys:
        """For the writes that this instance forwards to an owner with `atomic=True`."""

    async def read(self, key: str, app: App | None, handler: Handler, send: Send) -> None:
        """Serve a request that does not hold a key exclusively. It gets a copy of the state.

        Raises:
            Problem: the state could not be read, or the application changed it.
        """

    async def share(self, write: Write, handler: Handler, send: Send) -> None:
        """Serve a request with `busy="share"`. Another request may be writing to its key, so it cannot save."""


class Loans(Protocol):
    """The keys that one commit has borrowed."""

    async def use(self, key: str, keyed: Keyed, *, may_restart: bool) -> Loan:
        """Borrow a key, or raise `NotApplied`."""

    def release(self, *, is_settled: bool) -> None:
        """Give all keys back. `is_settled` promises that no commit with them can be applied from now on."""


class InstanceKeys(Protocol):
    """The part of one instance that serves writes with a key."""

    @property
    def saver(self) -> KeySaver:
        """For an instance that has state."""

    def call_ids(self, calls: RequestCalls) -> NumberedCalls:
        """Begin to serve the call of a keyed function that has an idempotency key."""

    def new_loans(self, hold_s: float) -> Loans:
        """Return the loans for a commit that holds no key of its own."""

    def lend(self, write: Write, receive: Receive, send: Send) -> Awaitable[None]:
        """Lend a key to another instance. Even a service with only tables does, since its next release may have keyed functions."""

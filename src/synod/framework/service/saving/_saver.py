"""What the loop of a write asks of the code that loads and saves around a handler."""

from typing import Protocol

from synod.framework.http.asgi import Send
from synod.framework.service.kinds import Handler, Write
from synod.framework.service.transactions import Attempt


class Saver[A: Attempt](Protocol):
    """`TableSaver`, or the saver of `framework.service.keys`. Without an attempt, the handler is no transaction, and runs once."""

    def new_attempt(self, write: Write) -> A:
        """Return the first attempt of a write. Always `close` it."""

    async def write(self, write: Write, handler: Handler, send: Send, attempt: A | None = None) -> None:
        """Serve a request or a call that has its turn.

        Raises:
            Problem: loading or saving has failed, or the write is a retry without a stored response.
        """

    async def deliver(self, write: Write, handler: Handler, send: Send, attempt: A | None = None) -> None:
        """Run a stored call that has its turn, unless the call is gone.

        Raises:
            Problem: loading or saving has failed.
        """

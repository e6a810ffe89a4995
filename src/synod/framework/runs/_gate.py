"""Makes the effects of a pipelined write wait until the state that the write has seen is durable."""

import asyncio

from synod.base import UserError


class Gate:
    """The gate of a write that has seen only durable state. `loop` is the event loop of its instance."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop

    @property
    def is_confirmed(self) -> bool:
        """Whether what the write has seen is known to be durable."""
        return True

    def hold_key(self) -> None:
        """Make the write wait for its commit before the application continues. Any thread may call this."""

    async def confirm(self) -> None:
        """Wait until what the write has seen is durable, on any event loop."""

    def confirm_blocking(self) -> None:
        """Wait in a thread. On the event loop this always fails, so that the mistake also shows without load."""
        try:
            is_on_loop = asyncio.get_running_loop() is self.loop
        except RuntimeError:
            is_on_loop = False
        if is_on_loop:
            raise UserError(
                "a service with pipelined=True cannot use `with synod.fenced(...)` in an `async def` handler. Nothing "
                "was written. Use a `def` handler, asyncio.to_thread, or an async connection."
            )
        asyncio.run_coroutine_threadsafe(self.confirm(), self.loop).result()

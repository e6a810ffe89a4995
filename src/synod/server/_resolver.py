"""Resolves the host names of peers in threads, and caches the addresses in case DNS fails later."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable
from typing import Final, TypeVar

from synod.base import is_ip_address

LOOK_UP_S: Final = 1.0
"""Timeout after which the last known address is used, if there is one. The lookup continues, for the next call."""

T = TypeVar("T")


async def in_thread(work: Callable[[], T]) -> T:
    """Run a function that may block in a thread of its own. The end of the program does not wait for the thread."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def tell(result: T | None, failure: Exception | None) -> None:
        if future.done():
            return
        if failure is not None:
            future.set_exception(failure)
        else:
            future.set_result(result)  # type: ignore[arg-type]  # there is one without a failure

    def run() -> None:
        result, failure = None, None
        try:
            result = work()
        except Exception as error:  # noqa: BLE001 -- raised where it is waited for
            failure = error
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(tell, result, failure)

    threading.Thread(target=run, name="synod-blocking", daemon=True).start()
    return await future


class Resolver:
    """Resolves host names, and falls back to the last known addresses."""

    def __init__(self) -> None:
        self._known: dict[str, list[str]] = {}
        self.unknown: dict[str, str] = {}
        """Names that were never resolved here, with the reason."""
        self._asking: dict[str, asyncio.Task[Exception | None]] = {}

    async def addresses(self, name: str) -> list[str]:
        """All addresses of a host, in the resolver's order. An IP address is returned as it is.

        Raises:
            OSError: the name was never resolved; includes timeouts.
        """
        if is_ip_address(name):
            return [name]
        if name not in self._asking:
            self._asking[name] = asyncio.get_running_loop().create_task(self._ask(name))
        asking = self._asking[name]
        await asyncio.wait({asking}, timeout=LOOK_UP_S)
        if name in self._known:
            return self._known[name]
        if not asking.done():
            self.unknown[name] = "the DNS lookup timed out"
            raise TimeoutError(f"the DNS lookup of {name} timed out")
        raise OSError(f"cannot resolve {name}: {asking.result()}")

    async def _ask(self, name: str) -> Exception | None:
        """Look a name up and remember its addresses. Returns the failure if there is one, instead of raising it."""
        try:
            found = await in_thread(lambda: socket.getaddrinfo(name, None, type=socket.SOCK_STREAM))
        except Exception as failure:  # noqa: BLE001 -- a name that cannot be encoded raises others than `OSError`
            if name not in self._known:
                self.unknown[name] = getattr(failure, "strerror", None) or str(failure)
            return failure
        finally:
            del self._asking[name]
        if found:
            self.unknown.pop(name, None)
            self._known[name] = list(dict.fromkeys(str(to[0]) for _, _, _, _, to in found))
        return None

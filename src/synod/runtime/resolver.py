"""Resolves host names, and remembers their addresses in case DNS fails later.

Each lookup has a thread of its own. With the event loop's pool, a name server that hangs would delay the end of the program.
"""

import asyncio
import contextlib
import functools
import logging
import socket
import threading
from collections.abc import Callable
from typing import Final

from synod.base import is_ip_address

from .platform import in_dialing_order

TIMED_OUT: Final = "the DNS lookup timed out"

_known: Final[dict[str, list[str]]] = {}
"""The last addresses of each name. A process shares them, because it may open another client while DNS fails."""


def in_thread[T](work: Callable[[], T]) -> asyncio.Future[T]:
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
    return future


class Resolver:
    """Resolves host names on one event loop, and falls back to the last known addresses.

    Args:
        log: gets a warning when a known name stops resolving.
        patience_s: after this time, a lookup counts as failed. It continues, for the next call.
    """

    def __init__(self, log: logging.Logger, *, patience_s: float) -> None:
        self._log = log
        self._patience_s = patience_s
        self._lookups: dict[str, asyncio.Future[list[str] | str]] = {}
        self._warned: set[str] = set()
        self.failures: dict[str, str] = {}
        """The names whose last lookup has failed, with the reason."""

    @property
    def unknown(self) -> dict[str, str]:
        """The failures of the names that were never resolved here."""
        return {name: why for name, why in self.failures.items() if name not in _known}

    def prefetch(self, name: str) -> None:
        """Start a lookup, so that the addresses of a name are known before they are needed."""
        if not is_ip_address(name) and name not in self._lookups:
            self._lookups[name] = in_thread(functools.partial(_look_up, name))
            self._lookups[name].add_done_callback(lambda _: self._note_result(name))

    async def addresses(self, name: str, *, waits_if_unknown: bool = False) -> list[str]:
        """Return all addresses of a host, in the resolver's order. An IP address is returned as it is.

        With `waits_if_unknown`, the lookup of a name that was never resolved has no timeout.

        Raises:
            OSError: the name was never resolved; includes timeouts.
        """
        if is_ip_address(name):
            return [name]
        self.prefetch(name)
        lookup = self._lookups[name]
        await asyncio.wait([lookup], timeout=None if waits_if_unknown and name not in _known else self._patience_s)
        if self._lookups.get(name) is lookup:
            self.failures[name] = TIMED_OUT
        if name in _known:
            return _known[name]
        if not lookup.done():
            raise TimeoutError(f"the DNS lookup of {name} timed out")
        raise OSError(f"cannot resolve {name}: {self.failures[name]}")

    def _note_result(self, name: str) -> None:
        result = self._lookups.pop(name).result()
        if isinstance(result, list):
            _known[name] = result
            self.failures.pop(name, None)
            self._warned.discard(name)
            return
        self.failures[name] = result
        if name in _known and name not in self._warned:
            self._warned.add(name)
            self._log.warning("cannot resolve %s (%s), so its last known address is used. Check DNS", name, result)


def _look_up(name: str) -> list[str] | str:
    """Return the IP addresses of a name, or why there are none."""
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except Exception as failure:  # noqa: BLE001 -- a name that cannot be encoded raises others than `OSError`
        return getattr(failure, "strerror", None) or str(failure)
    # A Python without IPv6 returns a number in place of such an address.
    addresses = [address for *_, (address, *_) in found if isinstance(address, str)]
    return in_dialing_order(list(dict.fromkeys(addresses))) or "it has no IP address"

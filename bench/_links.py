"""Long links between servers of this machine: a proxy that delays their data, and can hold it back.

A server listens at `NEAR`, and its peers call the same port at `FAR`, where the proxy listens. So every system gets the
same links, whatever its protocol.

A cut is silent: no data and no end of a connection crosses it. Unlike a real cut, it lets a call connect, and the held data
continues at once when the link is back. Over a real link, the backoff of TCP adds to that time.
"""

import asyncio
import contextlib
import selectors
import threading
from collections.abc import Callable, Sequence
from functools import partial
from types import TracebackType
from typing import Final, Self

from ._load import RECEIVE_BYTES

NEAR: Final = "127.0.0.1"
FAR: Final = "127.0.0.2"
DIALS_MAX: Final = 10
DIAL_PAUSE_S: Final = 0.1
"""A caller cannot see that the server refused the proxy, so the proxy retries for it."""


class Links:
    """The links of one system; a context manager that runs them in a thread.

    Args:
        round_trip_s: of each long link. A change of the attribute applies to the data that is sent after it.
    """

    def __init__(self, round_trip_s: float) -> None:
        self.round_trip_s = round_trip_s
        self._servers: list[asyncio.Server] = []
        self._is_up = asyncio.Event()
        self._is_up.set()
        self._end = asyncio.Event()
        self._loop = asyncio.SelectorEventLoop(selectors.SelectSelector())  # epoll rounds delays up to milliseconds
        self._thread = threading.Thread(target=self._run, name="links", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._loop.call_soon_threadsafe(self._end.set)
        self._thread.join()

    def carry(self, ports: Sequence[int], is_near: Callable[[bytes], bool] = lambda _: False) -> None:
        """Forward these ports from `FAR` to `NEAR`.

        Args:
            ports: of servers whose callers speak first.
            is_near: tells from the first data of a caller that it is beside the server: neither delayed nor cut.
        """
        for port in ports:
            listening = asyncio.start_server(partial(self._join, port, is_near), FAR, port)
            self._servers.append(asyncio.run_coroutine_threadsafe(listening, self._loop).result())

    def cut(self) -> None:
        """Hold back all data of the long links."""
        self._loop.call_soon_threadsafe(self._is_up.clear)

    def mend(self) -> None:
        """Let the data continue."""
        self._loop.call_soon_threadsafe(self._is_up.set)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._end.wait())
            for server in self._servers:
                server.close()

    async def _join(
        self, port: int, is_near: Callable[[bytes], bool], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Connect a caller with its server, until both have closed or the links end."""
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            first = await reader.read(RECEIVE_BYTES)
            if not first:
                return
            is_long = not is_near(first)
            if is_long:
                await self._is_up.wait()
            answers, server = await _dial(port)
            with contextlib.closing(server):
                await asyncio.gather(
                    self._forward(reader, server, is_long=is_long, first=first),
                    self._forward(answers, writer, is_long=is_long),
                )

    async def _forward(
        self, source: asyncio.StreamReader, target: asyncio.StreamWriter, *, is_long: bool, first: bytes = b""
    ) -> None:
        """Forward one direction in order. Empty data in the queue stands for the end of the connection."""
        under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        def delay_s() -> float:
            return self.round_trip_s / 2 if is_long else 0.0

        if first:
            under_way.put_nowait((self._loop.time() + delay_s(), first))

        async def take() -> None:
            with contextlib.suppress(OSError):
                while data := await source.read(RECEIVE_BYTES):
                    under_way.put_nowait((self._loop.time() + delay_s(), data))
            under_way.put_nowait((self._loop.time() + delay_s(), b""))

        async def deliver() -> None:
            while True:
                due, data = await under_way.get()
                await asyncio.sleep(due - self._loop.time())
                if is_long and not self._is_up.is_set():
                    await self._is_up.wait()
                    await asyncio.sleep(delay_s())
                if not data or target.is_closing():
                    target.close()
                    return
                target.write(data)

        await asyncio.gather(take(), deliver())


async def _dial(port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    for _ in range(DIALS_MAX - 1):
        with contextlib.suppress(ConnectionRefusedError):
            return await asyncio.open_connection(NEAR, port)
        await asyncio.sleep(DIAL_PAUSE_S)
    return await asyncio.open_connection(NEAR, port)

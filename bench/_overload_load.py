"""Callers who arrive whatever the server does, and who close their connection when their patience ends.

They use plain streams, because a general HTTP client would take a core at these numbers of connections.
"""

import asyncio
import random
import time
from contextlib import closing
from typing import Final

PATIENCE_S: Final = 2.0


class Client:
    """Sends one GET request again and again, over keep-alive connections. It never retries."""

    def __init__(self, port: int, path: str) -> None:
        self._port = port
        self._request = f"GET {path} HTTP/1.1\r\nhost: bench\r\n\r\n".encode()
        self._idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    async def call(self) -> bool:
        """Return whether the response has the status 200. A cancellation closes the connection."""
        while self._idle and self._idle[-1][0].at_eof():
            self._idle.pop()[1].close()
        reader, writer = self._idle.pop() if self._idle else await asyncio.open_connection("127.0.0.1", self._port)
        is_reusable = False
        try:
            writer.write(self._request)
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            if not head.startswith(b"http/1.1 200"):
                return False
            await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))
            is_reusable = b"connection: close" not in head
        except ConnectionError, EOFError:
            return False
        finally:
            if is_reusable:
                self._idle.append((reader, writer))
            else:
                writer.close()
        return True

    def close(self) -> None:
        while self._idle:
            self._idle.pop()[1].close()


async def capacity(port: int, path: str, *, callers: int, seconds: float) -> float:
    """Return the responses per second for callers who each wait for a response before their next request."""
    began = time.monotonic()

    async def rate_of_caller() -> float:
        count = 0
        with closing(Client(port, path)) as client:
            while not count or time.monotonic() - began < seconds:
                if not await client.call():
                    raise RuntimeError(f"GET {path} failed although its server was not overloaded")
                count += 1
        return count / (time.monotonic() - began)

    return sum(await asyncio.gather(*(rate_of_caller() for _ in range(callers))))


async def offer(port: int, path: str, *, rate: float, seconds: int, seed: int) -> dict[str, float]:
    """Send requests at random times, with the same number in each second.

    Returns:
        `rate`, the responses in time per second, and `lag_ms`, the mean delay of the generator itself. Only the second
        half counts toward the rate, because a queue needs time to grow. The load lasts until the count ends.
    """
    rng, began = random.Random(seed), time.monotonic()
    arrivals = sorted(began + number // rate + rng.random() for number in range(round(rate * seconds)))
    responded: list[float] = []
    lags_s: list[float] = []

    async def call(due: float) -> None:
        lags_s.append(max(0, time.monotonic() - due))
        try:
            async with asyncio.timeout(due + PATIENCE_S - time.monotonic()):
                if await client.call():
                    responded.append(time.monotonic() - began)
        except TimeoutError:
            return

    with closing(Client(port, path)) as client:
        async with asyncio.TaskGroup() as group:
            calls = []
            for due in arrivals:
                if (pause_s := due - time.monotonic()) > 0:
                    await asyncio.sleep(pause_s)
                calls.append(group.create_task(call(due)))
            await asyncio.sleep(began + seconds - time.monotonic())
            for task in calls:
                task.cancel()
    count = sum(seconds / 2 <= at < seconds for at in responded)
    return {"offered": rate, "rate": count / (seconds / 2), "lag_ms": 1_000 * sum(lags_s) / len(lags_s)}

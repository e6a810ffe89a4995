"""Load for the machines of `_join_machines`: a load balancer, callers that retry, and an audit of their writes."""

import asyncio
import contextlib
import itertools
import re
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from typing import Final

PORT: Final = 8000

ATTEMPT_S: Final = 5.0
"""Time after which a caller gives an attempt up, as it must if its machine has lost the network."""

CHECK_S: Final = 0.2
"""Time between two health checks of a machine: well below the second for which a stopping instance accepts requests."""

RETRY_S: Final = 0.02

_ERRORS: Final = (OSError, EOFError)


async def exchange(
    address: str, method: str, path: str, *headers: str, limit_s: float = ATTEMPT_S
) -> tuple[int, bytes]:
    """Send one request on a new connection. Return the status, and the body unless it is chunked."""
    async with asyncio.timeout(limit_s):
        reader, writer = await asyncio.open_connection(address, PORT)
        try:
            lines = [f"{method} {path} HTTP/1.1", "Host: shop", "Content-Length: 0", *headers, "", ""]
            writer.write("\r\n".join(lines).encode())
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            length = re.search(rb"content-length: (\d+)", head)
            return int(head.split()[1]), await reader.readexactly(int(length[1]) if length else 0)
        finally:
            writer.close()


class Balancer:
    """Sends requests in turn to the machines whose `/.synod/ready` returns 200."""

    def __init__(self) -> None:
        self.attempt_s = ATTEMPT_S
        self.healthy: set[str] = set()
        self.failures: Counter[str] = Counter()
        """The attempts that a caller had to repeat, by their status or error."""
        self._checks: dict[str, asyncio.Task[None]] = {}
        self._turns = itertools.count()

    def add(self, address: str) -> None:
        self._checks[address] = asyncio.create_task(self._check(address))

    def remove(self, address: str) -> None:
        self._checks.pop(address).cancel()
        self.healthy.discard(address)

    def close(self) -> None:
        for address in list(self._checks):
            self.remove(address)

    async def _check(self, address: str) -> None:
        while True:
            status = None
            with contextlib.suppress(*_ERRORS):
                status, _ = await exchange(address, "GET", "/.synod/ready")
            (self.healthy.add if status == 200 else self.healthy.discard)(address)
            await asyncio.sleep(CHECK_S if status == 200 else CHECK_S / 4)

    async def send(self, method: str, key: str) -> int:
        """Repeat a request with one `Idempotency-Key` until it succeeds. Return the key's count."""
        header = f"Idempotency-Key: {secrets.token_hex(16)}"
        while True:
            failure = "no machine is ready"
            if self.healthy:
                address = sorted(self.healthy)[next(self._turns) % len(self.healthy)]
                try:
                    status, body = await exchange(address, method, f"/items/{key}", header, limit_s=self.attempt_s)
                except _ERRORS as error:
                    failure = type(error).__name__
                else:
                    if status == 200:
                        return int(body)
                    assert status in (502, 503, 504), f"{method} {key}: {status} {body!r}"
                    failure = str(status)
            self.failures[failure] += 1
            await asyncio.sleep(RETRY_S)


class Callers:
    """One caller for each key, which adds one to the key's count again and again."""

    def __init__(self, balancer: Balancer, keys: Sequence[str], pause_s: float) -> None:
        self.counts: dict[str, list[int]] = {key: [] for key in keys}
        """The count in each acknowledged write."""
        self.longest_wait_s = 0.0
        """The longest time from a write's first attempt to its response."""
        self._balancer, self._pause_s = balancer, pause_s
        self._is_calling = True
        self._written = asyncio.Condition()

    @contextlib.asynccontextmanager
    async def calling(self) -> AsyncIterator[None]:
        """Write during the block. At its end, every write has been acknowledged."""
        self._is_calling = True
        async with asyncio.TaskGroup() as group:
            for key in self.counts:
                group.create_task(self._call(key))
            yield
            self._is_calling = False

    async def _call(self, key: str) -> None:
        while self._is_calling:
            began = time.monotonic()
            self.counts[key].append(await self._balancer.send("POST", key))
            self.longest_wait_s = max(self.longest_wait_s, time.monotonic() - began)
            async with self._written:
                self._written.notify_all()
            await asyncio.sleep(self._pause_s)

    async def progress(self) -> None:
        """Wait until each key has had a write that began after this call."""
        before = {key: len(counts) for key, counts in self.counts.items()}
        async with self._written:
            await self._written.wait_for(lambda: all(len(self.counts[key]) > before[key] + 1 for key in before))

    async def audit(self) -> int:
        """Check that each acknowledged write was applied exactly once, and nothing else. Return their number."""
        for key, counts in self.counts.items():
            stored = await self._balancer.send("GET", key)
            assert counts == list(range(1, stored + 1)), f"{key} has the count {stored} after the responses {counts}"
        return sum(map(len, self.counts.values()))

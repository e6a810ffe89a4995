"""The load client: it sends requests through the framework's transport, and retries each until it gets a response.

A request is retried with the same `Idempotency-Key` if its outcome is unknown or the error is transient. Every attempt and every response is
recorded in the history.
"""

import asyncio
import hashlib
import json
from collections.abc import Callable, Sequence
from typing import Any, Final
from urllib.parse import quote

from synod.client import Cell
from synod.framework.http.transport import Transport, http_module

from ._app import SERVICE
from ._history import History
from ._stream import LedgerRequest

CONCURRENCY: Final = 32
RETRY_S: Final = 0.05  # between two attempts of one request; the cell recovers from a kill within seconds
GIVE_UP_S: Final = 60.0  # of one request; far beyond any fail-over, so that a broken cell ends the run
CONNECT_S: Final = 1.0  # loopback accepts or refuses immediately
RESPONSE_S: Final = 15.0  # longer than a write waits for its item
REPLAY_EVERY: Final = 500
"""One in this many answered writes is sent again, as by a client that did not get the answer."""

RETRIED_STATUS: Final = frozenset({423, 500, 502, 503, 504})


class Load:
    """Sends a stream of requests.

    Args:
        cell: a started client, for service discovery.
        history: records every attempt and response.
        concurrency: the number of concurrent requests.
        policy: the load balancer's policy.
        progress: called after every request with the number of finished requests.
        seed: for the load balancer.
        idempotency_keys: send an `Idempotency-Key` with each write; turned off only to make the audit fail.
    """

    def __init__(
        self,
        cell: Cell,
        history: History,
        *,
        concurrency: int = CONCURRENCY,
        policy: str = "round_robin",
        progress: Callable[[int], None] = lambda _done: None,
        seed: int = 0,
        idempotency_keys: bool = True,
    ) -> None:
        self._http: Any = http_module()
        self._history = history
        self._at_a_time = concurrency
        self._progress = progress
        self._has_keys = idempotency_keys
        self.transport = Transport(cell, policy=policy, http=self._http, seed=seed)
        self.done = 0
        self.unknown = 0
        self.repeats = 0
        self.gave_up = 0
        self._answered_writes = 0

    async def run(self, stream: Sequence[LedgerRequest]) -> None:
        """Send all requests; return when each was answered or given up."""
        requests = iter(stream)
        timeout = self._http.Timeout(RESPONSE_S, connect=CONNECT_S)
        async with (
            self._http.AsyncClient(mounts={"synod://": self.transport}, timeout=timeout, trust_env=False) as client,
            asyncio.TaskGroup() as workers,
        ):
            for _ in range(self._at_a_time):
                workers.create_task(self._work(client, requests))

    async def _work(self, client: Any, requests: Any) -> None:  # noqa: ANN401 - an httpx2 client, an iterator
        for wanted in requests:  # all workers share one iterator
            answered = await self._until_answered(client, wanted)
            if answered and wanted.type == "write":
                self._answered_writes += 1
                if self._answered_writes % REPLAY_EVERY == 0:
                    self.repeats += 1
                    await self._until_answered(client, wanted)
            self.done += 1
            self._progress(self.done)

    async def _until_answered(self, client: Any, wanted: LedgerRequest) -> bool:  # noqa: ANN401 - an httpx2 client
        loop = asyncio.get_running_loop()
        until = loop.time() + GIVE_UP_S
        while not await self._attempt(client, wanted):
            if loop.time() > until:
                self.gave_up += 1
                return False
            await asyncio.sleep(RETRY_S)
        return True

    async def _attempt(self, client: Any, wanted: LedgerRequest) -> bool:  # noqa: ANN401 - an httpx2 client
        url = f"synod://{SERVICE}/items/{quote(wanted.key, safe='')}"
        write = self._history.write
        try:
            if wanted.type == "write":
                write("sent", id=wanted.id, type="write", key=wanted.key, op=wanted.op, quantity=wanted.quantity)
                body = json.dumps({"id": wanted.id, "op": wanted.op, "quantity": wanted.quantity})
                # An id may contain characters that a header cannot.
                headers = {"Idempotency-Key": hashlib.sha256(wanted.id.encode()).hexdigest()} if self._has_keys else {}
                answer = await client.put(url, content=body, headers=headers)
            else:
                write("sent", id=wanted.id, type="read", key=wanted.key)
                answer = await client.get(url)
        except self._http.TransportError as failure:
            is_unknown = not isinstance(failure, self._http.ConnectError | self._http.ConnectTimeout)
            self.unknown += is_unknown
            write("failed", id=wanted.id, why=type(failure).__name__, unknown=is_unknown)
            return False
        if answer.status_code == 200:
            replayed = {"replayed": "idempotent-replayed" in answer.headers} if wanted.type == "write" else {}
            write("answer", id=wanted.id, **answer.json(), **replayed)
            return True
        write("failed", id=wanted.id, why=f"HTTP {answer.status_code}", unknown=False)
        if answer.status_code in RETRIED_STATUS:
            return False
        raise RuntimeError(f"{url} responded with {answer.status_code} to {wanted.id}: {answer.text[:200]}")

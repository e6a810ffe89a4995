"""Callers of `patroni_bank`, which remember what was acknowledged, and the audit that compares it with the database."""

import asyncio
import contextlib
import json
import random
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any, Final
from urllib.parse import urlencode

from bench._join_load import RETRY_S, Balancer, exchange
from bench._join_machines import PATIENCE_S, until
from supervised import Failed

ACCOUNTS: Final = ("ann", "bob", "cy", "di", "ed", "flo")
PAUSE_S: Final = 0.1


class Callers:
    """One caller for each account. It sends 1, 2, 3 and so on to other accounts, and counts its transfers after each."""

    def __init__(self, balancer: Balancer) -> None:
        self.acknowledged: dict[str, dict[str, Any]] = {}
        """The transfers, by ID."""
        self.acknowledged_at: list[tuple[float, str]] = []
        """The time and the caller of each."""
        self.retries: Counter[str] = Counter()
        self._wrong_counts = 0
        self._balancer = balancer
        self._is_calling = True

    async def _request(self, method: str, path: str, **query: object) -> Any:
        """Repeat a request with one `Idempotency-Key` until it succeeds, and return its JSON."""
        header = f"Idempotency-Key: {secrets.token_hex(16)}"
        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline:
            failure = "no machine is ready"
            if self._balancer.healthy:
                address = random.choice(sorted(self._balancer.healthy))
                try:
                    status, body = await exchange(address, method, f"{path}?{urlencode(query)}", header)
                except (OSError, EOFError) as error:
                    failure = type(error).__name__
                else:
                    if status == 200:
                        return json.loads(body)
                    if status not in (423, 502, 503, 504):
                        raise Failed(f"{method} {path} got {status}: {body!r}")
                    failure = str(status)
            self.retries[failure] += 1
            await asyncio.sleep(RETRY_S)
        raise Failed(f"{method} {path} did not succeed within {PATIENCE_S:.0f} s: {dict(self.retries)}")

    async def _call(self, source: str) -> None:
        amount = 0
        while self._is_calling:
            amount += 1
            target = random.choice([name for name in ACCOUNTS if name != source])
            transfer = {"source": source, "target": target, "amount": amount}
            transfer_id = await self._request("POST", "/transfers", **transfer)
            self.acknowledged[transfer_id] = transfer
            self.acknowledged_at.append((time.monotonic(), source))
            count = await self._request("GET", "/count", source=source)
            self._wrong_counts += count != amount
            await asyncio.sleep(PAUSE_S)

    @contextlib.asynccontextmanager
    async def calling(self) -> AsyncIterator[None]:
        """Transfer during the block. At its end, every transfer has been acknowledged."""
        async with asyncio.TaskGroup() as group:
            for source in ACCOUNTS:
                group.create_task(self._call(source))
            yield
            self._is_calling = False

    async def progress(self, transfers: int) -> None:
        """Wait until each caller has had this many more transfers acknowledged."""
        before = len(self.acknowledged_at)

        def is_done() -> bool:
            counts = Counter(source for _, source in self.acknowledged_at[before:])
            return all(counts[source] >= transfers for source in ACCOUNTS)

        await until(is_done, f"{transfers} more transfers of each caller")

    async def _list(self, source: str) -> list[dict[str, Any]]:
        page = await self._request("GET", "/transfers", source=source)
        listed = page["items"]
        while page["next"] is not None:
            page = await self._request("GET", "/transfers", source=source, after=page["next"])
            listed += page["items"]
        return listed

    async def audit(self) -> dict[str, int]:
        """Wait for the timers and tasks. Return how often each guarantee was broken, without those that held."""

        async def is_finished() -> bool:
            return await self._request("GET", "/unfinished") == 0

        with contextlib.suppress(TimeoutError):  # counted below
            await until(is_finished, "the timers and tasks", every_s=0.5)
        lists = [await self._list(source) for source in ACCOUNTS]
        stored = {transfer["id"]: transfer for listed in lists for transfer in listed}
        expected: Counter[str] = Counter()
        for transfer in self.acknowledged.values():
            expected[transfer["source"]] -= transfer["amount"]
            expected[transfer["target"]] += transfer["amount"]
        balances = await self._request("GET", "/balances")
        found = {
            "lost transfers": len(self.acknowledged.keys() - stored.keys()),
            "extra transfers": len(stored.keys() - self.acknowledged.keys()),
            "wrong balances": sum(balances.get(name) != expected[name] for name in ACCOUNTS),
            "timers that did not run once": sum(stored.get(one, {}).get("timers") != 1 for one in self.acknowledged),
            "tasks that did not run once": sum(stored.get(one, {}).get("tasks") != 1 for one in self.acknowledged),
            "wrong lists": sum([one["amount"] for one in each] != [*range(1, len(each) + 1)] for each in lists),
            "wrong counts": self._wrong_counts,
        }
        return {name: count for name, count in found.items() if count}

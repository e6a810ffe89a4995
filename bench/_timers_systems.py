"""The systems that `bench.timers` measures, and how to count their stored calls."""

import asyncio
import contextlib
import json
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import synod
from synod.framework.state.cell import CellStore

from ._state_systems import Instance, Restate
from .peers import ANSWER_S, SynodCell, fetched

STALLED_S: Final = 60.0


def request(port: int, method: str, path: str, body: object = None) -> Any:  # noqa: ANN401 -- JSON
    """Send a request, and return its decoded response."""
    data = None if body is None else json.dumps(body).encode()
    headers = {"content-type": "application/json", "accept": "application/json"}
    url = f"http://127.0.0.1:{port}{path}"
    return json.loads(fetched(urllib.request.Request(url, data, headers, method=method), ANSWER_S))


def wait_until_none(what: str, remaining: Callable[[], int]) -> None:
    """Wait until a count falls to zero. Raise `RuntimeError` if it stops changing."""
    previous, changed_at, began = None, 0.0, time.monotonic()
    while (count := remaining()) > 0:
        if count != previous:
            previous, changed_at = count, time.monotonic()
        elif time.monotonic() - changed_at > STALLED_S:
            raise RuntimeError(f"{count:,} {what} remain, after {STALLED_S:.0f} s without progress")
        time.sleep(0.1 + (time.monotonic() - began) / 50)  # each poll costs the measured processes CPU time


class SynodCalls(Instance):
    """One instance of `_timers_app.service`."""

    def runs(self) -> int:
        return request(self.ports[0], "GET", "/runs")

    def pending(self) -> int:
        async def count() -> int:
            async with synod.Cell(self.servers[0].hosts) as client:
                return len(await CellStore(client, self.name).calls.names())

        return asyncio.run(count())

    def version(self) -> str:
        return self.servers[0].version()


class RestateCalls(Restate):
    """Restate with `_timers_app.restate`."""

    app = "bench._timers_app:restate"

    def runs(self) -> int:
        return request(self.app_port, "GET", "/runs")

    def pending(self) -> int:
        query = "SELECT count(*) AS calls FROM sys_invocation WHERE status <> 'completed'"
        return request(self.admin_port, "POST", "/query", {"query": query})["rows"][0]["calls"]


def check_pending(front: SynodCalls | RestateCalls, expected: int, *, uncertain: int = 0) -> None:
    """Raise `RuntimeError` unless so many calls remain stored. Failed writes may have stored `uncertain` more."""

    def wrong() -> int:
        extra = front.pending() - expected
        return max(-extra, extra - uncertain)

    wait_until_none(f"missing or extra calls in {front.name}", wrong)


@contextlib.contextmanager
def patient_cell(directory: Path, replicas: int = 3) -> Iterator[tuple[SynodCell, dict[str, str]]]:
    """Run a cell, and yield it with the environment for its clients.

    The session timeout is 30 s and the election timeout 2 s, so that saturated cores cause no failover.
    """
    with SynodCell(directory / "cell", replicas, settings={"timing.election_timeout_ms": 2_000}) as cell:
        yield cell, {"SYNOD_SESSION_TIMEOUT_MS": "30000"}


@contextlib.contextmanager
def synod_calls(directory: Path) -> Iterator[SynodCalls]:
    """Run an instance with a cell of its own."""
    with (
        patient_cell(directory) as (cell, environment),
        SynodCalls(directory / "counters", "bench._timers_app:service", cell=cell, environment=environment) as front,
    ):
        yield front

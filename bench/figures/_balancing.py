"""Latency over unequal servers: an httpx client with `synod.Transport`, and the same client through HAProxy.

Requests arrive at random times, which are the same for all cases of a round, and do not wait for earlier responses.
"""

import asyncio
import itertools
import random
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from pathlib import Path
from statistics import fmean, quantiles
from typing import Final

import httpx2

import synod
from bench._state_app import SERVICE_MS
from bench._state_systems import Instance, accepts_writes
from bench._timers_systems import request
from bench.peers import ANSWER_S, Peer, SynodCell, free_ports
from synod.service import Registration

from ._rounds import Effort, Result, require, take_turns

_SERVERS_MS: Final = (10, 20, 40)
_RATE: Final = 120
"""Requests per second. A third of them is 80% of what the slowest server can handle, so round robin keeps up too."""
_POLICIES: Final = ("least_in_flight", "peak_ewma", "weighted", "round_robin")
_HAPROXY: Final = "HAProxy, `leastconn`"
_PATH: Final = "/items/measured/add"


class HAProxy(Peer):
    """One HAProxy, which keeps its connections to the servers open."""

    name = "HAProxy"

    def __init__(self, directory: Path, servers: Sequence[Peer]) -> None:
        super().__init__(directory, 1)
        self._servers = servers

    def begin(self) -> None:
        self.ports = free_ports(1)
        config = self.directory / "haproxy.cfg"
        config.write_text(
            "global\n maxconn 400\n"
            "defaults\n mode http\n timeout connect 20s\n timeout client 60s\n timeout server 60s\n"
            f"listen bench\n bind {self.hosts}\n balance leastconn\n http-reuse always\n"
            + "".join(f" server {server.name} {server.hosts}\n" for server in self._servers)
        )
        self.processes.add(["haproxy", "-db", "-f", str(config)])
        self.processes.start(0)

    def serving(self) -> bool:
        return accepts_writes(self.ports[0])

    def version(self) -> str:
        output = subprocess.run(["haproxy", "-v"], capture_output=True, text=True, check=True).stdout
        return output.split()[2].partition("-")[0]


async def _clients(
    stack: AsyncExitStack, hosts: str, servers: Sequence[Peer], proxy: Peer
) -> dict[str, httpx2.AsyncClient]:
    cell = await stack.enter_async_context(synod.Cell(hosts))
    for server in servers:
        await stack.enter_async_context(Registration(cell, "unequal", f"http://{server.hosts}"))
    client = partial(httpx2.AsyncClient, timeout=ANSWER_S, trust_env=False)
    clients = {_HAPROXY: client(base_url=f"http://{proxy.hosts}")} | {
        f"`{policy}`": client(base_url="synod://unequal", mounts={"synod://": synod.Transport(cell, policy=policy)})
        for policy in _POLICIES
    }
    return {title: await stack.enter_async_context(client) for title, client in clients.items()}


async def _latencies_ms(client: httpx2.AsyncClient, seed: int, seconds: float) -> list[float]:
    """Send the requests of a turn. Latency counts from the scheduled time, so that a slow client cannot hide its queue."""

    async def send(due: float) -> float:
        await asyncio.sleep(due - time.monotonic())
        (await client.post(_PATH)).raise_for_status()
        return 1_000 * (time.monotonic() - due)

    await asyncio.gather(*(client.post("/items/warm/add") for _ in range(6)))  # idle connections have expired
    rng, began = random.Random(seed), time.monotonic()
    return await asyncio.gather(*(send(began + rng.uniform(0, seconds)) for _ in range(max(2, int(_RATE * seconds)))))


def compare(directory: Path, effort: Effort) -> Result:
    """Measure, and check that the servers handled each request once."""
    require(None if shutil.which("haproxy") else "`apt-get install haproxy`")
    with ExitStack() as running:
        cell = running.enter_context(SynodCell(directory / "cell", 1))
        servers = [
            running.enter_context(Instance(directory / f"server{ms}", "slow", environment={SERVICE_MS: str(ms)}))
            for ms in _SERVERS_MS
        ]
        proxy = running.enter_context(HAProxy(directory / "haproxy", servers))
        runner, stack = running.enter_context(asyncio.Runner()), AsyncExitStack()
        running.callback(lambda: runner.run(stack.aclose()))
        clients = runner.run(_clients(stack, cell.hosts, servers, proxy))

        def turn(client: httpx2.AsyncClient, seeds: Iterator[int]) -> list[float]:
            return runner.run(_latencies_ms(client, next(seeds), effort.turn_s))

        cases = {title: partial(turn, client, itertools.count()) for title, client in clients.items()}
        results = take_turns(cases, effort.turns)
        sent = sum(len(latencies) for turns in results.values() for latencies in turns)
        handled = sum(request(server.ports[0], "POST", _PATH)["count"] - 1 for server in servers)
        if handled != sent:
            raise RuntimeError(f"the servers handled {handled} requests, but {sent} were sent")
    figures = {
        title: [{"mean_ms": fmean(ms), "p95_ms": quantiles(ms, n=20, method="inclusive")[-1]} for ms in turns]
        for title, turns in results.items()
    }
    return Result(figures, {"HAProxy": proxy.version()})

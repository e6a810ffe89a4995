"""Responses in time against offered load, under `synod run` and its peers. docs/reference/performance.md states the method."""

import asyncio
import contextlib
import gc
import math
import os
import secrets
import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Final, NamedTuple

import uvloop

from bench import _overload_app
from bench._bench import TRIES
from bench._overload_load import capacity, offer
from bench._proc import descendants, sessions_allowed
from bench._timers_systems import patient_cell, request
from bench.peers import Peer, free_ports

from ._rounds import Effort, Result, require, take_turns

OURS: Final = "synod run"
LOADS: Final = (0.5, 1, 2, 3, 5)
"""Multiples of the peer's capacity."""
_CONNECTIONS: Final = 4_000
_KEEP_ALIVE_S: Final = 60
"""Longer than a turn, so that no peer loses a request by closing an idle connection."""
_LAG_MS_MAX: Final = 50


class Workload(NamedTuple):
    """One route of `_overload_app`. `concurrency` is the number of callers that saturate it, and of Flask's threads."""

    title: str
    app: str
    peer: str
    path: str
    concurrency: int

    def case(self, server: str, load: float) -> str:
        return f"{self.title}, load {load:g}: {server}"


WAITING: Final = (
    Workload("FastAPI, waiting in a thread", "fastapi", "uvicorn", "/wait", 40),
    Workload("Flask, waiting in a thread", "flask", "gunicorn", "/wait", 40),
)
COMPUTING: Final = (
    Workload("FastAPI, computing in the event loop", "fastapi", "uvicorn", "/compute", 4),
    Workload("Flask, computing in a thread", "flask", "gunicorn", "/compute", 4),
)
WORKLOADS: Final = WAITING + COMPUTING


class Server(Peer):
    """A new server with one worker. `name` is `OURS`, or the workload's peer."""

    def __init__(self, parent: Path, workload: Workload, name: str, environment: Mapping[str, str]) -> None:
        service = f"shop{secrets.token_hex(4)}"  # the session of a killed instance outlasts its turn
        super().__init__(parent / service, 1)
        self.name, self.workload, self.ports = name, workload, free_ports(1)
        app, port = f"{_overload_app.__name__}:{workload.app}", self.ports[0]
        arguments = {
            OURS: f"{app}_service --factory --port {port}",
            "uvicorn": f"{app} --factory --port {port} --no-access-log --timeout-keep-alive {_KEEP_ALIVE_S}",
            "gunicorn": f"{app}() --bind {self.hosts} --threads {workload.concurrency} --keep-alive {_KEEP_ALIVE_S}",
        }
        variables = {
            _overload_app.NAME: service,
            _overload_app.THREADS: str(workload.concurrency),
            "PYTHONPATH": str(Path(__file__).parents[2]),
            "XDG_RUNTIME_DIR": str(self.directory),  # for gunicorn's control socket
        }
        self.processes.add(
            [sys.executable, "-m", *name.split(), *arguments[name].split()], {**environment, **variables}
        )

    def begin(self) -> None:
        self.directory.mkdir()
        self.processes.start(0)

    def serving(self) -> bool:
        try:
            request(self.ports[0], "GET", "/compute")
        except OSError:
            return False
        return True

    def kill(self) -> None:
        """End the worker too, which would otherwise work through its backlog during the next turn."""
        workers = descendants(self.processes.pid(0))
        self.processes.stop()
        for pid in workers:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@contextlib.contextmanager
def running(
    directory: Path, environment: Mapping[str, str], group: Sequence[tuple[Workload, str]]
) -> Iterator[list[Server]]:
    """Start some servers at the same time, and kill them afterward."""
    servers = [Server(directory, workload, name, environment) for workload, name in group]
    with contextlib.ExitStack() as stack:
        for server in servers:
            server.begin()
            stack.callback(server.kill)
        for server in servers:
            server.wait_serving()
        yield servers


async def _offer_to_all(
    servers: Sequence[Server], capacities: Mapping[Workload, float], load: float, seconds: int
) -> dict[str, dict[str, float]]:
    offers = {
        server.workload.case(server.name, load): offer(
            server.ports[0], server.workload.path, rate=load * capacities[server.workload], seconds=seconds, seed=1
        )
        for server in servers
    }
    gc.disable()  # a collection among thousands of callers would delay the arrivals
    try:
        return dict(zip(offers, await asyncio.gather(*offers.values()), strict=True))
    finally:
        gc.enable()


def compare(directory: Path, effort: Effort) -> Result:
    """Measure each point on a new server. Raise `RuntimeError` if the generator could not offer the load."""
    require(None if sessions_allowed(_CONNECTIONS) == _CONNECTIONS else "a higher limit of open files (`ulimit -n`)")
    with patient_cell(directory, 1) as (cell, environment):
        start = partial(running, directory, environment | {"SYNOD_CELL": cell.hosts})
        capacities = {}
        with start([(workload, workload.peer) for workload in WORKLOADS]) as peers:
            for workload, peer in zip(WORKLOADS, peers, strict=True):
                measuring = capacity(
                    peer.ports[0], workload.path, callers=workload.concurrency, seconds=effort.turn_s / 3
                )
                capacities[workload] = uvloop.run(measuring)

        def turn(group: Sequence[tuple[Workload, str]], load: float) -> dict[str, dict[str, float]]:
            for _ in range(TRIES):  # one stall of the machine should not cost all other points
                with start(group) as servers:
                    points = uvloop.run(_offer_to_all(servers, capacities, load, math.ceil(effort.turn_s)))
                if (lag_ms := max(point["lag_ms"] for point in points.values())) <= _LAG_MS_MAX:
                    return points
                print(f"the load generator fell {lag_ms:.0f} ms behind in {list(points)}", file=sys.stderr)
            raise RuntimeError(
                "the load generator keeps falling behind. Nothing was stored. Repeat on an idle machine."
            )

        # Servers that wait can share the cores. A server that computes runs alone.
        groups = [[(workload, name) for workload in WAITING for name in (OURS, workload.peer)]]
        groups += [[(workload, name)] for workload in COMPUTING for name in (OURS, workload.peer)]
        cases = {f"{group} {load}": partial(turn, group, load) for group in groups for load in LOADS}
        results = take_turns(cases, effort.turns)
    figures = {case: [points[case] for points in turns] for turns in results.values() for case in turns[0]}
    return Result(dict(sorted(figures.items())), {name: version(name) for name in ("uvicorn", "gunicorn")})

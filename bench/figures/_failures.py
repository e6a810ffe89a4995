"""Failover as users feel it, with TLS and default timeouts: of the leader, of a lock's holder, and of the owner of keys."""

import asyncio
import json
import multiprocessing
import os
import signal
import time
from collections import defaultdict
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Final

import synod
from bench._failover import gap_s, recover
from bench._join_load import Callers, exchange
from bench._join_machines import PATIENCE_S, Cluster, Machine, _family, cluster_of, until
from bench._tls import TlsCell
from bench.join import MACHINES
from bench.peers import Etcd, Peer, ZooKeeper

from ._rounds import Effort, Result

_STAGGER_S: Final = 0.7
"""Between the deaths of two holders, so that they die at different times after their last heartbeat."""
_KEYS: Final = [f"key-{number}" for number in range(24)]
_PAUSE_S: Final = 0.1
"""Between two writes to a key."""
_SETTLE_S: Final = 1.0
"""Of undisturbed writes before a failure."""

_APP: Final = """
import socket, fastapi, synod

api = fastapi.FastAPI()

@api.api_route("/items/{sku}", methods=["GET", "POST"])
async def count(request: fastapi.Request):
    item = synod.state()
    if request.method == "POST":
        item["count"] = item.get("count", 0) + 1
    return item["count"]

@api.put("/items/{sku}")
async def owner():
    item = synod.state()
    item["puts"] = item.get("puts", 0) + 1
    return socket.gethostname()

app = synod.Service("shop", api, key="/items/{sku}", state=True%s)
"""


def leader(directory: Path, effort: Effort) -> Result:
    """Kill and freeze leaders. The peers run without TLS: etcd's HTTP client would need a handshake for each waiting write."""
    turns = defaultdict(list)
    for name, kind in {"synod": TlsCell, "ZooKeeper": ZooKeeper, "etcd": Etcd}.items():
        with kind(directory / name) as system:
            for title, fault in {"killed": system.processes.kill, "frozen": system.processes.pause}.items():
                for _ in range(effort.turns):
                    recover(system)
                    time.sleep(0.5)  # a resumed leader claims to lead until it hears of its successor
                    system.wait_serving()
                    turns[f"{title}: {name}"].append({"seconds": asyncio.run(gap_s(system, fault))})
    return Result(turns)


def _hold(cell: Peer, path: str, held: Event) -> None:
    async def hold() -> None:
        async with synod.Cell(cell.hosts, tls=cell.tls) as client, client.lock(path):
            held.set()
            await asyncio.Event().wait()

    asyncio.run(hold())


def lock_holder(directory: Path, effort: Effort) -> Result:
    """Kill processes that each hold a lock, and measure the time until another client has that lock."""
    forks = multiprocessing.get_context("fork")  # a TLS context cannot be pickled

    async def take_over(number: int) -> dict[str, float]:
        async with synod.Cell(cell.hosts, tls=cell.tls) as client, asyncio.timeout(PATIENCE_S):
            await asyncio.sleep(number * _STAGGER_S)
            holders[number].kill()
            began = time.monotonic()
            async with client.lock(f"/locks/{number}"):
                return {"seconds": time.monotonic() - began}

    async def take_over_all() -> list[dict[str, float]]:
        return await asyncio.gather(*map(take_over, range(effort.turns)))

    with TlsCell(directory) as cell:
        holders = []
        for number in range(effort.turns):
            held = forks.Event()
            holders.append(forks.Process(target=_hold, args=(cell, f"/locks/{number}", held), daemon=True))
            holders[-1].start()
            if not held.wait(PATIENCE_S):
                raise RuntimeError("a holder did not get its lock")
        return Result({"holder": asyncio.run(take_over_all())})


def key_owners(directory: Path, effort: Effort) -> Result:
    """Measure the slowest write while one of three machines with `--join` fails. In the last trial, that machine has the leader.

    A dead machine loses its network first, so that no closed connection announces its death. Callers use the other machines,
    which leaves out the time that a load balancer needs to notice. The slowest write is one that was forwarded to the dead machine.
    With `fenced=True`, new writes succeed before that one, so they have a figure of their own.
    """
    for name in ("default", "fenced"):
        (directory / name).mkdir()
    default = asyncio.run(_fail(directory / "default", _APP % "", ["instance", "machine"], effort))
    fenced = asyncio.run(_fail(directory / "fenced", _APP % ", fenced=True", ["machine"], effort))
    return Result(default | {f"fenced {case}": turns for case, turns in fenced.items()})


def _kill_instance(machine: Machine) -> None:
    """Kill only the application's process, which `synod run` then replaces."""
    assert machine.process is not None
    [pid] = (pid for pid in _family(machine.process.pid) if b"\0--fd" in Path(f"/proc/{pid}/cmdline").read_bytes())
    os.kill(pid, signal.SIGKILL)


async def _owner(address: str, key: str) -> str | None:
    """Write to a key's state, and return the machine that did so; None if the write fails."""
    status, body = await exchange(address, "PUT", f"/items/{key}", limit_s=PATIENCE_S)
    return json.loads(body) if status == 200 else None


async def _first_success_s(address: str, key: str) -> float:
    """Start writes to a key without waiting for the earlier ones, and return the time until one succeeds."""
    began, successes = time.monotonic(), []

    async def write() -> None:
        if await _owner(address, key):
            successes.append(time.monotonic() - began)

    async with asyncio.TaskGroup() as group:
        while not successes:
            group.create_task(write())
            await asyncio.sleep(_PAUSE_S)
    return successes[0]


async def _victim(cluster: Cluster, turn: int, *, is_leader: bool) -> tuple[str, str]:
    """Choose a machine and one of its keys, once every machine owns keys."""
    keys: dict[str | None, str] = {}

    async def all_own_keys() -> bool:
        nonlocal keys
        keys = {await _owner(cluster["a"].address, key): key for key in _KEYS}
        return set(keys) == set(MACHINES)

    await cluster.ready(MACHINES)
    await until(all_own_keys, "keys on every machine", every_s=0.2)
    cell = json.loads(await cluster.synod("member", "list", "--json", cell=MACHINES))
    candidates = [member for member in cell["members"] if (member["id"] == cell["leader"]) == is_leader]
    name = candidates[turn % len(candidates)]["address"].partition(":")[0]
    return name, keys[name]


async def _fail(directory: Path, app: str, faults: list[str], effort: Effort) -> dict[str, list[dict[str, float]]]:
    turns = defaultdict(list)
    async with cluster_of(directory, MACHINES, app) as cluster, asyncio.timeout(3 * PATIENCE_S):
        cluster.balancer.attempt_s = PATIENCE_S  # a caller that gives up and retries would cap the figure
        callers = Callers(cluster.balancer, _KEYS, _PAUSE_S)
        cluster.start(MACHINES, MACHINES)
        for fault in faults:
            for turn in range(effort.turns):
                name, key = await _victim(cluster, turn, is_leader=turn == effort.turns - 1)
                cluster.balancer.remove(cluster[name].address)
                async with callers.calling():
                    await asyncio.sleep(_SETTLE_S)
                    await callers.progress()
                    callers.longest_wait_s = 0.0
                    if fault == "instance":
                        _kill_instance(cluster[name])
                        await callers.progress()
                        cluster.balancer.add(cluster[name].address)
                    else:
                        with cluster.cable_cut(name):
                            cluster[name].kill()
                            survivor = cluster[min(set(MACHINES) - {name})].address
                            turns["new writes"].append({"seconds": await _first_success_s(survivor, key)})
                            await callers.progress()
                        cluster.start(name, MACHINES)
                    turns[fault].append({"seconds": callers.longest_wait_s})
        await callers.audit()
    return turns

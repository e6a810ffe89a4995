"""Three machines behind `synod proxy`, under audited writes: a script, because it enters network namespaces.

Its arguments are an empty directory and a number of rounds. Each write has an `Idempotency-Key`, and its caller sends it
once, so every retry is HAProxy's. Faults hit the cell's leader in odd rounds, and a follower in even ones. The script prints
the failed, doubled and lost writes of each event. `test_deploy_proxy.py` runs it.
"""

import asyncio
import contextlib
import json
import secrets
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from importlib import import_module
from pathlib import Path

from bench._join_load import PORT, exchange
from bench._join_machines import Cluster, cluster_of, until

from _cells import FEW_SHARDS
from _forks import preload
from deploy.deploy_join import PRELOADED, QuietChild

APP = """
import asyncio, pathlib, socket, uuid, synod
from fastapi import FastAPI
from pydantic import BaseModel
from starlette.middleware.cors import CORSMiddleware

class Note(BaseModel):
    id: str
    write: str

api = FastAPI()
app = synod.Service("shop", api)
notes = app.table("/notes/{id}", Note, index=["write"])

@api.post("/notes")
async def add(write: str):
    await notes.add(Note(id=uuid.uuid4().hex, write=write))  # a second run would add a second record
    return socket.gethostname()

@api.get("/saved")
async def saved():
    writes = []
    while found := await notes.find(order_by="write", offset=len(writes), limit=500):
        writes += [note.write for note in found]
    return writes

async def withhold(self, scope, receive, send):
    async def send_late(message):
        if message["type"] == "http.response.start" and scope["method"] == "POST":
            while pathlib.Path("hold").exists():  # committed, and not acknowledged
                pathlib.Path("held-" + scope["query_string"].decode().removeprefix("write=")).touch()
                await asyncio.sleep(0.05)
        await send(message)

    await self.app(scope, receive, send_late)

CORSMiddleware.__call__ = withhold  # unknown middleware would stop the proxy's retries
app = CORSMiddleware(app)
"""

CALLERS, PAUSE_S = 6, 0.15
PATIENCE_S = 60.0
"""A write that takes longer counts as hung."""

PROXY = "p"


class Writes:
    """The writes during one event."""

    def __init__(self, address: str) -> None:
        self.acknowledged: dict[str, str] = {}
        """The machine that ran each write."""
        self.failures: dict[str, str] = {}
        self.may_fail: set[str] = set()
        self.longest_s = 0.0
        self.is_calling = True
        self._address = address
        self._in_flight: set[str] = set()

    async def call(self) -> None:
        while self.is_calling:
            key, began = secrets.token_hex(8), time.monotonic()
            self._in_flight.add(key)
            try:
                status, body = await exchange(
                    self._address, "POST", f"/notes?write={key}", f"Idempotency-Key: {key}", limit_s=PATIENCE_S
                )
            except ConnectionError, EOFError:
                self.failures[key] = "broken"
            else:
                if status == 200:
                    self.acknowledged[key] = json.loads(body)
                else:
                    self.failures[key] = f"{status} {body[:200].decode()}"
            self._in_flight.remove(key)
            self.longest_s = max(self.longest_s, time.monotonic() - began)
            await asyncio.sleep(PAUSE_S)

    def excuse_in_transit(self, *, arrived: set[str]) -> None:
        """Let the writes fail that the proxy may be sending right now. It cannot retry those after a power loss."""
        self.may_fail = self._in_flight - arrived

    async def settled(self) -> None:
        """Wait until the writes that are in flight now have ended."""
        keys = set(self._in_flight)
        await until(lambda: keys.isdisjoint(self._in_flight), "the end of the writes in flight")

    async def served_by(self, names: str) -> None:
        """Wait for 20 writes in a row that exactly these machines have run."""
        before = len(self.acknowledged)

        def is_so() -> bool:
            latest = list(self.acknowledged.values())[before:][-20:]
            return len(latest) == 20 and set(latest) == set(names)

        await until(is_so, f"writes on {names}")


@contextlib.asynccontextmanager
async def event(cluster: Cluster, name: str, *, failures_max: float = 0) -> AsyncIterator[Writes]:
    """Write from before an event until the three machines serve again, and then compare the table with the responses."""
    writes = Writes(cluster[PROXY].address)
    async with asyncio.TaskGroup() as callers:
        for _ in range(CALLERS):
            callers.create_task(writes.call())
        await writes.served_by("abc")
        yield writes
        await cluster.voters_are("abc")
        await writes.served_by("abc")
        writes.is_calling = False
    status, body = await exchange(cluster[PROXY].address, "GET", "/saved", limit_s=PATIENCE_S)
    assert status == 200, body
    saved = Counter(json.loads(body))
    failed, doubled, lost = len(writes.failures), saved.total() - len(saved), len(writes.acknowledged.keys() - saved)
    print(
        f"{name}: {len(writes.acknowledged) + failed} writes, {failed} failed, {doubled} doubled, {lost} lost, "
        f"longest {writes.longest_s:.1f} s",
        flush=True,
    )
    assert doubled == lost == 0
    assert len(writes.failures.keys() - writes.may_fail) <= failures_max, writes.failures


def start(cluster: Cluster, names: str) -> None:
    cluster.start(names, "abc", "--name", "shop", "--instances", 1)


async def choose(cluster: Cluster, *, leader: bool) -> tuple[str, str]:
    """Return the machine that a fault shall hit, and the other two."""
    members = await cluster.voters_are("abc")
    leader_id = json.loads(await cluster.synod("member", "list", "--json", cell="abc") or "{}").get("leader")
    victim = max(members, key=lambda name: (members[name]["id"] == leader_id) == leader)
    return victim, "abc".replace(victim, "")


def withheld(cluster: Cluster, name: str) -> set[str]:
    """Return the writes whose responses a machine has withheld so far."""
    return {path.name.removeprefix("held-") for path in cluster[name].directory.glob("held-*")}


@contextlib.asynccontextmanager
async def unacknowledged_write(cluster: Cluster, name: str) -> AsyncIterator[None]:
    """Let a machine withhold the response to a committed write, so that every fault has a write that it could double."""
    hold, before = cluster[name].directory / "hold", withheld(cluster, name)
    hold.touch()
    await until(lambda: withheld(cluster, name) - before, "a withheld response")
    yield
    hold.unlink()


@contextlib.contextmanager
def partition(cluster: Cluster, victim: str, others: str) -> Iterator[None]:
    """Drop the packets between a machine and the others. The proxy still reaches all of them."""

    def nft(*rules: str) -> None:
        assert cluster[victim].launch(["; ".join(rules)], {}, cluster[victim].log, program=["nft"]).wait() == 0

    addresses = ", ".join(cluster[name].address for name in others)
    nft(
        "add table ip cut",
        "add chain ip cut in { type filter hook input priority 0; }",
        f"add rule ip cut in ip saddr {{ {addresses} }} drop",
        "add chain ip cut out { type filter hook output priority 0; }",
        f"add rule ip cut out ip daddr {{ {addresses} }} drop",
    )
    yield
    nft("delete table ip cut")


async def faults(cluster: Cluster, *, leader: bool) -> None:
    victim, others = await choose(cluster, leader=leader)
    async with event(cluster, "a kill") as writes:
        async with unacknowledged_write(cluster, victim):
            cluster.crash(victim)
        await writes.served_by(others)
        start(cluster, victim)

    victim, others = await choose(cluster, leader=leader)
    async with event(cluster, "a power loss") as writes, unacknowledged_write(cluster, victim):
        with cluster.cable_cut(victim):
            cluster.crash(victim)
            writes.excuse_in_transit(arrived=withheld(cluster, victim))
            await writes.settled()
            await writes.served_by(others)
        start(cluster, victim)

    victim, others = await choose(cluster, leader=leader)
    async with event(cluster, "a partition") as writes:
        with partition(cluster, victim, others):
            await until(lambda: cluster[victim].address not in cluster.balancer.healthy, "a failed health check")
            await writes.settled()
            await writes.served_by(others)

    async with event(cluster, "no majority", failures_max=float("inf")) as writes:
        async with unacknowledged_write(cluster, "a"):
            for name in "ab":
                cluster.crash(name)
        await until(lambda: writes.failures and not cluster.balancer.healthy, "failed writes")
        start(cluster, "ab")


async def operations(cluster: Cluster) -> None:
    async with event(cluster, "a reload"):
        reloads = [cluster[name].launch(("reload", cluster[name].process.pid), {}, cluster[name].log) for name in "abc"]
        await until(lambda: all(process.poll() is not None for process in reloads), "the end of the reloads")
        assert [process.returncode for process in reloads] == [0, 0, 0]

    async with event(cluster, "a drain") as writes:
        names = await cluster.synod("ls", "/shards/shop/instances", cell="abc")
        [instance] = [name for name in names.split() if name.startswith("a-")]
        assert await cluster.synod("services", "shop", "--drain", instance, cell="abc")
        await writes.served_by("bc")
        assert await cluster.synod("services", "shop", "--resume", instance, cell="abc")

    async with event(cluster, "a fourth machine") as writes:
        start(cluster, "d")
        await writes.served_by("abcd")
        await cluster.stop("d")


async def main(directory: Path, rounds: int) -> None:
    async with cluster_of(directory, "abcd" + PROXY, FEW_SHARDS + APP) as cluster:
        start(cluster, "abc")
        await cluster.ready("abc")
        proxy, login = cluster[PROXY], {"SYNOD_SECRET": cluster.secret, "SYNOD_CELL": "a,b,c"}
        proxy.process = proxy.launch(("proxy", "shop", "--host", "0.0.0.0", "--port", PORT), login, proxy.log)
        await until(lambda: "Ctrl-C" in proxy.log.read_text(), "the proxy")
        for number in range(1, rounds + 1):
            await operations(cluster)
            await faults(cluster, leader=number % 2 == 1)
        assert proxy.log.read_text().count("started HAProxy") == 1
        assert "responds to its health check with" not in proxy.log.read_text()


if __name__ == "__main__":
    for module in (*PRELOADED, "fastapi"):
        import_module(module)
    preload()
    subprocess.Popen = QuietChild
    asyncio.run(main(Path(sys.argv[1]), int(sys.argv[2])))

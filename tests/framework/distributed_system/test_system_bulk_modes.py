"""`write_many` and `items` work wherever named nodes run, and at the limits of a frame."""

import asyncio
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

import synod
from _cells import Replica
from _peers import JVM, ZooKeeper
from _waiting import PATIENCE_S, wait_until
from framework.distributed_system.system_clients import client, has_marker
from framework.distributed_system.system_twins import NODES, opened
from framework.state.simulated_service import repeatable_writes
from releases import previous_source
from synod.admin import AdminClient, ReplicaEndpoint
from synod.base import SECOND
from synod.certs import Secret
from synod.formats.state import Layout
from synod.framework.distributed_system.backends import _choice, _edge
from synod.framework.state.cell._key_sweep import KeySweep
from synod.server import free_ports
from synod.sim import Simulation
from synod.tools.backup import CellBackups, open_output, read_selection, restore_online, verify
from tools.sim.site_world import PLAN, SITE, cut, site, with_site

VALUES = {f"sku/{number:03}": number for number in range(150)}

UNDER_GEVENT = """
from gevent import monkey; monkey.patch_all()
import gevent, synod

with synod.DistributedSystem(["a", "b", "c"], join=False) as system:
    def load(prefix):
        with system.lock(f"{prefix}/0"):
            system.write_many(values := {f"{prefix}/{number}": number for number in range(150)})
        assert dict(system.items(prefix)) == values

    gevent.joinall([gevent.spawn(load, prefix) for prefix in "ab"], raise_error=True)
"""

PREVIOUS_HOLDER = """
import select, sys, time, synod

with synod.DistributedSystem(["a", "b", "c"], sys.argv[1], namespace=sys.argv[2], session_timeout_ms=30_000) as system:
    number = 0
    while not select.select([sys.stdin], [], [], 0.05 * (number % 4))[0]:
        number += 1
        with system.lock(key := f"sku/{number % 150:03}", timeout=60):
            before = system.read(key)
            time.sleep(0.05)
            assert system.read(key) == before, "a value has changed under its lock"
        system.write("own", number, timeout=60)
    assert dict(system.items("sku/")) == {f"sku/{number:03}": "last" for number in range(150)}
"""

TYPED = """
from typing import Any, assert_type
from uuid import uuid4

import synod


async def main(blocking: synod.DistributedSystem, system: synod.AsyncDistributedSystem) -> None:
    prices: dict[str, int] = {"tea": 5}
    declared: dict[str | int, list[int]] = {17: []}
    blocking.write_many(prices, ttl_s=30)
    blocking.write_many(declared)
    blocking.write_many({})
    blocking.write_many({"tea": 5, 17: "text", b"raw": None, uuid4(): [1]}, timeout=5)
    await system.write_many(prices)
    await system.write_many({"tea": 5, 17: "text"})
    assert_type(blocking.items("t"), list[tuple[str | Any, Any]])
    assert_type(await system.items(), list[tuple[str | Any, Any]])
"""


@pytest.fixture(scope="module", params=["synod", pytest.param("zookeeper", marks=pytest.mark.requires("zookeeper"))])
def hosts(request, tmp_path_factory):
    """ZooKeeper has lifetimes only with an option."""
    if request.param == "synod":
        yield request.getfixturevalue("local_hosts")
        return
    options = (*JVM, "-Dzookeeper.extendedTypesEnabled=true")
    with ZooKeeper(tmp_path_factory.mktemp("zookeeper"), 1, jvm=options) as server:
        yield server.hosts


@pytest.mark.slow
@pytest.mark.parametrize("ttl_s", [None, 600])
async def test_the_longest_keys_and_the_largest_values_may_exceed_a_frame(hosts, unique, ttl_s):
    keys = [f"{number:02}".ljust(64 << 10, "k") for number in range(20)]
    async with synod.AsyncDistributedSystem(NODES, hosts, namespace=unique) as system:
        for letter in "vw":
            await system.write_many(values := dict.fromkeys(keys, letter * 65_000), ttl_s=ttl_s)
            assert await system.items() == [*values.items()]
        await system.write_many(dict.fromkeys(keys), ttl_s=ttl_s)
        assert await system.items() == []


@pytest.mark.slow
async def test_items_omits_an_expired_key_whose_znode_may_remain(hosts, unique, monkeypatch):
    async def has_expired():
        return await system.read("brief") is None

    monkeypatch.setattr(KeySweep, "run", lambda _: asyncio.Event().wait())
    async with synod.AsyncDistributedSystem(NODES, hosts, namespace=unique) as system:
        await system.write_many({"renewed": 1}, ttl_s=1)
        await system.write_many({"renewed": 1})
        await system.write_many({"brief": 1}, ttl_s=1)
        await system.write_many({"long": 1}, ttl_s=600)
        await wait_until(has_expired)
        assert await system.items() == [("long", 1), ("renewed", 1)]


@pytest.mark.slow
@pytest.mark.parametrize("event", ["a late lock", "a new namespace"])
async def test_a_server_rejects_a_batch_whose_marker_is_outdated(hosts, unique, event):
    async def lock_first(send):
        if event == "a new namespace":
            [marker] = await other.cell.children(namespace)
            await other.cell.multi([synod.Delete(f"{namespace}/{marker}"), synod.Delete(namespace)])
        await lock.acquire()
        return await send()

    namespace = f"/locks/{unique}"
    async with client(hosts, namespace=unique, lock_timeout=PATIENCE_S) as ours, client(hosts) as other:
        lock, ours.intercepts = other.cell.lock(f"{namespace}/late"), [lock_first]
        writing = asyncio.create_task(ours.system.write_many({"late": 1} | VALUES))
        await wait_until(lambda: ours.system.keys("sku/"))
        assert await ours.read("late") is None
        await lock.release()
        await writing
        assert await ours.system.items() == [("late", 1), *VALUES.items()]
        assert has_marker(ours.transactions[0])


@pytest.mark.slow
@pytest.mark.parametrize("is_default", [False, True], ids=["ttl_s", "state_ttl_s"])
async def test_the_keys_of_a_batch_expire_and_their_znodes_are_deleted(hosts, unique, is_default):
    async def are_deleted():
        async with client(hosts, namespace=unique) as sweeper:  # on ZooKeeper, a start sweeps without pauses
            paths = [Layout(f"system:{unique}").key_path(key) for key in VALUES]
            return not any(await asyncio.gather(*map(sweeper.cell.exists, paths)))

    async with client(hosts, namespace=unique) as ours:
        await ours.system.write_many(dict.fromkeys([*VALUES][::2], "permanent"))
    async with client(hosts, namespace=unique, state_ttl_s=1 if is_default else None) as ours:
        await ours.system.write_many(
            VALUES | {"long": 1}, ttl_s={"long": 600} | ({} if is_default else dict.fromkeys(VALUES, 1))
        )
        assert [*map(has_marker, ours.transactions)] == [True]
    await wait_until(are_deleted, every_s=0.5)
    async with client(hosts, namespace=unique) as ours:
        assert await ours.system.items() == [("long", 1)]


@pytest.mark.slow
@pytest.mark.requires("previous-release")
async def test_batches_respect_the_locks_of_the_previous_release_which_reads_their_values(hosts, unique):
    command = [sys.executable, "-c", PREVIOUS_HOLDER, hosts, unique]
    environment = os.environ | {"PYTHONPATH": str(previous_source())}
    holder = await asyncio.create_subprocess_exec(*command, env=environment, stdin=subprocess.PIPE)
    try:
        async with client(hosts, namespace=unique, lock_timeout=PATIENCE_S) as ours:
            await wait_until(lambda: ours.read("own"))
            number = 0
            while holder.returncode is None and await ours.read("own") < 12:
                number += 1
                await ours.system.write_many(dict.fromkeys(VALUES, number), ttl_s=600 if number % 3 else None)
            await ours.system.write_many(dict.fromkeys(VALUES, "last"), ttl_s=600)
            assert any(map(has_marker, ours.transactions))
    finally:
        holder.stdin.close()
        assert await holder.wait() == 0


@pytest.mark.slow
async def test_a_marker_is_no_lock_and_no_part_of_a_restore(tmp_path):
    async def look_at_the_marker(send):
        [marker] = await ours.cell.children("/locks/default")
        command = [sys.executable, "-m", "synod", "locks", "--json", "--cell", replica.hosts]
        shown = json.loads(await asyncio.to_thread(subprocess.check_output, command))
        seen.append((marker.startswith("%marker-"), shown["locks"], shown["idle"], dict(await ours.system.locks)))
        with open_output(file, force=False, warn=warnings.append) as output:
            backups.take(output)
        return await send()

    seen, warnings, file = [], [], str(tmp_path / "backup.synod")
    reports = {"warn": warnings.append, "progress": lambda _: None}
    with Replica(tmp_path) as replica:
        endpoint = ReplicaEndpoint(1, f"127.0.0.1:{replica.http_port}", leads=True)
        backups = CellBackups(replicas=[endpoint], connect=AdminClient, timeout=PATIENCE_S, **reports)
        async with client(replica.hosts) as ours:
            ours.intercepts = [look_at_the_marker]
            await ours.system.write_many(VALUES)
            assert (seen, verify(file).damage) == ([(True, [], 0, {})], [])
            await restore_online(
                ours.cell, read_selection(file, below="/locks", warn=warnings.append), force=True, **reports
            )
            assert await ours.cell.children("/locks/default") == []


@pytest.mark.slow
async def test_nodes_inside_the_process_trace_and_keep_the_values_and_need_a_majority(twin, tmp_path, capsys):
    async with opened(twin, data_dir=tmp_path, trace=True) as system:
        capsys.readouterr()
        await system.write_many(VALUES)
        trace = capsys.readouterr().out
        assert ("write 'sku/000' = 0" in trace, "and 146 more" in trace, "marker" in trace) == (True, True, False)
    async with opened(twin, data_dir=tmp_path) as system:
        assert await system.items() == [*VALUES.items()]
        for node in NODES[:2]:
            await system.stop_node(node)
        with pytest.raises(synod.Unavailable):
            await system.write_many(VALUES)
        with pytest.raises(synod.Unavailable):
            await system.items()


@pytest.mark.slow
def test_machines_store_and_list_the_values(tmp_path, monkeypatch):
    monkeypatch.setenv("SYNOD_SECRET", Secret.new(time.time()).reveal())
    with synod.DistributedSystem([f"127.0.0.1:{free_ports(3)[0]}"], data_dir=tmp_path) as system:
        system.write_many(VALUES, timeout=PATIENCE_S)
        assert system.items("sku/") == [*VALUES.items()]


@pytest.mark.slow
def test_greenlets_use_their_own_locks():
    subprocess.run([sys.executable, "-c", UNDER_GEVENT], check=True, timeout=PATIENCE_S)


@pytest.mark.slow
def test_an_offline_edge_site_lists_the_values_that_have_not_expired_and_refuses_writes(monkeypatch):
    async def script():
        async with synod.AsyncDistributedSystem(NODES) as system:
            await wait_until(lambda: system._connection.backend.locks, every_s=0.1)
            await system.write_many(VALUES)
            await system.write_many({"brief": 1}, ttl_s=15)
            assert await system.items() == [("brief", 1), *VALUES.items()]
            cut(world, told=True)
            await wait_until(lambda: system.age > 20, every_s=0.1)
            assert await system.items() == [*VALUES.items()]
            with pytest.raises(synod.Unavailable, match="can only read"):
                await system.write_many({"new": 1})

    async def start():
        tasks.append(asyncio.create_task(script()))
        await asyncio.wait(tasks)

    local, tasks, world = f"replica-{SITE}:2181", [], with_site(0, PLAN)
    monkeypatch.setenv("SYNOD_CELL", local)
    monkeypatch.setattr(_edge, "connect_or_local", lambda _, **options: synod.connect(local, **options))
    monkeypatch.setattr(_choice, "is_at_edge", lambda: True)
    simulation = Simulation(world)
    with repeatable_writes(0, [SimpleNamespace(world=simulation)]) as patch:
        patch.setattr("time.time", lambda: site(world).wall_ms() / 1000)
        simulation.process(start)
        while not (tasks and tasks[0].done()):
            assert world.now < 300 * SECOND, "the script hangs"
            world.run(world.now + SECOND)
    tasks[0].result()


@pytest.mark.slow
@pytest.mark.thorough
def test_a_hundred_thousand_keys(hosts, unique):
    values = {f"sku/{number:06}": number for number in range(100_000)}
    with synod.DistributedSystem(NODES, hosts, namespace=unique) as system:
        system.write_many(values)
        assert system.items() == [*values.items()]


@pytest.mark.slow
def test_a_type_checker_accepts_any_mix_of_keys(tmp_path):
    (tmp_path / "program.py").write_text(TYPED)
    command = [sys.executable, "-m", "mypy", str(tmp_path / "program.py")]
    root = Path(__file__).parents[3]  # for the package's configuration and cache
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout

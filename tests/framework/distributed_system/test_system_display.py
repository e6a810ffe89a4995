"""What `locks`, `nodes`, the `repr`s and the trace of a system show is what has happened."""

import asyncio
import copy
import os
import re
import runpy
import time
from types import SimpleNamespace

import pytest

import synod
from _cells import PATIENCE_S, wait_for
from _docs import ROOT, example, page
from synod import DistributedSystem, Request
from synod.base import UserError
from synod.certs import Secret
from synod.server import free_ports
from synod.server.embedded._paxos_trace import PaxosTrace, Tap
from synod.service import AsyncDistributedSystem

NAMES = ["node1", "node2", "node3"]


def who(text, step):
    return set(re.findall(rf"^(\S+) +{step}", text, flags=re.MULTILINE))


def leader_of(system):
    return wait_for(lambda: next((node.name for node in system.nodes if node.role == "leader"), None), "a leader")


def test_the_trace_follows_an_election_a_write_and_a_recovery(capsys):
    with DistributedSystem(NAMES, trace=True) as system:
        failed = leader_of(system)
        others = set(NAMES) - {failed}
        assert failed in who(capsys.readouterr().out, "leads")
        system.stop_node(failed)
        assert system.process_request(Request("write", "stock", 5))
        text = capsys.readouterr().out.partition(f"{failed}  stops\n")[2]
        assert who(text, "") == who(text, "(?:asks to lead|promises)") == others
        assert leader_of(system) in who(text, "leads")
        slot = int(re.findall(r"proposes slot (\d+): write 'stock' = 5", text)[-1])
        before, after = text.split(f"commits slot {slot} with 2 of 3 votes")
        assert who(before, f"votes for slot {slot}$") == others
        assert leader_of(system) in who(after, "applies")
        assert who(text[text.index(f"proposes slot {slot}:") :], "applies") == others
        assert {node.name for node in system.nodes if node.applied >= slot} == others
        assert f"{failed} (stopped)" in repr(system)

        system.start_node(failed)
        text = capsys.readouterr().out
        assert failed in who(text, "fetches") & who(text, "applies")
        assert all(node.applied >= slot for node in system.nodes)


async def test_the_trace_omits_reads_and_leaves_nothing_behind_when_off(capsys, monkeypatch):
    async with AsyncDistributedSystem([1]) as system:
        system.trace = True
        await system.process_request(Request("write", "库存", b"x"))
        await system.process_request(Request("read", "库存"))
        assert re.sub(r"slot \d+", "slot N", capsys.readouterr().out).splitlines() == [
            "1  proposes slot N: write '库存' = b'x'",
            "1  votes for slot N",
            "1  commits slot N with 1 of 1 votes",
            "1  applies slot N",
        ]
        async with await system.get_lock("a/b"):
            assert "join the lock queue of 'a/b'" in capsys.readouterr().out
        assert "leave the lock queue of 'a/b'" in capsys.readouterr().out
        system.trace = False
        monkeypatch.setattr(Tap, "ready", None)
        assert await system.process_request(Request("write", "k", 1))
        assert capsys.readouterr().out == ""


def test_a_follower_that_lags_when_the_trace_begins_shows_only_the_traced_slot():
    follower = SimpleNamespace(
        id=3,
        tree=SimpleNamespace(slot=39),
        paxos=SimpleNamespace(role="follower", chosen_mark=39),
        persisted=lambda *_: None,
    )
    trace = PaxosTrace({"node3": 3}, lambda _: [])
    tap = Tap(follower, trace)
    trace.proposals[41] = object()
    follower.tree.slot = 42
    tap.persisted(1, 0)
    assert list(trace.lines) == ["node3  applies slot 41"]


@pytest.mark.parametrize("kind", [DistributedSystem, AsyncDistributedSystem])
def test_a_trace_that_would_show_nothing_is_refused(kind):
    with pytest.raises(UserError, match="can be traced"):
        kind(NAMES, cell="local", trace=True)


async def test_locks_shows_the_holders_and_waiters_of_other_systems():
    with synod.local() as cell, DistributedSystem(NAMES, cell.hosts) as other:
        assert other.locks == {}
        async with AsyncDistributedSystem(NAMES, cell.hosts) as system:
            asyncio.current_task().set_name("counter")
            held = [await system.get_lock(key) for key in (17, "库存/1", "", b"\xff", "long" * 100)]
            for table in (other.locks, system.locks, await system.locks):
                assert [table[lock.key].fencing_token for lock in held] == [lock.fencing_token for lock in held]
                assert len(dict(table)) == len(held)
                assert f"counter (pid {os.getpid()} " in table["17"].holder
                assert "库存/1" in repr(table)
            waiter = asyncio.create_task(asyncio.to_thread(other.get_lock, 17, PATIENCE_S))
            await asyncio.to_thread(wait_for, lambda: other.locks[17].waiting == 1, "a waiter")
            await system.release_lock(17)
            assert repr(held[0]) == f"<KeyLock 17, fencing token {held[0].fencing_token}, released>"
            assert (await waiter).fencing_token == (await system.locks)[17].fencing_token
            assert 17 not in system.locks
            assert [node.role for node in copy.deepcopy(system.nodes)] == [None] * 3
        assert repr(system) == "<AsyncDistributedSystem of node1, node2, node3; not open>"


@pytest.mark.slow
async def test_a_machine_reports_its_role_and_progress(tmp_path, monkeypatch):
    monkeypatch.setenv("SYNOD_SECRET", Secret.new(time.time()).reveal())
    names = [f"127.0.0.1:{free_ports(3)[0]}"]
    with pytest.raises(UserError, match="a number names no machine"):
        AsyncDistributedSystem([1, 2, 3])
    with DistributedSystem(names, data_dir=tmp_path) as system:
        assert leader_of(system) == names[0]
        before = wait_for(lambda: system.nodes[0].applied, "a status")
        async with AsyncDistributedSystem(names, data_dir=tmp_path) as second, asyncio.timeout(PATIENCE_S):
            while ((await second.nodes)[0].applied or 0) <= before:  # noqa: ASYNC110 -- its sessions take slots
                await asyncio.sleep(0.01)


@pytest.mark.parametrize("nodes", [range(2), {1: 2, 2: 1}, ["节点1", "节点2"], ["Node1", "node-b"]])
def test_numbers_and_placeholders_are_nodes_without_a_warning(nodes, caplog):
    with DistributedSystem(nodes) as system:
        assert "inside this process" not in caplog.text
        assert [node.name for node in system.nodes] == list(map(str, nodes))
        system.get_lock("k")
        system.stop_node(next(iter(nodes)))
        assert list(system.locks) == ["k"]  # even without a majority


@pytest.mark.slow
def test_the_tour_runs(capsys):
    runpy.run_path(str(ROOT / "examples" / "paxos_tour.py"))
    text = capsys.readouterr().out
    for part in (
        "commits slot",
        "tries once: None",
        "rival_0 (pid",
        "leads with",
        "fetches",
        "becomes a voter",
        "value=4, node='node4'",
        "'node1': 50, 'node2': 30",
    ):
        assert part in text
    assert all(f"RequestOutcome(handled=True, value=4, node='{name}')" in text for name in NAMES)


def test_the_tutorial_prints_what_it_shows(capsys):
    exec(example(page("start/distributed-system"), "system-trace"), {})
    text = capsys.readouterr().out
    assert who(text, "applies") == set(NAMES)
    assert re.search(r"write 'sku-17' = 5.*role +applied.*leader.*report  MainThread", text, flags=re.DOTALL)


def test_the_trace_shows_why_a_new_lock_takes_several_slots(capsys):
    with DistributedSystem([1], trace=True) as system:
        assert system.get_lock("k")
        steps = "; ".join(re.findall(r"proposes slot \d+: (.*)", capsys.readouterr().out))
    assert steps.startswith("try to create the missing lock queue of 'k'; try to join the lock queue of 'k'; ")
    assert steps.endswith("create the missing lock queue of 'k'; try to join the lock queue of 'k'")


def test_locking_a_key_twice_names_the_cures(caplog):
    with DistributedSystem([1]) as system:
        assert system.get_lock("k")
        assert system.get_lock("k") is None
    assert "release it first, or pass reentrant=True" in caplog.text

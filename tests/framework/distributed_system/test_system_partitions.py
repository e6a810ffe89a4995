"""`isolate` makes a real partition, which `leader`, `copies`, `nodes` and the trace show."""

import ast
import asyncio
import inspect
from unittest import mock

import pytest

import synod
from _docs import example, page
from _waiting import cancel_after, wait_for, wait_until
from framework.distributed_system.system_twins import NODES, opened
from synod.server import _run, _warnings


def test_the_tour_shows_that_only_the_old_leader_is_stale(capsys):
    exec(example(page("start/distributed-system"), "system-partition"), {})
    old, new, during, after = capsys.readouterr().out.replace("the leader is ", "").splitlines()
    assert new in set(NODES) - {old}
    assert ast.literal_eval(during) == dict.fromkeys(NODES, 6) | {old: 5}
    assert ast.literal_eval(after) == dict.fromkeys(NODES, 6)


@pytest.mark.slow
async def test_the_majority_serves_whichever_node_is_cut_off(twin, capsys):
    async with opened(twin, join=False, trace=True) as system, system.lock("kept"):
        for before, name in zip([None, *NODES], NODES, strict=False):
            async with system.isolate(name):
                await system.write("k", name)
                assert [await system.read("k") for _ in NODES] == [name] * 3
                assert await system.copies("k") == dict.fromkeys(NODES, name) | {name: before}
                assert [node.name for node in system.nodes if node.state == "isolated"] == [name]
                assert system.leader not in (name, None)
                trace = capsys.readouterr().out.split(f"{name}  is cut off")[1]
                assert f"{name}  votes" not in trace
            assert await system.copies("k") == dict.fromkeys(NODES, name)


async def test_a_minority_refuses_and_an_error_ends_the_partition(twin):
    async def partition():
        async with system.isolate("node1", system.nodes[1]):
            assert (system.leader, await system.copies("k")) == (None, dict.fromkeys(NODES, 1))
            for change in (system.add_node("node4"), system.remove_node("node1")):
                with pytest.raises(synod.UserError, match="during isolate"):
                    await change
            for nodes, text in ((["node3"], "isolated already"), ([system.leader], "needs the names"), ([], "needs")):
                with pytest.raises(synod.UserError, match=text):
                    async with system.isolate(*nodes):
                        pass
            await system.write("k", 2)

    async with opened(twin, join=False) as system:
        await system.write("k", 1)
        with pytest.raises(synod.NotApplied, match=r"1 of 3 nodes reachable.*isolated node1, node2"):
            await partition()
        assert await system.update("k", str) == "1"


def test_the_leader_is_known_right_after_a_crash_and_a_restarted_node_stays_isolated():
    with synod.DistributedSystem(NODES, join=False) as system:
        system.stop_node(old := system.leader)
        assert system.leader in system.copies("k").keys() == set(NODES) - {old}
        with system.isolate(old):
            system.start_node(old)
            system.write("k", 1)
            assert system.copies("k")[old] is None


async def test_a_canceled_isolate_leaves_no_partition():
    async def partition():
        async with system.isolate(system.leader):
            await asyncio.Future()

    async with synod.AsyncDistributedSystem(NODES, join=False) as system:
        task = asyncio.create_task(partition())
        await wait_until(lambda: "isolated" in repr(system), every_s=0)
        assert await cancel_after(task, 0)
        assert {node.state for node in system.nodes} == {"up"}


def test_a_configured_cell_has_no_partition_to_show(local_hosts):
    with synod.DistributedSystem(NODES, local_hosts) as system:
        for call in (lambda: system.leader, lambda: system.copies("k"), system.isolate("node1").__enter__):
            with pytest.raises(synod.UserError, match="inside this process"):
                call()


def test_a_system_without_a_leader_can_be_inspected_and_mocked(local_hosts):
    """Both read every property, and skip only one that raises `AttributeError`."""
    with synod.DistributedSystem(NODES, local_hosts) as system:
        assert "read" in dict(inspect.getmembers(system))
        assert callable(mock.create_autospec(system).read)


def test_stopped_nodes_cause_no_advice_on_ports_and_backups(monkeypatch, caplog):
    hosts, host_warnings = [], _run.host_warnings
    monkeypatch.setattr(_warnings, "CHECK_S", 0.01)
    monkeypatch.setattr(_warnings, "UNREACHABLE_S", 0.0)

    def spy(host, **options):
        if host.unreachable.reasons():
            hosts.append(host)
        return host_warnings(host, **options)

    with synod.DistributedSystem(NODES, join=False) as system:
        system.stop_node("node1")
        system.stop_node("node2")
        monkeypatch.setattr(_run, "host_warnings", spy)
        wait_for(lambda: hosts, "a check after a failed connection")
    assert not [message for message in caplog.messages if "reach" in message]

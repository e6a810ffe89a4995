"""Nodes, weights and the policy change while requests run. Each test that takes `make` runs against both classes."""

import asyncio
import contextlib
import copy
import inspect
import operator
import pickle
import shutil
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from _cells import PATIENCE_S, wait_for
from framework.distributed_system.system_requests import read, write
from synod import DistributedSystem
from synod.base import DataDirError, NotApplied, UserError
from synod.framework.distributed_system.replicas import OwnCell
from synod.server._peer_troubles import Rejections
from synod.server.embedded import _member_changes
from synod.service import AsyncDistributedSystem

NAMES = ["node1", "node2", "node3"]


class Driven:
    """An `AsyncDistributedSystem` on its own event loop, with the interface of the blocking class."""

    def __init__(self, *args, **options):
        loop = asyncio.new_event_loop()
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        vars(self).update(system=AsyncDistributedSystem(*args, **options), loop=loop, thread=thread)
        self.start()

    def __setattr__(self, name, value):
        setattr(self.system, name, value)

    def __getattr__(self, name):
        if not inspect.ismethod(method := getattr(self.system, name)):
            return method

        async def call(*args, **options):
            result = method(*args, **options)
            return await result if inspect.isawaitable(result) else result

        return lambda *args, **options: asyncio.run_coroutine_threadsafe(call(*args, **options), self.loop).result()

    def close(self):
        if not self.loop.is_closed():
            self.__getattr__("close")()
            self.loop.call_soon_threadsafe(self.loop.stop)
            self.thread.join()
            self.loop.close()


@pytest.fixture(params=[DistributedSystem, Driven], ids=["blocking", "asyncio"])
def make(request):
    with contextlib.ExitStack() as stack:
        yield lambda *args, **options: stack.enter_context(
            contextlib.closing(request.param(*args, lock_timeout=PATIENCE_S, **options))
        )


def copies(system, key):
    return {(outcome := read(system, key)).node: outcome.value for _ in range(2 * len(system.nodes))}


def served(system, count):
    return Counter(read(system, "key").value for _ in range(count))


def leader(system):
    wait_for(lambda: [node.role for node in system.nodes].count("leader") == 1, "a leader")
    return next(node.name for node in system.nodes if node.role == "leader")


def a(_):
    return "a"


def b(_):
    return "b"


def c(_):
    return "c"


@contextlib.contextmanager
def traffic(system):
    """Hold a lock, and check in another thread that each write succeeds and is read back."""
    done = threading.Event()

    def count():
        number = 0
        while not done.is_set():
            number += 1
            assert write(system, "count", number)
            assert read(system, "count").value == number
        return number

    lock = system.get_lock("held")
    with ThreadPoolExecutor(1) as pool:
        counting = pool.submit(count)
        try:
            yield
        finally:
            done.set()
        assert counting.result() > 1
        assert pool.submit(system.get_lock, "held", timeout=0).result() is None
    assert system.release_lock(lock)


@pytest.mark.slow
def test_three_nodes_grow_to_five_survive_two_failures_and_shrink(make, tmp_path, caplog):
    system = make(NAMES, data_dir=tmp_path)
    write(system, "old", 1)
    with traffic(system):
        system.add_node("node4")
        system.add_node("node5")
        system.stop_node("node1")
        system.stop_node("node2")
        assert write(system, "new", 2)
        system.remove_node("node1")
        system.start_node("node2")  # it has missed the removal
        system.remove_node("node3")
    assert copies(system, "old") == {"node2": 1, "node4": 1, "node5": 1}
    assert not [record.message for record in caplog.records if record.levelname == "ERROR"]
    system.close()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["node2", "node4", "node5", "nodes.json"]
    with pytest.raises(DataDirError, match="holds the data of the nodes node2, node4, node5"):
        DistributedSystem(NAMES, data_dir=tmp_path)
    system = make(["node5", "node4", "node2"], data_dir=tmp_path)
    system.stop_node("node2")
    assert copies(system, "new") == {"node4": 2, "node5": 2}


@pytest.mark.slow
def test_locks_and_requests_outlive_every_original_node_and_leader(make):
    system = make(["node1"])
    with traffic(system):
        for name in ("node2", "node3", "node1"):
            old = leader(system)
            system.add_node(name)
            system.remove_node(old)
            assert leader(system) == name


@pytest.mark.slow
def test_the_trace_shows_that_a_node_catches_up_and_then_votes(make, capsys):
    system = make(NAMES)
    write(system, "key", 1)
    system.trace = True
    system.add_node("node4")
    write(system, "key", 2)
    system.remove_node("node4")
    lines = [line for line in capsys.readouterr().out.splitlines() if line.startswith("node4")]
    steps = ["joins without a vote", "fetches", "a majority is now 3 of 4", "votes for slot", "is removed"]
    places = [next(i for i, line in enumerate(lines) if step in line) for step in steps]
    assert places == sorted(places)


@pytest.mark.slow
def test_a_removal_that_would_end_the_majority_is_refused(make, monkeypatch):
    system = make(NAMES)
    system.stop_node("node3")
    monkeypatch.setattr(_member_changes, "STEP_S", 0)  # a removal that has begun fails at once, instead of waiting
    with pytest.raises(UserError, match="would end the majority"):
        system.remove_node("node1")
    assert write(system, "key", 1)
    assert copies(system, "key") == {"node1": 1, "node2": 1}


@pytest.mark.slow
def test_an_unsafe_change_is_refused_and_changes_nothing(make, tmp_path):
    system = make(NAMES, data_dir=tmp_path)
    (tmp_path / "photos").mkdir()
    (tmp_path / "photos" / "cat.tmp").touch()
    system.stop_node("node3")
    for method, arguments, message in [
        (system.remove_node, ["node9"], "there is no node"),
        (system.add_node, ["node3"], "already a node"),
        (system.add_node, [a], "'a' cannot join named nodes"),
        (system.add_node, ["db:2181"], "looks like an address"),
        (system.add_node, ["node4", -1], "non-negative"),
        (system.add_node, ["photos"], "is not empty"),
    ]:
        with pytest.raises(UserError, match=message):
            method(*arguments)
    assert write(system, "key", 1)
    system.stop_node("node2")
    for method, name in [(system.add_node, "node4"), (system.remove_node, "node3")]:
        with pytest.raises(NotApplied, match="no majority"):
            method(name)
    assert [node.name for node in system.nodes] == NAMES
    assert (tmp_path / "photos" / "cat.tmp").exists()


@pytest.mark.slow
def test_a_node_that_lost_its_data_is_replaced(tmp_path):
    with DistributedSystem(NAMES, data_dir=tmp_path) as system:
        write(system, "key", 1)
    shutil.rmtree(tmp_path / "node1")
    with DistributedSystem(NAMES, data_dir=tmp_path) as system:
        system.remove_node("node1")
        system.add_node("node1")
        system.stop_node("node2")
        assert copies(system, "key") == {"node1": 1, "node3": 1}


CRASH = """
import os, sys
from synod import DistributedSystem, Request
from synod.server.embedded._member_changes import MemberChanges
from synod.server.embedded._roster import Roster

directory, step = sys.argv[1:]
original = getattr(MemberChanges, step, None)

async def crash_after(*args):
    await original(*args)
    os._exit(9)

system = DistributedSystem(["node1"], data_dir=directory)
system.process_request(Request("write", "key", 1))
if original:
    setattr(MemberChanges, step, crash_after)
system.add_node("node2")
if not original:
    save = Roster.save
    Roster.save = lambda *args: (save(*args), os._exit(9))
system.remove_node("node1")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "names"),
    [
        ("add", ["node1", "node2"]),
        ("promote", ["node1"]),
        ("decide", ["node2"]),
        ("remove", ["node2"]),
        ("remove", ["node1", "node2"]),
    ],
)
def test_a_data_dir_opens_with_either_list_after_a_crash_in_a_change(tmp_path, step, names):
    crashed = subprocess.run([sys.executable, "-c", CRASH, tmp_path, step], timeout=4 * PATIENCE_S, check=False)
    assert crashed.returncode == 9
    for _ in range(2):
        with DistributedSystem(names, data_dir=tmp_path) as system:
            assert copies(system, "key") == dict.fromkeys(names, 1)
        assert sorted(path.name for path in tmp_path.iterdir()) == [*names, "nodes.json"]


@pytest.mark.slow
def test_the_old_list_opens_until_a_new_node_serves(tmp_path, monkeypatch):
    """A crash while `add_node` waits for the new node's first response leaves a directory that the old list opens."""
    wait_serving = OwnCell._wait_serving

    async def copy_as_a_crash_would(cell):
        await wait_serving(cell)
        stored.append((tmp_path / "nodes.json").read_bytes())

    stored = []
    with DistributedSystem(["node1"], data_dir=tmp_path) as system, monkeypatch.context() as patch:
        write(system, "key", 1)
        patch.setattr(OwnCell, "_wait_serving", copy_as_a_crash_would)
        system.add_node("node2")
    with pytest.raises(DataDirError, match="holds the data of the nodes node1, node2"):
        DistributedSystem(["node1"], data_dir=tmp_path)
    (tmp_path / "nodes.json").write_bytes(*stored)
    with DistributedSystem(["node1"], data_dir=tmp_path) as system:
        assert copies(system, "key") == {"node1": 1}


@pytest.mark.slow
def test_removing_a_running_node_logs_no_advice_to_stop_it(caplog, monkeypatch):
    """The removed replica reconnects until it is stopped. Its rejection is expected, and the user has nothing to do."""
    note, remove, rejected = Rejections.note, _member_changes.MemberChanges.remove, threading.Event()

    def note_and_tell(rejections, peer, reason):
        note(rejections, peer, reason)
        if "was removed" in reason:
            rejected.set()

    async def remove_and_linger(changes, id_):
        await remove(changes, id_)
        assert await asyncio.to_thread(rejected.wait, PATIENCE_S)

    monkeypatch.setattr(Rejections, "note", note_and_tell)
    monkeypatch.setattr(_member_changes.MemberChanges, "remove", remove_and_linger)
    with DistributedSystem(NAMES) as system:
        system.remove_node(leader(system))
    assert "was removed" not in caplog.text


@pytest.mark.slow
def test_an_item_of_nodes_can_be_stopped_and_started(make):
    system = make(["node1"])
    system.stop_node(system.nodes[0])
    assert system.nodes[0].state == "stopped"
    system.start_node(system.nodes[0])
    assert write(system, "key", 1)


@pytest.mark.slow
def test_a_canceled_change_finishes():
    async def main():
        async with AsyncDistributedSystem(["node1"]) as system:
            adding = asyncio.create_task(system.add_node("node2"))
            await asyncio.sleep(0)
            adding.cancel()
            await system.remove_node("node1")
            assert [node.name for node in system.nodes] == ["node2"]

    asyncio.run(main())


def test_functions_come_and_go(make):
    system = make([a, b], cell="local")
    system.add_node(c)
    assert served(system, 6) == {"a": 2, "b": 2, "c": 2}
    assert (c in system.nodes, "c" in system.nodes, "d" in system.nodes) == (True, True, False)
    system.remove_node(a)
    system.remove_node(system.nodes[0])
    assert served(system, 2) == {"c": 2}
    assert system.nodes[0].requests == 4
    with pytest.raises(UserError, match="the only node"):
        system.remove_node("c")


def test_a_removed_function_finishes_its_write(make):
    entered, may_return = threading.Event(), threading.Event()

    async def slow(_):
        entered.set()
        await asyncio.to_thread(may_return.wait, PATIENCE_S)

    system = make([slow], cell="local")
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write, system, "key", 1)
        assert entered.wait(PATIENCE_S)
        system.add_node(a)
        system.remove_node(slow)
        may_return.set()
        assert writing.result().node is slow


def test_urls_come_and_go(make):
    class Empty(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(204)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Empty) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        system = make([a], cell="local")
        system.add_node(url)
        for again in (url, f"{url}/"):  # a second entry would still get requests after remove_node
            with pytest.raises(UserError, match="already a node"):
                system.add_node(again)
        assert {read(system, "key").node for _ in range(2)} == {a, url}
        system.remove_node(url)
        assert served(system, 2) == {"a": 2}
        server.shutdown()
    with pytest.raises(UserError, match="only available to nodes that are functions"):
        make([a], cell="local", state=True).add_node(url)


def test_the_names_of_a_configured_cell_come_and_go(make):
    system = make(["node1"], cell="local")
    write(system, "label", 1)
    system.add_node(2)
    system.remove_node("node1")
    assert copies(system, "label") == {"2": 1}
    assert 2 in system.nodes


def test_the_instances_of_a_service_cannot_be_listed(make):
    with pytest.raises(UserError, match="Start or stop an instance"):
        make("shop", cell="local").add_node(a)


def test_weights_and_the_policy_change(make, caplog):
    system = make([a, b], cell="local")
    system.set_weight(a, 300)
    assert served(system, 8) == {"a": 6, "b": 2}
    system.add_node(c)
    assert [node.weight for node in system.nodes] == [300, 100, 200]
    system.policy = "round_robin"
    assert "ignores them" in caplog.text
    assert served(system, 6) == {"a": 2, "b": 2, "c": 2}
    system.set_weight("a", 0)
    with pytest.raises(UserError):
        system.policy = "fastest"
    with pytest.raises(UserError, match="non-negative"):
        system.set_weight(b, float("nan"))
    assert system.policy == "round_robin"
    assert served(system, 4) == {"b": 2, "c": 2}


def test_each_change_of_the_list_names_the_method(make, caplog):
    system = make([a, b], cell="local")
    for mutate, method in [
        (lambda nodes: nodes.append(c), "add_node"),
        (lambda nodes: nodes.extend([c]), "add_node"),
        (lambda nodes: nodes.insert(0, c), "add_node"),
        (lambda nodes: operator.iadd(nodes, [c]), "add_node"),
        (lambda nodes: operator.setitem(nodes, 0, c), "set_weight"),
        (lambda nodes: nodes.remove("a"), "remove_node"),
    ]:
        with pytest.raises(UserError, match=method):
            mutate(system.nodes)
    with pytest.raises(AttributeError, match="add_node"):
        system.nodes = [c]
    assert pickle.loads(pickle.dumps(system.nodes)) == copy.copy(system.nodes) == system.nodes
    assert "is a copy" not in caplog.text
    for mutate in (list.pop, list.clear):
        nodes = system.nodes
        getattr(nodes, mutate.__name__)()
        assert len(nodes) < len(system.nodes)
    del system.nodes[0]
    assert caplog.text.count("Call system.remove_node") == 3

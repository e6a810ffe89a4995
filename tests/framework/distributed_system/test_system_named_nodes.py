"""Named nodes are replicas inside the process: a write is voted on and applied by each, and a minority may be down."""

import shutil
import socket
import subprocess
import sys
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

import synod
from _cells import PATIENCE_S, wait_for
from framework.distributed_system.system_requests import read, write
from synod import DistributedSystem, Request
from synod.base import DataDirError, NotApplied, UserError
from synod.framework.state.cell import CellStore
from synod.service import AsyncDistributedSystem, Node

NAMES = ["node1", "node2", "node3"]


def copies(system, key):
    """What each running node returns for a key."""
    return {(outcome := read(system, key)).node: outcome.value for _ in range(6)}


def script(code, *arguments):
    command = [sys.executable, "-W", "error::ResourceWarning", "-c", textwrap.dedent(code), *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False)
    return done.returncode, done.stdout, done.stderr


@pytest.fixture(scope="module")
def three():
    with DistributedSystem(NAMES, lock_timeout=PATIENCE_S) as system:
        yield system


@pytest.fixture
def system(three):
    yield three
    for name in NAMES:
        three.start_node(name)


def test_any_one_node_may_be_down_and_catches_up(system):
    for count, name in enumerate(NAMES):
        system.stop_node(name)
        assert [node.name for node in system.nodes if node.state == "stopped"] == [name]
        assert write(system, "stock", count)
        assert copies(system, "stock") == {other: count for other in NAMES if other != name}
        system.start_node(name)
        assert copies(system, "stock") == dict.fromkeys(NAMES, count)


def test_a_read_is_served_by_the_replica_of_its_node(system, monkeypatch):
    asked = []
    real = CellStore.read
    monkeypatch.setattr(CellStore, "read", lambda store, key: asked.append(store.cell.hosts) or real(store, key))
    served = {(read(system, "k").node, asked[-1]) for _ in range(6)}
    assert len(served) == len({hosts for _, hosts in served}) == 3
    assert {len(hosts) for _, hosts in served} == {1}


def test_without_a_majority_nothing_is_applied_and_the_error_says_why(system):
    write(system, "stock", 1)
    system.stop_node("node1")
    system.stop_node("node3")
    for call in (lambda: write(system, "stock", 2), lambda: read(system, "stock"), lambda: system.get_lock("stock")):
        with pytest.raises(NotApplied, match=r"no majority: 1 of 3 .* start_node: node1, node3"):
            call()
    system.stop_node("node2")
    system.start_node("node3")
    system.start_node("node1")
    assert copies(system, "stock") == {"node1": 1, "node3": 1}


def test_threads_lose_no_update_while_nodes_stop_and_start(system):
    """A write runs under the lock from `get_lock`, so a read and a write between `get_lock` and its release are atomic."""
    done = threading.Event()

    def count():
        added = 0
        while not done.is_set():
            with system.get_lock("counter"):
                assert write(system, "counter", (read(system, "counter").value or 0) + 1)
            added += 1
        return added

    with ThreadPoolExecutor(3) as pool:
        counts = [pool.submit(count) for _ in range(3)]
        try:
            for name in NAMES:
                before = read(system, "counter").value or 0
                system.stop_node(name)
                wait_for(lambda before=before: (read(system, "counter").value or 0) > before + 3, "more writes")
                system.start_node(name)
        finally:
            done.set()
    assert read(system, "counter").value == sum(one.result() for one in counts)


def test_values_come_back_as_they_were_written(system):
    for value in (0, False, "", b"", b"\xff\0", 2**70, 1.5, {}, {"bytes": "x"}, [1, {"a": None}], "é" * 30_000, None):
        assert write(system, "value", value).value == value
        found = read(system, "value").value
        assert (found, type(found)) == (value, type(value))
    assert write(system, "value", (1, 2)).value == read(system, "value").value == [1, 2]


def test_a_value_that_cannot_be_stored_changes_nothing(system):
    write(system, "kept", 1)
    for value in ({1}, {1: 2}, [b"x"], float("nan"), object(), "x" * 70_000, bytes(60_000)):
        with pytest.raises(UserError, match="Nothing was saved"):
            write(system, "kept", value)
    with pytest.raises(UserError, match="`body`"):
        system.process_request(Request("write", "kept", body=2))
    assert copies(system, "kept") == dict.fromkeys(NAMES, 1)


def test_a_request_without_a_value_does_not_delete_its_key(system, caplog):
    class Order(SimpleNamespace):
        """Its payload has another name."""

    write(system, "stock", 100)
    assert system.process_request(Order(type="write", key="stock", amount=5)).value == 100
    assert read(system, "stock").value == 100
    assert "Add `value` to Order" in caplog.text


@pytest.mark.usefixtures("synod_cell")
def test_a_named_node_does_not_replace_the_state_of_a_function():
    """All systems on a cell share the default namespace."""
    with (
        DistributedSystem([lambda _: synod.state().update(stock=9)], state=True) as functions,
        DistributedSystem(NAMES) as named,
    ):
        write(functions, "a", None)
        with pytest.raises(UserError, match="`namespace`"):
            write(named, "a", 1)
        assert read(named, "a").value == {"stock": 9}


def test_a_lock_of_another_thread_is_not_blamed_on_another_client(system):
    with ThreadPoolExecutor(1) as pool, pool.submit(system.get_lock, "busy").result():
        outcome = system.process_request(Request("write", "busy", 1), timeout=0.5)
    assert "another thread or task of this process holds it" in outcome.reason


def test_keys_are_strings_bytes_or_integers_and_a_read_needs_none(system):
    keys = [17, "", "..", "a/b", b"\xff", "\udcff", "x" * 1000]
    for number, key in enumerate(keys):
        write(system, key, number)
    assert [read(system, key).value for key in keys] == list(range(len(keys)))
    assert read(system, "17").value == read(system, b"17").value == 0
    for request in (Request("read", "never written"), Request("read"), SimpleNamespace(type="read")):
        outcome = system.process_request(request)
        assert (bool(outcome), outcome.value) == (True, None)


@pytest.mark.slow
def test_a_data_directory_survives_a_crash_and_keeps_no_lock_of_it(tmp_path, caplog):
    code = """
        import os, sys, synod
        system = synod.DistributedSystem(["node1", "node2", "node3"], data_dir=sys.argv[1])
        system.stop_node("node2")
        system.process_request(synod.Request("write", "sku-17", 5))
        print(system.get_lock("sku-17").fencing_token, flush=True)
        os._exit(0)
        """
    status, token, _ = script(code, tmp_path)
    assert status == 0
    with DistributedSystem(NAMES[::-1], data_dir=tmp_path) as system:
        assert copies(system, "sku-17") == dict.fromkeys(NAMES, 5)
        assert write(system, "sku-17", 6).fencing_token > int(token)
        with pytest.raises(DataDirError, match="in use"):
            DistributedSystem(NAMES, data_dir=tmp_path)
    for other in (NAMES[:2], [*NAMES, "node4"], ["node1", "node2", "other"]):
        with pytest.raises(DataDirError, match="holds the data of the nodes node1, node2, node3"):
            DistributedSystem(other, data_dir=tmp_path)
    shutil.rmtree(tmp_path / "node1")
    with DistributedSystem(NAMES, data_dir=tmp_path) as system:
        assert copies(system, "sku-17") == {"node2": 6, "node3": 6}
        assert "its data is missing" in caplog.text
        with pytest.raises(DataDirError, match="must not vote again"):
            system.start_node("node1")


@pytest.mark.slow
def test_a_forked_child_does_not_keep_a_stopped_node_alive():
    """The child inherits all sockets, so closing them in the parent would neither end a connection nor free a port."""
    code = """
        import os, warnings, synod
        warnings.simplefilter("ignore")
        system = synod.DistributedSystem(["node1", "node2", "node3"])
        ended, end = os.pipe()
        if os.fork() == 0:
            os.close(end)
            os.read(ended, 1)
            raise SystemExit
        for node in system.nodes:
            system.stop_node(node.name)
            assert system.process_request(synod.Request("write", "k", 5))
            system.start_node(node.name)
        os.close(end)
        assert os.wait()[1] == 0
        print(system.process_request(synod.Request("read", "k")).value)
        """
    assert script(code)[:2] == (0, "5\n")


async def test_the_asyncio_system_and_weighted_names():
    before = set(threading.enumerate())
    async with AsyncDistributedSystem({"big": 2, "small": 1, "spare": 0}) as system:
        await system.stop_node("spare")
        async with await system.get_lock("k"):
            assert await system.process_request(Request("write", "k", 5))
        for _ in range(29):
            assert (await system.process_request(Request("read", "k"))).value == 5
        assert system.nodes == [Node("big", "up", 2, 20), Node("small", "up", 1, 10), Node("spare", "stopped", 0, 0)]
        await system.start_node("spare")
        await system.stop_node("big")
        with pytest.raises(UserError, match="The nodes are big, small, spare"):
            await system.stop_node("other")
    assert not [thread for thread in set(threading.enumerate()) - before if thread.name.startswith("synod")]


def test_names_with_a_cell_share_its_values(hosts, unique):
    with (
        DistributedSystem(["10.0.0.1", "b.example.com"], hosts, namespace=f"a/{unique}") as one,
        DistributedSystem(NAMES, hosts, namespace=f"a/{unique}") as other,
    ):
        write(one, "k", b"v")
        assert read(other, "k").value == b"v"
        with pytest.raises(UserError, match="inside this process"):
            other.stop_node("node1")


def test_mistakes_are_refused_with_their_cure(tmp_path):
    for machine in ("10.0.0.1", "::1", "db1.example.com", "localhost", socket.gethostname()):
        with pytest.raises(UserError, match=r"machine.* set SYNOD_CELL"):
            DistributedSystem(["a", machine])
    for nodes, options, cure in (
        (["a:8000"], {"cell": "local"}, "write http://host:port"),
        (["a", "a"], {}, "listed twice"),
        (["a", ""], {}, "is not a node"),
        (["a", len], {}, "List only names"),
        (len, {}, "must be a list"),
        (list("abcdefgh"), {}, "at most 7"),
        (NAMES, {"cell": "local", "data_dir": tmp_path}, "Remove data_dir"),
        ([len], {"data_dir": tmp_path}, "Remove data_dir"),
        (NAMES, {"data_dir": ""}, "path of a directory"),
        (NAMES, {"state": "postgresql://127.0.0.1/db"}, "pass functions"),
    ):
        with pytest.raises(UserError, match=cure):
            synod.DistributedSystem(nodes, **options)

"""Named nodes are machines if the cell's secret is set, and are never private replicas without the user knowing."""

import asyncio
import contextlib
import re
import subprocess
import sys
import threading
import time

import pytest

from _cells import PATIENCE_S, wait_for
from _docs import example, page
from synod import DistributedSystem, Request
from synod.base import NotApplied, OutcomeUnknown, UserError
from synod.certs import Secret
from synod.framework.distributed_system.replicas import _machine_cell
from synod.framework.distributed_system.replicas._placement import place, warn_of_private_nodes
from synod.server import free_ports
from synod.service import AsyncDistributedSystem, NodeUnreachable

NAMES = ["node1", "node2", "node3"]


@pytest.fixture
def _secret(monkeypatch):
    monkeypatch.setenv("SYNOD_SECRET", Secret.new(time.time()).reveal())


@pytest.mark.usefixtures("_secret")
def test_a_secret_never_leads_to_private_replicas_by_default(monkeypatch):
    def placed(cell=None, join=None):
        return place(NAMES, cell, join=join, data_dir=None)

    assert (placed(), placed(join=False), placed("local")) == ("machines", "process", "cell")
    monkeypatch.setenv("SYNOD_CELL", "a,b,c")
    assert (placed(), placed(join=False), placed(join=True)) == ("cell", "cell", "machines")


@pytest.mark.parametrize(
    ("variables", "options", "cure"),
    [
        ({"SYNOD_SECRET": ""}, {}, "SYNOD_SECRET is empty"),
        ({"SYNOD_SECRET_FILE": ""}, {}, "SYNOD_SECRET_FILE is empty"),
        ({"SYNOD_HOST": "node2"}, {}, "'node2' names this machine"),
        ({"SYNOD_SECRET": "hunter2"}, {}, "a password is not accepted"),
        ({}, {"join": True}, "needs the cell's secret"),
        ({}, {"join": True, "cell": "local"}, "no `cell` argument"),
    ],
)
def test_a_forgotten_secret_is_refused_if_anything_suggests_machines(variables, options, cure, monkeypatch):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    for kind in (DistributedSystem, AsyncDistributedSystem):
        with pytest.raises(UserError, match=cure):
            kind(NAMES, **options)


@pytest.mark.parametrize(
    ("name", "join", "is_warned"), [("web1", None, True), ("web1", False, False), ("node1", None, False)]
)
def test_private_replicas_are_logged_unless_they_are_asked_for_or_have_the_tutorials_names(
    name, join, is_warned, caplog
):
    warn_of_private_nodes.cache_clear()
    with DistributedSystem([name], join=join):
        assert ("run inside this process" in caplog.text) is is_warned


async def until(condition):
    await asyncio.to_thread(wait_for, condition, "a state of the nodes", 4 * PATIENCE_S)


async def served(system, request):
    """Repeat a request that an election has interrupted."""
    async with asyncio.timeout(4 * PATIENCE_S):
        while True:
            with contextlib.suppress(NotApplied, OutcomeUnknown, NodeUnreachable):
                if outcome := await system.process_request(request):
                    return outcome
            await asyncio.sleep(0.05)


@pytest.mark.slow
@pytest.mark.usefixtures("_secret")
async def test_a_worker_listens_although_the_variable_has_the_port_of_its_replica(tmp_path, monkeypatch):
    name = f"127.0.0.1:{free_ports(3).start}"
    monkeypatch.setenv("SYNOD_HOST", name)
    async with AsyncDistributedSystem(
        [name], join=True, data_dir=tmp_path, handler=lambda _request, _system: "ran"
    ) as system:
        assert (await served(system, Request("read", "key"))).value == "ran"


@pytest.mark.slow
@pytest.mark.usefixtures("_secret")
async def test_a_worker_has_the_name_of_its_own_machine_whatever_the_order_of_the_list(tmp_path, monkeypatch):
    """Weights and `rendezvous` go by that name."""
    names = [f"127.0.0.1:{port}" for port in reversed(free_ports(9)[::3])]
    async with contextlib.AsyncExitStack() as closing, asyncio.timeout(8 * PATIENCE_S):
        starts = []
        for number, name in enumerate(names):
            monkeypatch.setenv("SYNOD_HOST", name)
            directory = tmp_path / str(number)
            system = AsyncDistributedSystem(names, join=True, data_dir=directory, handler=lambda *_, name=name: name)
            starts.append(asyncio.create_task(closing.enter_async_context(system)))
            await until((directory / "lock").exists)  # it has read the variable
        await asyncio.gather(*starts)
        machines = {}
        while len(machines) < len(names):
            outcome = await served(system, Request("read"))
            machines[outcome.node] = outcome.value
    assert machines == {name: name for name in names}


@pytest.mark.slow
@pytest.mark.usefixtures("_secret")
async def test_three_machines_share_values_and_locks_and_one_may_be_down(tmp_path, monkeypatch):
    names = [f"127.0.0.1:{port}" for port in free_ports(9)[::3]]
    systems = [AsyncDistributedSystem(names, data_dir=tmp_path / str(number)) for number in range(3)]
    a, b, c = systems

    async def begin(number):
        monkeypatch.setenv("SYNOD_HOST", names[number])
        starting = asyncio.create_task(systems[number].start())
        await until((tmp_path / str(number) / "lock").exists)  # it has read the variable
        return starting

    async def copies(key, count):
        found = {}
        while len(found) < count:
            outcome = await served(a, Request("read", key))
            found[outcome.node] = outcome.value
        return found

    try:
        async with asyncio.timeout(8 * PATIENCE_S):
            await asyncio.gather(*[await begin(number) for number in range(3)])
            await served(b, Request("write", "stock", 5))
            assert await copies("stock", 3) == dict.fromkeys(names, 5)
            lock = await c.get_lock("report", timeout=PATIENCE_S)
            assert await a.get_lock("report", timeout=0) is None or not lock.is_valid
            with pytest.raises(UserError, match="inside this process"):
                await a.stop_node(names[2])
            for change in (a.add_node, a.remove_node):
                with pytest.raises(UserError, match="Add, repair or replace machines"):
                    await change(names[2])

            assert await a.read("stock", max_age=600, timeout=PATIENCE_S) == 5
            await c.close()
            await until(lambda: [node.state for node in a.nodes] == ["up", "up", "stopped"])
            await served(b, Request("write", "stock", 4))
            assert await copies("stock", 2) == dict.fromkeys(names[:2], 4)
            assert await a.read("stock", max_age=1e-6, timeout=PATIENCE_S) == 4

            await (await begin(2))
            assert await copies("stock", 3) == dict.fromkeys(names, 4)
    finally:
        await asyncio.gather(*(system.close() for system in systems))


@pytest.mark.slow
@pytest.mark.usefixtures("_secret")
def test_another_process_of_the_machine_shares_the_replica_and_takes_it_over(tmp_path):
    """The workers of a web server each open the system. The lock on the directory is the same for two systems of one process."""
    names = [f"127.0.0.1:{free_ports(3)[0]}"]

    def value(system, request):
        with contextlib.suppress(NotApplied, OutcomeUnknown, NodeUnreachable):
            return system.process_request(request).value
        return None

    with DistributedSystem(names, data_dir=tmp_path) as first, DistributedSystem(names, data_dir=tmp_path) as second:
        wait_for(lambda: value(first, Request("write", "stock", 5)), "a write", 4 * PATIENCE_S)
        first.close()
        assert wait_for(lambda: value(second, Request("read", "stock")), "the replica", 4 * PATIENCE_S) == 5


@pytest.mark.slow
@pytest.mark.usefixtures("_secret")
async def test_a_machine_that_waits_for_the_others_says_so_and_can_be_cancelled(tmp_path, monkeypatch, caplog):
    """A secret that was set for something else ends here too, so the message names the way out."""
    names = [f"127.0.0.1:{port}" for port in free_ports(9)[::3]]
    monkeypatch.setenv("SYNOD_HOST", names[0])
    monkeypatch.setattr(_machine_cell, "_NOTICE_S", 0.1)
    starting = asyncio.create_task(AsyncDistributedSystem(names, data_dir=tmp_path).start())
    await until(lambda: "pass join=False" in caplog.text and (tmp_path / "lock").exists())
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert "synod-machine" not in [thread.name for thread in threading.enumerate()]


@pytest.mark.slow
@pytest.mark.usefixtures("_secret")
def test_the_example_of_the_tutorial_counts_on_after_a_restart(tmp_path):
    """The first run does not close its system, so the end of the interpreter must stop the replica."""
    code = example(page("start/distributed-system"), "system-machines").replace("time.sleep(1)", "break")
    code = code.replace('["a", "b", "c"]', f'["127.0.0.1:{free_ports(3)[0]}"]')
    unclosed = re.sub(r"with (synod.*) as system:", r"if system := \1:", code)
    for program, count in ((unclosed, 1), (code, 2)):
        command = [sys.executable, "-c", program]
        done = subprocess.run(
            command, cwd=tmp_path, capture_output=True, text=True, timeout=4 * PATIENCE_S, check=False
        )
        assert (done.returncode, done.stdout, "Traceback" in done.stderr) == (0, f"{count}\n", False), done.stderr

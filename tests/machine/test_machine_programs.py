"""Programs with `join=True` inside `synod run --join`, beside it, and after a restore."""

import json
import subprocess
import sys

import pytest

from _cells import FEW_SHARDS, clean_environment, http, synod
from _waiting import wait_for
from machine.machine_processes import APP, PATIENCE_S, Machines
from machine.machine_processes import machines as machines
from synod import AsyncDistributedSystem, DistributedSystem, Request, UserError, local
from synod.certs import Secret
from synod.machine import ParentMachine

FRONT = f"""{FEW_SHARDS}
import contextlib, os, synod
from fastapi import FastAPI

def system(**options):
    return synod.AsyncDistributedSystem(os.environ["MACHINES"].split(","), join=True, **options)

caller, plain = system(namespace="outside", handler="remote"), system()
worker = system(namespace="inside", handler=lambda request, system: "inside")

@contextlib.asynccontextmanager
async def lifespan(_):
    async with caller, plain, worker:
        yield

api = FastAPI(lifespan=lifespan)
app = synod.Service("front", api, key="/items/{{sku}}")

@api.put("/items/{{sku}}")
async def put(sku: str): ...

@api.get("/")
async def call():
    outcome = await caller.process_request(synod.Request("write", "key"))
    return [outcome.value, await plain.read("stock"), [node.state for node in await plain.nodes]]
"""

COUNTER = """
import os, signal, synod

with synod.DistributedSystem(os.environ["MACHINES"].split(","), join=True) as system:
    print("the count is", system.read("visits", default=0, timeout=200), flush=True)
    signal.pause()
"""


def run_service(machines: Machines, module: str, *words: str, **variables: str) -> None:
    internal = f"{machines.entries[3].port}-{machines.entries[5].port}"
    options = [*words, f"--port={machines.public_port}", f"--internal-ports={internal}", "--linger=0", "--instances=1"]
    machines.start(0, "run", f"{module}:app", *options, listed="0", **variables)


@pytest.fixture
def _on_first_machine(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give this process the variables of a program on machine 0."""
    monkeypatch.setenv("SYNOD_SECRET", machines.secret.reveal())
    monkeypatch.setenv("SYNOD_DATA_DIR", str(machines.path / "data-0"))
    monkeypatch.setenv("SYNOD_INTERNAL_PORTS", f"{machines.entries[2].port}-{machines.entries[2].port + 2}")


@pytest.mark.slow
@pytest.mark.usefixtures("_on_first_machine")
@pytest.mark.parametrize("chroot", ["", "/front"])
def test_an_instance_shares_keys_and_workers_with_the_programs_outside(machines: Machines, chroot: str) -> None:
    """A caller, a worker and a system without a handler start with the instance's login, whatever the service's chroot."""
    names = [machines.list("0")]
    (machines.path / "front.py").write_text(FRONT)
    run_service(machines, "front", MACHINES=names[0], SYNOD_CELL=names[0] + chroot)
    machines.says(0, "1 instance at")
    with (
        DistributedSystem(names, join=True, namespace="outside", handler=lambda *_: "outside"),
        DistributedSystem(names, join=True, namespace="inside", handler="remote") as caller,
        DistributedSystem(names, join=True) as plain,
    ):
        plain.write("stock", 5)
        status, body = http(machines.public_port, "/")
        assert (status, json.loads(body)) == (200, ["outside", 5, ["up"]])
        outcome = caller.process_request(Request("write", "key"))
        assert (outcome.value, outcome.node.partition("/")[0]) == ("inside", names[0])


@pytest.fixture
def _in_an_instance(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SYNOD_SUPERVISOR_MACHINE", "")  # so that the variable is removed afterward
    monkeypatch.setenv("SYNOD_CELL", machines.list("0"))
    ParentMachine(hosts=machines.list("0"), own_client=machines.list("0")).tell_children()


@pytest.mark.usefixtures("_in_an_instance")
def test_an_instance_does_not_take_its_own_cell_for_that_of_other_machines(machines: Machines) -> None:
    with pytest.raises(UserError, match="spell the machines as in --join"):
        AsyncDistributedSystem([machines.list("1")], join=True, handler="remote")


def test_a_configured_cell_does_not_stand_in_for_the_secret(machines: Machines, monkeypatch) -> None:
    monkeypatch.setenv("SYNOD_CELL", machines.list("0"))
    with pytest.raises(UserError, match="needs the cell's secret"):
        AsyncDistributedSystem([machines.list("0")], join=True, handler="remote")


@pytest.mark.usefixtures("_in_an_instance")
def test_an_instance_contacts_only_the_machines_of_its_parent(machines: Machines, monkeypatch) -> None:
    """The program's list is longer than that of `--join`, and its further address and `SYNOD_CELL` lead to another cell."""
    with local() as own, local() as other:
        ParentMachine(hosts=own.hosts, own_client=own.hosts).tell_children()
        monkeypatch.setenv("SYNOD_CELL", other.hosts)
        with DistributedSystem([other.hosts, own.hosts, machines.list("1")], join=True) as system:
            system.write("stock", 5)
            assert [node.state for node in system.nodes] == ["stopped", "up", "stopped"]
        with DistributedSystem(["node1"], cell=own.hosts) as system:
            assert system.read("stock") == 5


@pytest.mark.slow
@pytest.mark.usefixtures("_on_first_machine")
def test_a_service_that_finds_a_worker_with_the_replica_names_the_cure(machines: Machines, monkeypatch) -> None:
    """With that cure, the service keeps the data that the worker's replica had, and can restart while the worker runs."""
    (machines.path / "shop.py").write_text(APP)
    with DistributedSystem([machines.list("0")], join=True, handler=lambda *_: None) as worker:
        worker.write("stock", 5)
        run_service(machines, "shop", "--name=shop", "--key=/items/{sku}")
        machines.says(0, "remove that argument and give the program SYNOD_CELL")
        assert machines.running[0].wait(PATIENCE_S) != 0
    run_service(machines, "shop", "--name=shop", "--key=/items/{sku}")
    machines.says(0, "1 instance at")
    monkeypatch.setenv("SYNOD_CELL", machines.list("0"))
    with DistributedSystem(["a"], handler=lambda _request, system: system.read("stock")) as worker:
        machines.stop(0)
        run_service(machines, "shop", "--name=shop", "--key=/items/{sku}")
        machines.says(0, "1 instance at")
        wait_for(lambda: worker.cell.state == "connected", "the worker's connection", PATIENCE_S)
        assert worker.process_request(Request("read"), timeout=PATIENCE_S).value == 5


@pytest.mark.slow
def test_programs_continue_from_a_backup_that_synod_up_has_restored(machines: Machines, monkeypatch) -> None:
    """These are the steps of the page on recovery."""
    backup, old = str(machines.path / "rescued.synod"), {"SYNOD_SECRET": machines.secret.reveal()}
    with monkeypatch.context() as patch:
        patch.setenv("SYNOD_SECRET", old["SYNOD_SECRET"])
        with DistributedSystem([machines.list("3")], join=True, data_dir=machines.path / "old") as system:
            system.write("visits", 7)
    assert synod("backup", "--from-dir", str(machines.path / "old"), backup).returncode == 0
    machines.secret = Secret.parse(synod("secret", "--for-restore", environment=old).stdout.strip())

    for number in range(3):
        machines.start(number, "up", "--restore", backup)
    machines.ready(0, 1, 2)
    machines.stop(0, 1, 2)

    for number in range(3):
        variables = {"SYNOD_SECRET": machines.secret.reveal(), "SYNOD_HOST": machines.list(str(number))}
        environment = clean_environment(**variables, SYNOD_DATA_DIR=f"data-{number}", MACHINES=machines.list())
        with (machines.path / f"{number}.log").open("wb") as log:
            machines.running[number] = subprocess.Popen(
                [sys.executable, "-c", COUNTER], env=environment, cwd=machines.path, stdout=log, stderr=log
            )
    for number in range(3):
        machines.says(number, "the count is 7")

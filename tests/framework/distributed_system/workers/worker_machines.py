"""Scenarios for workers with `join=True` on three machines: a script, because it enters network namespaces.

Its arguments are an empty directory, a key of `SCENARIOS`, and the workers' PYTHONPATH, which a run of mutants sets.
This process is the caller, on a fourth host.
"""

import asyncio
import contextlib
import os
import ssl
import sys
from functools import partial
from pathlib import Path

from bench._join_machines import NETWORK, cluster_of

import synod
from framework.distributed_system.workers.worker_processes import Supervisor, restart_in_turn, send_poison, until
from synod.formats.state import Layout, WorkerEntry, WorkerRegistry

NAMES = "abc"
NAMESPACE = "shop"


async def load_from(entry, tls):
    """Ask a worker for its load, with its secret. Return the response, which is empty if the worker hangs up."""
    host, _, port = entry.address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port), ssl=tls)
    with contextlib.closing(writer), contextlib.suppress(ConnectionResetError):
        writer.write(f"GET /load HTTP/1.1\r\nhost: {host}\r\nsynod-secret: {entry.secret}\r\n\r\n".encode())
        return await reader.readline()
    return b""


async def check_tls(supervisor, system):
    """Each port shows the certificate of its entry, and serves nothing in plain text."""
    entries = WorkerRegistry(Layout(f"system:{NAMESPACE}").workers).entries
    await system.cell.sync()
    names = await system.cell.children(entries)
    assert len(names) == len(NAMES)
    for name in names:
        entry = WorkerEntry.decode((await system.cell.get(f"{entries}/{name}"))[0])
        host, _, port = entry.address.rpartition(":")
        assert host.startswith(f"{NETWORK}."), host
        assert 7200 <= int(port) <= 7299, port
        assert not (await load_from(entry, None)).startswith(b"HTTP"), "a worker responds in plain text"
        tls = ssl.create_default_context(cadata=entry.certificate)
        tls.check_hostname = False
        assert (await load_from(entry, tls)).startswith(b"HTTP/1.1 200")
    await supervisor.all_serve(system)


SCENARIOS = {"tls": check_tls, "sigterm": restart_in_turn, "poison": send_poison}
"""The poisonous read kills two of the three replicas, so the cell is down until the supervisor has restarted them."""


def launch(machine, variables, command):
    machine.process = machine.launch(command, variables, machine.log, program=[])
    return machine.process


async def main(directory, scenario, python_path):
    async with cluster_of(directory, NAMES) as cluster, Supervisor(directory) as supervisor:
        addresses = [cluster[name].address for name in NAMES]
        options = {"nodes": addresses, "namespace": NAMESPACE, "lock_timeout": 60}
        variables = {"SYNOD_SECRET": cluster.secret, "PYTHONPATH": python_path}
        for name, kind in zip(NAMES, ("blocking", "asyncio", "blocking"), strict=True):
            supervisor.add(kind, options | {"join": True}, partial(launch, cluster[name], variables))
        await until(lambda: len(supervisor.events("open")) == len(NAMES), "the start of the machines")
        os.environ["SYNOD_SECRET"] = cluster.secret
        async with synod.AsyncDistributedSystem(cell=",".join(addresses), handler="remote", **options) as system:
            await SCENARIOS[scenario](supervisor, system)
        for name in NAMES:
            assert "Traceback" not in (log := cluster[name].log.read_text()), log
    print("the scenario has passed")


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), *sys.argv[2:]))

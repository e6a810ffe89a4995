"""Scenarios for machines that run `synod run --join` under load: a script, because it enters network namespaces.

Its arguments are the name of a scenario and an empty directory. It prints each step that it has completed, and fails with
the logs of the machines. `test_deploy_join.py` runs it.
"""

import asyncio
import subprocess
import sys
import threading
import time
from importlib import import_module
from pathlib import Path

from bench._join_load import Callers
from bench._join_machines import APP, LAPTOP, Cluster, cluster_of, until

from _cells import FEW_SHARDS
from _forks import Child, preload

KEYS = [f"key-{number}" for number in range(6)]
PAUSE_S = 0.25
"""Time between two writes of a caller: short enough for writes during each step, and cheap."""

QUICKLY = ("--linger", "0.3")

SCENARIO_S = 540.0
"""Shorter than the timeout of a test, so that a failure shows the logs."""

PRELOADED = ("synod.machine", "synod.framework.state.admin", "starlette.applications", "cryptography.x509")

BEGAN = time.monotonic()


async def done(step: str, callers: Callers | None = None) -> None:
    """Report a step, once every key can be written again."""
    if callers is not None:
        await callers.progress()
    print(f"{time.monotonic() - BEGAN:5.1f} s: {step}", flush=True)


async def everyday(cluster: Cluster) -> None:
    """Start, deploy, lose a cable and a disk, and grow."""
    cluster.start("abc", "abc", *QUICKLY)
    await cluster.ready("abc")
    callers = Callers(cluster.balancer, KEYS, PAUSE_S)
    async with callers.calling():
        await done("three machines serve", callers)

        await cluster.deploy("abc", "abc", *QUICKLY)
        first = await cluster.voters_are("abc")
        assert [member["incarnation"] for member in first.values()] == [1, 1, 1], "an intact disk was replaced"
        await done("a rolling deploy", callers)

        await cluster.deploy("abc", "abc", *QUICKLY, keep_disks=False)
        second = await cluster.voters_are("abc")
        assert all(second[name]["incarnation"] > 1 for name in "abc")
        await done("a rolling deploy without disks", callers)

        with cluster.cable_cut("a"):
            await done("a cut cable", callers)
        await cluster.voters_are("abc")
        await cluster.ready("abc")

        cluster.crash("b")
        cluster["b"].wipe()
        cluster.start("b", "abc", *QUICKLY)
        await cluster.ready("b")
        await done("a wiped machine", callers)

        cluster.start("de", "abcde", *QUICKLY)
        await cluster.ready("de")
        last = await cluster.voters_are("abcde")
        assert last["a"]["incarnation"] == second["a"]["incarnation"], "a machine lost its place while it was cut off"
        await done("five voters", callers)
    await done(f"{await callers.audit()} writes were applied exactly once")


async def changes(cluster: Cluster) -> None:
    """The other procedures of docs/operations/machines.md, after a start with a blocked port."""
    for name in "abc":
        cluster[name].block(7101)
    cluster.start("abc", "abc", *QUICKLY)
    await until(lambda: all("7101" in cluster[name].log.read_text() for name in "abc"), "a message that names the port")
    assert not cluster.balancer.healthy
    for name in "abc":
        cluster[name].block(None)
    await cluster.ready("abc")
    callers = Callers(cluster.balancer, KEYS, PAUSE_S)
    async with callers.calling():
        await done("a blocked port was opened", callers)

        cluster.start("d", "abc", *QUICKLY)
        await cluster.ready("d")
        await cluster.voters_are("abc")
        await done("an unlisted machine serves", callers)

        cluster.crash("c")
        cluster.start("f", "abf", *QUICKLY)
        await cluster.voters_are("abf")
        await cluster.ready("f")
        await cluster.deploy("abd", "abf", *QUICKLY)
        await done("a machine with another name has replaced a dead one", callers)

        await cluster.deploy("d", "abdef", *QUICKLY)
        cluster.start("e", "abdef", *QUICKLY)
        members = await cluster.voters_are("abdef")
        await cluster.ready("de")
        await done("five voters", callers)

        await cluster.deploy("abdef", "abf", *QUICKLY)
        for name in "de":

            async def is_removed(name: str = name) -> bool:
                await cluster.synod("member", "remove", members[name]["id"], cell="abf")
                remaining = await cluster.members("abf")
                return bool(remaining) and name not in remaining

            await until(is_removed, f"the removal of {name}", every_s=0.5)
        await cluster.voters_are("abf")
        await cluster.ready("abdef")
        await done("three voters and two unlisted machines", callers)
    await done(f"{await callers.audit()} writes were applied exactly once")


async def disaster(cluster: Cluster) -> None:
    """Lose two disks of three, and restore a backup as docs/operations/recovery.md says."""
    cluster.start("abc", "abc", *QUICKLY)
    await cluster.ready("abc")
    callers = Callers(cluster.balancer, KEYS, PAUSE_S)
    async with callers.calling():
        await done("three machines serve", callers)
    backup = cluster[LAPTOP].directory / "monday.synod"
    await until(lambda: cluster.synod("backup", backup, "--force", cell="abc"), "a backup", every_s=0.5)

    for name in "abc":
        cluster.crash(name)
    for name in "ab":
        cluster[name].wipe()
    cluster.start("c", "abc", *QUICKLY)
    cluster.start("ab", "abc", *QUICKLY)
    await until(lambda: "restore a backup" in cluster["a"].log.read_text(), "the advice to restore a backup")
    assert not cluster.balancer.healthy
    await done("one disk of three is no cell")

    await cluster.stop("abc")
    for name in "abc":
        cluster[name].wipe()
    await cluster.new_secret()
    cluster.start("abc", "abc", *QUICKLY, "--restore", backup)
    await cluster.ready("abc")
    async with callers.calling():
        await done("the backup is restored", callers)
        await cluster.deploy("a", "abc", *QUICKLY, "--restore", backup, keep_disks=False)
        await done("a forgotten --restore changes nothing", callers)
    await done(f"{await callers.audit()} writes were applied exactly once")


SCENARIOS = {"everyday": (everyday, "abcde"), "changes": (changes, "abcdef"), "disaster": (disaster, "abc")}


class QuietChild(Child):
    """A fork that inherits no lock: it waits for the threads in which a machine asks the others for their status."""

    def __init__(self, *arguments, **options) -> None:
        for thread in threading.enumerate():
            if thread.name == "synod-survey":
                thread.join()
        super().__init__(*arguments, **options)


async def main(name: str, directory: Path) -> None:
    scenario, machines = SCENARIOS[name]
    async with cluster_of(directory, machines, FEW_SHARDS + APP) as cluster, asyncio.timeout(SCENARIO_S):
        await scenario(cluster)


if __name__ == "__main__":
    for module in PRELOADED:
        import_module(module)
    preload()
    subprocess.Popen = QuietChild
    asyncio.run(main(sys.argv[1], Path(sys.argv[2])))

"""A user's own code in the simulator: the examples of docs/guide/testing.md, and the behavior of processes."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

import synod
from _docs import example, page
from synod.sim import Found, Plan, Process, Simulation, check, run

CALM = Plan.calm()

HOMEMADE_LOCK = """
class HomemadeLock:
    def __init__(self, cell):
        self.cell = cell

    async def __aenter__(self):
        while True:
            try:
                await self.cell.create("/homemade", ephemeral=True)
            except (synod.NodeExists, synod.OutcomeUnknown):
                pass
            stat = await self.cell.exists("/homemade")
            if stat is not None and stat.ephemeral_owner == self.cell.session_id:
                return
            await asyncio.sleep(0.1)

    async def __aexit__(self, *error):
        await self.cell.delete("/homemade")

async def buggy_worker(hosts, counter):
    async with synod.connect(hosts, session_timeout_ms=4_000) as cell:
        for _ in range(10):
            async with HomemadeLock(cell):
                value = counter.value
                await asyncio.sleep(0.3)
                counter.value = value + 1
                counter.increments += 1
            await asyncio.sleep(0.1)

def buggy_scenario(world: Simulation):
    counter = Counter()
    for name in ("one", "two", "three"):
        world.process(buggy_worker, world.hosts, counter, name=name)
    world.at_end(counter.verify)

from dataclasses import replace

import pytest
from synod.sim import Found, Plan, run

PAUSES = replace(Plan.calm(), client_pauses=True)

def test_the_homemade_lock_loses_updates():
    with pytest.raises(Found, match="lost update") as found:
        check(buggy_scenario, seeds=range(50), plan=PAUSES)
    failure = found.value.outcome
    again = run(buggy_scenario, seed=failure.seed, plan=PAUSES)
    assert again.trace == failure.trace
"""
"""Continues the guide's example with a lock that has no fencing token."""


def documented() -> dict[str, Callable[..., object]]:
    """Everything that the examples of the document define."""
    names: dict[str, Callable[..., object]] = {}
    exec(compile(example(page("guide/testing"), "counter"), "docs/guide/testing.md", "exec"), names)
    return names


def test_the_example_of_the_document_counts() -> None:
    """The client, the lock recipe and the token guard, unchanged, among all faults; with fewer seeds than it has."""
    names = documented()
    names["check"] = lambda scenario, seeds: check(scenario, seeds=seeds[:2])
    names["test_no_update_is_lost"]()


@pytest.mark.thorough
def test_the_example_of_the_document_counts_with_every_seed() -> None:
    """As it stands."""
    documented()["test_no_update_is_lost"]()


def test_the_careless_lock_of_the_document_is_found_out() -> None:
    """The seed that it names does the same again, with the same trace."""
    names = documented()
    exec(HOMEMADE_LOCK, names)
    names["test_the_homemade_lock_loses_updates"]()


SCRIPT = """
import sys
sys.path.insert(0, {tests!r})
from _docs import example, page
from synod.sim import run
exec(compile(example(page("guide/testing"), "counter"), "docs/guide/testing.md", "exec"), names := dict())
print(run(names["scenario"], seed=3).trace)
"""


@pytest.mark.slow
def test_the_same_seed_gives_the_same_run_in_every_process() -> None:
    """Tasks and futures live at other addresses there, and sets of strings have another order than in this process."""
    elsewhere = subprocess.run(
        [sys.executable, "-c", SCRIPT.format(tests=str(Path(__file__).parents[2]))],
        capture_output=True,
        text=True,
        timeout=100,
        env={**os.environ, "PYTHONHASHSEED": "1"},
        check=True,
    )
    assert elsewhere.stdout == f"{run(documented()['scenario'], seed=3).trace}\n"


@pytest.mark.slow
def test_two_leaders_are_never_believed_in_at_once() -> None:
    """An election's leader is told in time that it leads no more, whatever happens to its process."""

    def scenario(world: Simulation) -> None:
        terms: list[tuple[float, float]] = []

        async def candidate(hosts: str) -> None:
            async with synod.connect(hosts, session_timeout_ms=2_000) as cell:
                for _ in range(3):
                    async with cell.elect("/chief") as leadership:
                        began = world.now
                        lease = leadership.deadline
                        assert lease
                        await asyncio.sleep(0.3)
                        leadership.check()
                        terms.append((began, world.now))

        def apart() -> None:
            ordered = sorted(terms)
            assert all(a[1] <= b[0] for a, b in pairwise(ordered)), ordered

        for name in "abc":
            world.process(candidate, world.hosts, name=name)
        world.at_end(apart)

    check(scenario, seeds=range(2))


@pytest.mark.slow
def test_a_watch_ends_at_the_last_value() -> None:
    """A follower that sees every change or a gap comes to what was written last."""

    def scenario(world: Simulation) -> None:
        seen: list[bytes] = []

        async def writer(hosts: str) -> None:
            async with synod.connect(hosts, session_timeout_ms=2_000) as cell:
                if await cell.exists("/v") is None:
                    await cell.create("/v", b"0")
                for n in range(8):
                    await cell.set("/v", str(n).encode())
                    await asyncio.sleep(0.3)
                await cell.set("/v", b"last")

        async def follower(hosts: str) -> None:
            async with synod.connect(hosts, session_timeout_ms=2_000) as cell:
                async for change in cell.watch("/v"):
                    if change.data is not None:
                        seen.append(change.data)
                    if change.data == b"last":
                        return

        world.process(writer, world.hosts)
        world.process(follower, world.hosts)

        def ended() -> None:
            assert seen[-1] == b"last"

        world.at_end(ended)

    check(scenario, seeds=range(4), plan=replace(CALM, crashes=True, client_cuts=True, resets=True))


def test_a_killed_process_runs_no_cleanup_and_starts_over() -> None:
    """As after SIGKILL: no `finally` runs; its connection closes, its session stays until it times out."""

    def scenario(world: Simulation) -> None:
        said: list[str] = []
        processes: list[Process] = []

        async def victim(hosts: str) -> None:
            said.append("begins")
            async with synod.connect(hosts) as cell:
                await cell.create("/here", ephemeral=True)
                try:
                    if said.count("begins") == 1:
                        processes[0].kill()
                        await asyncio.sleep(5)
                        said.append("goes on")
                finally:
                    if said.count("begins") == 1:
                        said.append("cleans up")

        async def patient(hosts: str) -> None:
            while True:
                try:
                    await victim(hosts)
                except synod.NodeExists:
                    said.append("still there")
                    await asyncio.sleep(1)
                else:
                    return

        processes.append(world.process(patient, world.hosts))

        def in_order() -> None:
            assert said[:2] == ["begins", "begins"]
            assert "still there" in said
            assert set(said) == {"begins", "still there"}

        world.at_end(in_order)

    assert run(scenario, seed=1, plan=CALM).violation is None


def test_a_paused_process_stands_still_while_time_goes_on() -> None:
    """Its timers fire late, all at once, and its clock shows how late."""

    def scenario(world: Simulation) -> None:
        late: list[float] = []
        processes: list[Process] = []

        async def sleeper() -> None:
            began = asyncio.get_running_loop().time()
            processes[0].pause(3.0)
            await asyncio.sleep(0.5)
            late.append(asyncio.get_running_loop().time() - began)

        processes.append(world.process(sleeper))

        def three() -> None:
            assert 3.0 <= late[0] < 3.1

        world.at_end(three)

    assert run(scenario, seed=1, plan=CALM).violation is None


@pytest.mark.parametrize(
    ("main", "sentence"),
    [
        ("raises", "process raises ended with KeyError: 'lost'"),
        ("hangs", "process hangs get nothing done"),
        ("reports", "the flag is wrong"),
        ("subprocess", "NotImplementedError"),
    ],
)
def test_a_failure_in_a_process_is_reported(main: str, sentence: str) -> None:
    """An exception, a process that never ends, a violation of the user's own, a subprocess."""

    def scenario(world: Simulation) -> None:
        async def raises() -> None:
            await asyncio.sleep(0.1)
            raise KeyError("lost")

        async def hangs() -> None:
            await asyncio.get_running_loop().create_future()

        async def reports() -> None:
            world.violated("the flag is wrong")

        async def subprocess() -> None:
            await asyncio.create_subprocess_exec("true")

        world.process({"raises": raises, "hangs": hangs, "reports": reports, "subprocess": subprocess}[main], name=main)

    with pytest.raises(Found) as found:
        check(scenario, seeds=[1], plan=CALM)
    assert sentence in str(found.value)
    assert found.value.outcome.seed == 1


def test_an_address_that_is_not_there_is_refused_as_anywhere() -> None:
    """The client goes on to the next address, as it does with real sockets."""

    def scenario(world: Simulation) -> None:
        async def main() -> None:
            async with synod.connect(f"replica-9:2181,{world.hosts}") as cell:
                await cell.create("/a")

        world.process(main)

    for seed in range(3):
        assert run(scenario, seed=seed, plan=CALM).violation is None


def test_the_name_of_a_removed_replica_leads_to_a_present_one() -> None:
    """A client that knows only the first members still finds the cell, because the operator keeps their names."""

    def scenario(simulation: Simulation) -> None:
        world = simulation._world

        async def main() -> None:
            async with synod.connect(simulation.hosts) as cell:
                await cell.create("/a")
                leader = next(machine for machine in world.machines.values() if machine.leads)
                gone = next(id_ for id_ in world.machines if id_ != leader.id)
                while not world.operator.remove(leader, gone):  # noqa: ASYNC110 - until the others have caught up
                    await asyncio.sleep(0.1)
                while world.members.member(gone) is not None:  # noqa: ASYNC110 - the world has no event for it
                    await asyncio.sleep(0.1)
            async with synod.connect(f"replica-{gone}:2181") as cell:
                assert await cell.exists("/a")

        simulation.process(main)

    assert run(scenario, seed=1, plan=CALM).violation is None

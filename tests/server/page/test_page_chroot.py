"""Commands with a chroot in `--cell`: they show and change one environment, or concern the whole cell."""

import asyncio
import json

import pytest
from page_world import replica

import synod
from _cells import synod as typed
from client.client_systems import wait_for_children
from synod.service import Registration


async def output(cell: str, *arguments: str):
    done = await asyncio.to_thread(typed, *arguments, "--json", cell=cell)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


async def test_locks_are_listed_and_broken_in_one_environment(tmp_path):
    """The same path in another environment is not touched."""
    async with replica(tmp_path) as running:
        prod, other = f"{running.hosts}/prod", f"{running.hosts}/prod2"
        async with synod.connect(prod) as one, synod.connect(prod) as waiter, synod.connect(other) as two:
            for cell in (one, two):
                await cell.lock("/report").acquire()
            waiting = asyncio.create_task(waiter.lock("/report").acquire())
            await wait_for_children(one, "/report", 2)
            found = await output(prod, "locks")
            assert ([lock["path"] for lock in found["locks"]], found["held"]) == (["/report"], 1)
            assert (await output(other, "locks"))["locks"] == []
            await output(prod, "locks", "/report", "--break")
            assert await waiting
            assert len(await two.children("/report")) == 1


async def test_services_are_listed_and_drained_in_one_environment(tmp_path):
    """An instance with the same address outside the chroot keeps its requests. `status` ignores the chroot."""
    async with replica(tmp_path) as running:
        prod = f"{running.hosts}/team/prod"
        async with (
            synod.connect(prod) as inside,
            synod.connect(running.hosts) as outside,
            Registration(inside, "shop", "http://127.0.0.1:1"),
            Registration(outside, "shop", "http://127.0.0.1:1"),
            Registration(outside, "billing", "http://127.0.0.1:1"),
        ):
            for action, weight in (("--drain", 0), ("--resume", 100)):
                await output(prod, "services", "shop", action, "127.0.0.1:1")
                await running.until(
                    "services?chroot=/team/prod",
                    lambda found, weight=weight: found["services"][0]["instances"][0]["weight"] == weight,
                )
                assert await outside.exists("/drains") is None
            assert [service["name"] for service in (await output(prod, "services"))["services"]] == ["shop"]
            assert await output(prod, "status")


def test_restore_names_its_own_way_to_select_an_environment():
    """The paths in a backup already contain the chroot."""
    done = typed("restore", "monday.synod", "--cell", "127.0.0.1:1/prod")
    assert (done.returncode, "--cell 127.0.0.1:1 --below /prod`" in done.stderr) == (2, True), done.stderr


@pytest.mark.parametrize("words", ["ls", "jobs", "lock /a -- true", "restore monday.synod --cell local"])
def test_a_command_cannot_reach_the_in_process_cell(words):
    """It says so, instead of looking for a host of that name or working on an empty cell of its own."""
    done = typed(*words.split(), cell="local")
    assert (done.returncode, "Run `synod up`" in done.stderr) == (2, True), done.stderr

"""What an instance logs about another one that it cannot reach, with the real client in simulated time."""

import asyncio
import logging

import pytest

import synod
from synod.formats.services import Instance
from synod.framework.directory import KeyRules
from synod.framework.shards import Ownership, ProbeResult
from synod.sim import Plan, Simulation, run

BLOCKED_S = 20.0


def messages_about(reply: ProbeResult, caplog, *, is_alive: bool) -> list[str]:
    """Return what an instance logs about 10.0.0.2, which gives this reply for `BLOCKED_S` and then responds."""
    caplog.set_level(logging.INFO, "synod.shards")

    def scenario(world: Simulation) -> None:
        async def other(hosts: str) -> None:
            async with synod.connect(hosts, session_timeout_ms=4_000) as cell:
                entry = Instance("other", "10.0.0.2:7200").encode()
                await cell.create("/shards/shop/instances/other", entry, ephemeral=True, makepath=True)
                if is_alive:
                    await asyncio.sleep(BLOCKED_S + 10)
                else:
                    await cell.detach()  # the session lasts until its timeout, as that of a killed process

        async def watcher(hosts: str) -> None:
            loop = asyncio.get_running_loop()
            opens_at = loop.time() + BLOCKED_S

            async def ask(_instance: Instance) -> ProbeResult:
                return reply if loop.time() < opens_at else ProbeResult.ANSWERED

            async with synod.connect(hosts, session_timeout_ms=4_000) as cell:
                ownership = Ownership(cell, "shop", KeyRules(["/items/{item}"]), "watcher", count=4)
                await ownership.agree()
                await ownership.start(Instance("watcher", "10.0.0.1:7200"), ask)
                await asyncio.sleep(BLOCKED_S + 5)
                await ownership.close()

        world.process(other, world.hosts)
        world.process(watcher, world.hosts)

    assert run(scenario, seed=1, plan=Plan.calm(replicas=1)).violation is None
    return [message for message in caplog.messages if "10.0.0.2:7200" in message]


@pytest.mark.parametrize("reply", [ProbeResult.SILENT, ProbeResult.REFUSED])
def test_a_blocked_port_is_logged_once_with_its_cure(caplog, reply):
    """A firewall may drop packets or reject them."""
    blocked, opened = messages_about(reply, caplog, is_alive=True)
    assert "Open that port in the firewall" in blocked
    assert "can be reached again" in opened


def test_an_instance_leaves_within_seconds_when_its_cell_is_gone():
    """It keeps its ports until then, and its successor needs them."""
    durations: list[float] = []

    def scenario(world: Simulation) -> None:
        async def instance(hosts: str) -> None:
            loop = asyncio.get_running_loop()
            async with synod.connect(hosts) as cell:
                ownership = Ownership(cell, "shop", KeyRules(["/items/{item}"]), "alone", count=4)
                await ownership.agree()
                await ownership.start(Instance("alone", "10.0.0.1:7200"))
                await ownership.ready()
                process.cut(60.0)
                while cell.state == "connected":  # noqa: ASYNC110 -- simulated time
                    await asyncio.sleep(0.1)
                began = loop.time()
                await ownership.drain()
                await ownership.close()
                durations.append(loop.time() - began)

        process = world.process(instance, world.hosts)

    assert run(scenario, seed=1, plan=Plan.calm(replicas=1)).violation is None
    assert durations[0] < 5.0


def test_a_dead_instance_is_not_blamed_on_the_firewall(caplog):
    assert messages_about(ProbeResult.REFUSED, caplog, is_alive=False) == []

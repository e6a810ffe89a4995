"""Threads of simulated processes, and connections between them."""

import asyncio
import threading

import pytest

from synod.sim import Plan, Simulation, run

CALM = Plan.calm(replicas=1)


def test_a_thread_runs_in_simulated_time_and_dies_with_its_process():
    """The event loop runs while the thread sleeps. No real thread outlives the simulation."""
    events = []

    def scenario(world: Simulation) -> None:
        def work() -> str:
            events.append("began")
            world.sleep(10.0)
            return "ended"

        async def worker() -> None:
            events.append(await asyncio.to_thread(work))

        async def killer() -> None:
            await asyncio.sleep(1.0)
            process.kill()

        process = world.process(worker)
        world.process(killer)

    assert run(scenario, seed=1, plan=CALM, seconds=1).violation is None
    assert events == ["began", "began", "ended"]
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("synod-sim")]


def test_a_coroutine_may_not_sleep_like_a_thread():
    """It would stop the whole world."""

    def scenario(world: Simulation) -> None:
        with pytest.raises(Exception, match=r"use asyncio\.sleep"):
            world.sleep(1.0)

    assert run(scenario, seed=1, plan=CALM, seconds=1).violation is None


def test_bytes_wait_while_a_process_is_isolated_and_its_death_resets_the_connection():
    """They arrive in order when the partition has healed."""
    addresses, heard = [], []

    def scenario(world: Simulation) -> None:
        class Listening(asyncio.Protocol):
            def data_received(self, data: bytes) -> None:
                heard.append((data, world.now > 5.0))

            def connection_lost(self, error: Exception | None) -> None:
                heard.append(type(error))

        async def server() -> None:
            listener = await asyncio.get_running_loop().create_server(Listening)
            addresses.append(listener.sockets[0].getsockname())
            await asyncio.sleep(10.0)

        async def client() -> None:
            await asyncio.sleep(0.1)
            transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *addresses[0])
            transport.write(b"before")
            process.isolate(5.0)
            transport.write(b"during")
            await asyncio.sleep(6.0)

        world.process(server)
        process = world.process(client)

    assert run(scenario, seed=1, plan=CALM, seconds=1).violation is None
    assert heard == [(b"before", False), (b"during", True), ConnectionResetError]


def test_delayed_packets_arrive_in_order_after_their_sender_has_given_up():
    """A connection that is opened after the fault overtakes them."""
    arrivals, addresses = [], []

    def scenario(world: Simulation) -> None:
        began = world.now

        class Receiver(asyncio.Protocol):
            def data_received(self, data: bytes) -> None:
                arrivals.append((data, round(world.now - began)))

        async def server() -> None:
            listener = await asyncio.get_running_loop().create_server(Receiver)
            addresses.append(listener.sockets[0].getsockname())
            await asyncio.sleep(125.0)

        async def client() -> None:
            await asyncio.sleep(1.0)
            receiver.delay_packets(1.0, by_s=120.0)
            early, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *addresses[0])
            early.write(b"first")
            await asyncio.sleep(2.0)
            early.write(b"second")
            early.abort()
            late, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *addresses[0])
            late.write(b"retry")

        receiver = world.process(server)
        world.process(client)

    assert run(scenario, seed=0, plan=CALM, seconds=1.0, patience=130.0).violation is None
    assert arrivals == [(b"retry", 3), (b"first", 121), (b"second", 121)]


def test_a_connection_that_is_reset_before_it_is_accepted_does_not_stay_open():
    """A server that waits for its connections to end would otherwise never close."""
    events, addresses = [], []

    def scenario(world: Simulation) -> None:
        class Recording(asyncio.Protocol):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                events.append("made")

            def connection_lost(self, error: Exception | None) -> None:
                events.append("lost")

        async def server() -> None:
            listener = await asyncio.get_running_loop().create_server(Recording)
            addresses.append(listener.sockets[0].getsockname())
            await asyncio.sleep(5.0)

        async def client() -> None:
            await asyncio.sleep(0.1)
            early, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *addresses[0])
            early._peer.abort()
            await asyncio.sleep(1.0)
            late, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *addresses[0])
            late.close()

        world.process(server)
        world.process(client)

    assert run(scenario, seed=1, plan=CALM, seconds=1).violation is None
    assert events == ["made", "lost"]

"""A connection in memory gives a replica the guarantees of TCP, and shares the event loop."""

import asyncio

import pytest

from _waiting import wait_until
from synod.server import MemoryNetwork

LOST = "lost"


class Recorder(asyncio.Protocol):
    def __init__(self):
        self.events = []

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        if data == b"bug":
            raise ValueError(data)
        self.events.append(data)

    def connection_lost(self, exc):
        self.events.append(LOST)


@pytest.fixture
async def network():
    return MemoryNetwork(asyncio.get_running_loop())


def connected(network, replica=1):
    caller, callee = Recorder(), Recorder()
    network.listen(replica, lambda: callee)
    network.connect(replica, caller)
    return caller, callee


async def test_writes_arrive_in_order_and_never_inside_the_writer(network):
    caller, callee = connected(network)
    caller.transport.write(b"a")
    caller.transport.write(b"b")
    assert callee.events == []
    assert await wait_until(lambda: callee.events) == [b"ab"]


@pytest.mark.parametrize("ending", ["close", "abort"])
async def test_a_closed_end_delivers_its_earlier_writes_and_receives_nothing(network, ending):
    caller, callee = connected(network)
    callee.transport.write(b"unread")
    caller.transport.write(b"last")
    getattr(caller.transport, ending)()
    caller.transport.write(b"too late")
    await wait_until(lambda: LOST in callee.events)
    assert (caller.events, callee.events) == ([LOST], [b"last", LOST])


async def test_a_stopped_replica_refuses_connections_until_it_listens_again(network):
    connected(network)
    network.stop_listening(1)
    with pytest.raises(ConnectionRefusedError):
        network.connect(1, Recorder())
    connected(network)


async def test_an_exception_is_reported_and_closes_only_its_connection(network):
    reported = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(type(context["exception"])))
    failing, _ = connected(network)
    caller, callee = connected(network, 2)
    failing.transport.write(b"bug")
    caller.transport.write(b"a")
    await wait_until(lambda: callee.events)
    assert (reported, failing.events, callee.events) == ([ValueError], [LOST], [b"a"])


async def test_a_long_exchange_lets_the_event_loop_run_other_callbacks(network):
    order = []

    def exchange(remaining):
        order.append(remaining)
        if remaining:
            network.call_soon(exchange, remaining - 1)

    network.call_soon(exchange, 1_000)
    asyncio.get_running_loop().call_soon(order.append, "other")
    await wait_until(lambda: 0 in order)
    assert 10 < order.index("other") < 1_000

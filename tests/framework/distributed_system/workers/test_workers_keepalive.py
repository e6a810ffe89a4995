"""The kernel keeps a connection between a caller and a worker for as long as the worker's session can survive a partition."""

import socket

import pytest

import synod
from synod import Request
from synod.framework.distributed_system.workers.common import Channel


def seconds_until_kernel_gives_up(connection):
    idle_s, interval_s, probes = (
        connection.getsockopt(socket.IPPROTO_TCP, option)
        for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
    )
    return idle_s + interval_s * probes


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="macOS has another name for this option")
@pytest.mark.parametrize(("session_s", "expected_s"), [(10, 15), (40, 45)])
async def test_both_ends_outlast_the_workers_session(session_s, expected_s, local_hosts, unique, monkeypatch):
    connections, connection_made = [], Channel.connection_made

    def note_connection(channel, transport):
        connections.append(transport.get_extra_info("socket"))
        connection_made(channel, transport)

    async def inspect_connections(_request, _system):
        return [seconds_until_kernel_gives_up(connection) for connection in connections]

    monkeypatch.setattr(Channel, "connection_made", note_connection)
    options = {"namespace": unique, "handler": inspect_connections, "session_timeout_ms": 1000 * session_s}
    async with synod.AsyncDistributedSystem(["a"], local_hosts, **options) as system:
        assert (await system.process_request(Request("read"))).value == [expected_s, expected_s]

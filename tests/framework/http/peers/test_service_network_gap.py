"""Both ends of a connection to an internal port notice when the other end has vanished in a network gap."""

import asyncio
import contextlib
import ctypes
import secrets
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from client.client_systems import wait_until
from framework.http.peers.link_world import OWNER, Caller, Sender
from framework.http.peers.peer_world import body_of, port_of
from synod.framework.http.peers import Broken, _client, _link_sender
from synod.framework.service.kinds import LEND_PATH
from synod.runtime.platform import discard_unsent

pytestmark = [pytest.mark.slow, pytest.mark.requires("namespaces")]


class Network:
    """A network namespace, whose loopback device stands for the network between two machines."""

    def __init__(self, name: str) -> None:
        self.name = name

    def set(self, state: str) -> None:
        subprocess.run(["ip", "-n", self.name, "link", "set", "lo", state], check=True)

    def is_quiet(self) -> bool:
        """Whether all data is acknowledged. A late acknowledgment would reveal a closed end."""
        sockets = Path("/proc/thread-self/net/tcp").read_text().splitlines()[1:]
        return all(line.split()[4].startswith("00000000:") for line in sockets)

    def run(self, main, loop: str) -> None:
        def inside() -> None:
            with Path("/run/netns", self.name).open() as handle:
                assert ctypes.CDLL(None).setns(handle.fileno(), 0) == 0
            with asyncio.Runner(loop_factory=factory) as runner:
                runner.run(main())

        factory = pytest.importorskip(loop).new_event_loop
        with ThreadPoolExecutor(1) as thread:  # a namespace is entered by one thread
            thread.submit(inside).result()


@pytest.fixture
def network(monkeypatch):
    monkeypatch.setattr(_link_sender, "CONNECT_S", 60.0)
    monkeypatch.setattr(_client, "PROBE_AFTER_S", 1)
    monkeypatch.setattr(_client, "UNHEARD_MS", 2_000)
    network = Network(f"sy{secrets.token_hex(3)}")
    subprocess.run(["ip", "netns", "add", network.name], check=True)
    try:
        network.set("up")
        yield network
    finally:
        subprocess.run(["ip", "netns", "del", network.name], check=True)


@pytest.mark.parametrize(
    ("way", "fault", "loop"),
    [
        ("link", "closed", "asyncio"),
        ("link with TLS", "closed", "uvloop"),
        ("link with TLS", "silent", "asyncio"),
        ("link", "silent before the response", "uvloop"),
        ("HTTP", "closed", "uvloop"),
        ("HTTP with TLS", "silent", "asyncio"),
        ("HTTP", "silent before the response", "asyncio"),
    ],
)
def test_a_request_learns_that_its_sender_has_vanished(network, way, fault, loop):
    """Like a loan or a queued write, the request sends nothing while it waits. A silent sender must give up too."""

    async def main():
        events, is_cut, sender = [], asyncio.Event(), Sender()

        async def app(_scope, receive, send):
            await body_of(receive)
            events.append("held")
            await is_cut.wait()
            if fault == "silent before the response":
                await send({"type": "http.response.start", "status": 200, "headers": []})
            events.append((await receive())["type"])

        async with port_of(app, encrypt="TLS" in way) as port:
            peer = port.peer
            owner = OWNER._replace(address=peer.address, certificate=peer.certificate or "")

            async def by_http():
                with contextlib.suppress(Broken):
                    await (await sender.peer_client.request(peer, "POST", LEND_PATH.encode(), connect_s=60.0)).read()

            forwarding = asyncio.ensure_future(by_http() if "HTTP" in way else sender.forward(Caller(), owner))
            try:
                await wait_until(lambda: events and network.is_quiet(), "the request")
                network.set("down")
                is_cut.set()
                if fault == "closed":
                    sender.links.close()
                    for pool in sender.peer_client._pools.values():
                        for connection in list(pool.opened):
                            discard_unsent(connection._transport)
                            connection.abort()
                    await asyncio.wait([forwarding])
                    await asyncio.sleep(0)  # the loop closes the socket, and the reset is lost
                    network.set("up")
                await wait_until(lambda: events == ["held", "http.disconnect"], "the disconnect")
                if way == "HTTP with TLS":  # the sender of a link has pings instead
                    await wait_until(forwarding.done, "the end of the sender's wait")
            finally:
                network.set("up")
                forwarding.cancel()
                sender.links.close()
                await sender.peer_client.aclose()

    network.run(main, loop)

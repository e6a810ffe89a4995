"""Voters and edge sites as real servers in this process."""

import asyncio
import contextlib
import ssl
import struct
import tomllib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from bench.peers import format_replica

from _waiting import wait_until
from synod.base import format_toml
from synod.certs import OPERATOR_SUBJECT, Keyring, Pair, Secret, SiteId, write_file
from synod.server import free_ports, load_config
from synod.server._peers import BULK
from synod.server._run import Server
from synod.server.http._operator import Operator

KEYRING = Keyring((Secret.new(0),))
CELL_ID = KEYRING.signer.cell_id


class Cell:
    """Voters with the ids from 1 on, and the sites that a test adds."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._configs: dict[int, Path] = {}
        self.running: dict[int, Server] = {}
        self.closing = contextlib.ExitStack()

    async def begin(self, voters: int = 1) -> None:
        ports = dict(enumerate(free_ports(3 * voters)[::3], 1))
        peers = [{"id": id_, "address": f"127.0.0.1:{port + 1}"} for id_, port in ports.items()]
        for id_, port in ports.items():
            config = {"id": id_, "cell_id": CELL_ID, "peers": peers, "auth": {"operators": [OPERATOR_SUBJECT]}}
            self._format(config, KEYRING.issue_replica(CELL_ID, id_, []), port)
            await self.start(id_)
        await wait_until(lambda: all(server.host.replica.can_read for server in self.running.values()))

    def _format(self, config: dict, pair: Pair, port: int) -> None:
        directory = self._path / f"{config['id']}-{config.get('incarnation', 1)}"
        directory.mkdir()
        listen = {kind: f"127.0.0.1:{port + n}" for n, kind in enumerate(("client", "peer", "http"))}
        tls = {"ca": "ca.pem", "cert": "replica.pem", "key": "replica.key"}
        text = format_toml({**config, "data_dir": "data", "listen": listen, "tls": tls})
        files = {"ca.pem": KEYRING.authorities, "replica.pem": pair.cert, "replica.key": pair.key, "synod.toml": text}
        for name, contents in files.items():
            write_file(directory / name, contents)
        self._configs[config["id"]] = directory / "synod.toml"
        format_replica(directory / "synod.toml")

    async def start(self, id_: int) -> Server:
        server = self.running[id_] = Server(load_config(self._configs[id_]), owns_process=False)
        await server.start()
        return server

    async def stop(self, *ids: int) -> None:
        for id_ in ids:
            await self.running.pop(id_).stop(hand_over=False)

    async def leader(self) -> Server:
        await wait_until(lambda: any(server.host.replica.paxos.serving for server in self.running.values()))
        return next(server for server in self.running.values() if server.host.replica.paxos.serving)

    async def operator(self) -> Operator:
        return Operator((await self.leader()).host)

    async def add(self, id_: int, **config: object) -> Server:
        """Add a site and start it. Wait until it serves."""
        at = {key: f"site-{id_}.edge.invalid:{n}" for n, key in enumerate(("client", "address", "http"), 2181)}
        answer = await (await self.operator()).member_add({"id": id_, "role": "observer", **at})
        pair = KEYRING.issue_site(SiteId(CELL_ID, id_, answer["incarnation"]))
        self._format(tomllib.loads(answer["config"]) | config, pair, free_ports(3)[0])
        site = await self.start(id_)
        await wait_until(lambda: site.host.replica.can_read)
        return site

    async def greet(self, voter: int, tls: ssl.SSLContext, hello: bytes) -> tuple[bytes, asyncio.StreamReader]:
        """Open a bulk connection. Returns the voter's first message, and the rest of the stream."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.running[voter].config.peer.port, ssl=tls)
        self.closing.callback(lambda: writer.transport.abort())  # keeps the writer, whose finalizer would close it
        writer.write(struct.pack(">I", len(hello) + 1) + BULK + hello)
        return await reader.readexactly(int.from_bytes(await reader.readexactly(4))), reader


@pytest.fixture
async def cell(tmp_path: Path) -> AsyncIterator[Cell]:
    made = Cell(tmp_path)
    with made.closing:
        yield made
    await made.stop(*made.running)

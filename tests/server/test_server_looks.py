"""A replica also dials peers with higher ids when it needs them: docs/internals/decisions/membership.md."""

import asyncio
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest
from bench.peers import format_replica

from _cells import config_document, write_config
from _waiting import PATIENCE_S, wait_until
from synod.base import Ballot
from synod.core.paxos import Heartbeat, Paxos, encode
from synod.core.replica import Hello, decode_message, encode_message
from synod.core.storage import RealFileSystem, Store, StoreOptions
from synod.core.storage._identity import write_identity
from synod.server import Config, _dialer, _peers, load_config
from synod.server._run import Server

pytestmark = pytest.mark.requires("pure")  # constants of compiled modules cannot be changed

Kinds = asyncio.Queue[bytes]


def make_veteran(config: Config) -> None:
    """Give a new directory a promise and the format of an older version, so that it votes without a creation."""
    fs = RealFileSystem()
    small = StoreOptions(segment_bytes=1 << 16)
    store = Store.open(fs, config.data_dir, cell_id=config.cell_id, replica_id=config.id, options=small)
    store.append(promised=Ballot(1, 1), chosen_mark=0, entries=())
    store.sync()
    store.close()
    write_identity(fs, config.data_dir, replace(store.identity, is_veteran=True))


@asynccontextmanager
async def beside(directory: Path) -> AsyncIterator[tuple[Server, Kinds]]:
    """Replica 1, and the kinds of its connections to a simulated replica 2, which accepts them and never dials."""
    kinds = Kinds()

    answering: list[asyncio.Task[None] | None] = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answering.append(asyncio.current_task())
        with suppress(ConnectionError, asyncio.IncompleteReadError):
            (length,) = struct.unpack(">I", await reader.readexactly(4))
            called = await reader.readexactly(length)
            shown = decode_message(called[1:])
            assert isinstance(shown, Hello)
            mine = Hello(2, 2, shown.cell_id, shown.configuration, 2, 1, 1, 1, 1, Ballot(0, 0), 0)
            back = called[:1] + encode_message(mine)
            writer.write(struct.pack(">I", len(back)) + back)
            kinds.put_nowait(called[:1])
            await reader.read()
        writer.close()
        with suppress(ConnectionError):
            await writer.wait_closed()

    document = config_document(directory)
    async with await asyncio.start_server(answer, "127.0.0.1", 0) as other:
        second = {"id": 2, "address": f"127.0.0.1:{other.sockets[0].getsockname()[1]}"}
        path = write_config(directory / "1.toml", {**document, "peers": [*document["peers"], second]})
        format_replica(path)
        make_veteran(load_config(path))
        server = Server(load_config(path))
        await server.start()
        try:
            async with asyncio.timeout(PATIENCE_S):
                yield server, kinds
        finally:
            await server.stop(hand_over=False)
            await asyncio.gather(*filter(None, answering))


async def test_a_started_replica_has_its_disk_checked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica that has just started asks its peers to check its disk: with an older copy of it, it must not vote."""
    monkeypatch.setattr(_dialer, "AWAY_CHECK_S", 1e9)  # these calls come too seldom for that
    async with beside(tmp_path) as (server, kinds):
        assert await kinds.get() == _peers.LOOK
        await wait_until(lambda: not server.host.replica.voting.awaited)


async def test_a_peer_is_dialled_again_after_an_unexpected_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    errors, call = [RuntimeError("unexpected")], _dialer._call

    async def fails_once(host, peer, *, bulk=False, look=False):
        if errors and not (bulk or look):
            raise errors.pop()
        return await call(host, peer, bulk=bulk, look=look)

    monkeypatch.setattr(_dialer, "_call", fails_once)
    for name in ("AWAY_S", "AWAY_CHECK_S", "AFTER_BUG_S"):
        monkeypatch.setattr(_dialer, name, 0.01)
    async with beside(tmp_path) as (_, kinds):
        while await kinds.get() != _peers.MAIN:
            pass
    assert "RuntimeError: unexpected" in caplog.text


async def test_messages_behind_the_hello_of_a_disk_check_are_ignored() -> None:
    """They must not be read as a second hello, and logged as a refusal."""
    shown = encode_message(Hello(2, 2, bytes(16), bytes(16), 3, 1, 1, 1, 1, Ballot(1, 3), 0))
    welcomes, refusals = [], []

    class Inputs:
        check_hello = staticmethod(lambda data, main: decode_message(data))

    class Host:
        inputs = Inputs()
        disk_accepted = staticmethod(welcomes.append)
        peer_refused = staticmethod(lambda connection, reason: refusals.append(reason))

    connection = _peers.PeerConnection(cast("Host", Host()), dialled=3, look=True)
    heartbeat = encode(Heartbeat(Ballot(1, 3), 0, 1, quorum_connected=True, read_only=False))
    connection.data_received(b"".join(struct.pack(">I", len(one)) + one for one in (_peers.MAIN + shown, heartbeat)))
    assert (welcomes, refusals) == ([3], [])


async def test_a_peer_that_knows_fewer_members_is_dialled_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A peer that has missed a membership change is dialled at once, since it may believe that it is the only voter."""
    monkeypatch.setattr(_dialer, "AWAY_S", 1e9)
    monkeypatch.setattr(_dialer, "AWAY_CHECK_S", 0.01)
    monkeypatch.setattr(Paxos, "changes_known", 1)
    async with beside(tmp_path) as (_, kinds):
        while await kinds.get() != _peers.MAIN:
            pass


async def test_a_peer_that_does_not_dial_for_long_is_dialled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A peer that does not dial for long is dialled: it may know only old addresses."""
    monkeypatch.setattr(_dialer, "AWAY_S", 0.02)
    monkeypatch.setattr(_dialer, "AWAY_CHECK_S", 0.01)
    async with beside(tmp_path) as (_, kinds):
        while await kinds.get() != _peers.MAIN:
            pass


async def test_a_removed_replica_dials_the_present_addresses(tmp_path: Path) -> None:
    """It ends when the members refuse it, and its config names the address that a member had before it moved."""
    async with beside(tmp_path) as (server, _):
        host = server.host
        before = host.replica.configuration
        moved = before.moved(2, "127.0.0.1:2")
        host.replica.peers.configuration = moved.removed(1)
        addresses = host.addresses()
        host.replica.peers.configuration = before
    assert addresses == {2: "127.0.0.1:2"}

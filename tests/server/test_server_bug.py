"""A replica that meets a bug of its own stops, and restarts from its durable state."""

import asyncio
from collections.abc import AsyncIterator, Iterator

import pytest

from _cells import config_document
from synod.base import Ballot, Corruption, Entry, InvariantViolation, RemoteProtocolError, StorageError
from synod.core.storage import Identity, RealFileSystem, Store, format_directory
from synod.core.tree import Tree
from synod.server import _run, parse_config, serve
from synod.server._host import Host
from synod.tools.backup._verify import verify

pytestmark = pytest.mark.requires("pure")  # methods of compiled classes cannot be replaced

FIRST = Ballot(1, 1)


@pytest.fixture
async def stopped() -> asyncio.Future[str]:
    """Gets the reason for which the host stops."""
    return asyncio.get_running_loop().create_future()


@pytest.fixture
async def host(tmp_path, stopped) -> AsyncIterator[Host]:
    """The host of a cell of one, without its sockets."""
    config = parse_config(config_document(tmp_path), str(tmp_path / "replica.toml"))
    format_directory(RealFileSystem(), config.data_dir, Identity(1, 1, config.configuration, 1))
    made = Host(config, on_stop=stopped.set_result)
    made.start()
    yield made
    made.close()


def broken(*_: object) -> None:
    raise InvariantViolation("two and two are five")


@pytest.mark.parametrize("where", ["ready", "step", "client_data", "persisted"])
async def test_a_bug_stops_the_replica_at_once(host, stopped, monkeypatch, where) -> None:
    """An exception stops the replica. An incomplete turn may have lost chunks of a snapshot or messages to peers."""
    monkeypatch.setattr(host.replica, where, broken)
    match where:
        case "ready":
            host.poke()
        case "step":
            host.peer_message(2, b"x")
        case "client_data":
            host.client_data(1, b"x")
        case "persisted":
            host._from_disk(host.persisted, 1, 0.001, 1)
    reason = await asyncio.wait_for(stopped, 30)
    assert "a bug in synod: InvariantViolation('two and two are five'). No durable data was lost" in reason


def test_a_bug_does_not_end_the_process_like_a_removal(tmp_path, monkeypatch) -> None:
    """After a bug the exit code is 3, so that a supervisor restarts the replica. 1 means that it was removed."""

    def fails(_: object) -> None:
        raise RuntimeError("unexpected")

    monkeypatch.setattr(_run, "Server", fails)
    assert serve(parse_config(config_document(tmp_path), str(tmp_path / "replica.toml"))) == 3


async def test_an_invalid_message_of_a_peer_does_not_stop_the_replica(host, stopped) -> None:
    """An invalid message ends the peer's connection, but does not stop the replica."""
    with pytest.raises(RemoteProtocolError):
        host.peer_message(2, b"\xff\xff")
    assert not stopped.done()


@pytest.mark.parametrize("recorder_bytes", [0, 8_000_000])
@pytest.mark.parametrize("error", [Corruption, StorageError])
async def test_a_fetched_snapshot_that_cannot_be_read_is_no_bug(tmp_path, recorder_bytes, error) -> None:
    """A damaged file is given up, and a failed disk stops the replica, with the recorder as without it."""
    document = {**config_document(tmp_path), "recorder": {"bytes": recorder_bytes}}
    config = parse_config(document, str(tmp_path / "replica.toml"))
    format_directory(RealFileSystem(), config.data_dir, Identity(1, 1, config.configuration, 1))
    reasons: list[str] = []

    def chunks() -> Iterator[bytes]:
        yield from ()
        raise error("injected")

    host = Host(config, on_stop=reasons.append)
    try:
        transfer = host.replica.transfer
        transfer.installing = 7
        host.transfer_read(7, chunks())
        if not reasons:
            stop = host.inputs.ready().stop
            reasons += [stop] if stop else []
        if error is Corruption:
            assert (reasons, transfer.installing) == ([], None)
        else:
            assert reasons == ["it cannot read the snapshot that it has fetched: injected"]
    finally:
        host.close()


async def test_an_incomplete_snapshot_is_skipped_for_the_one_before_it(tmp_path) -> None:
    """If a snapshot lacks a chunk, the start falls back to the snapshot before it and to the log."""
    config = parse_config(config_document(tmp_path), str(tmp_path / "replica.toml"))
    fs = RealFileSystem()
    format_directory(fs, config.data_dir, Identity(1, 1, config.configuration, 1))
    tree = Tree(configuration=config.configuration.encode())
    store = Store.open(fs, config.data_dir, cell_id=config.cell_id, replica_id=1)
    for slot in (1, 2):
        tree.apply(slot, b"", None)
        store.append(promised=FIRST, chosen_mark=slot, entries=(Entry(slot, FIRST, b""),))
        store.sync()
        tree.begin_snapshot()
        chunks = []
        while (chunk := tree.snapshot_step(64)) is not None:
            chunks.append(chunk)
        assert len(chunks) > 2
        store.snapshot_begin(slot)
        for number, chunk in enumerate(chunks):
            if slot == 1 or number != 1:
                store.snapshot_write(chunk)
        store.snapshot_commit()
    store.close()
    host = Host(config, on_stop=print)
    try:
        assert host.replica.tree.slot == 1
        assert host.replica.snapshot_slot == 1
    finally:
        host.close()


@pytest.mark.parametrize(
    ("field", "value"), [("slot", 2), ("slot", 7), ("configuration", b"")], ids=["earlier", "later", "no member list"]
)
async def test_a_snapshot_with_a_wrong_head_is_skipped_for_the_one_before_it(tmp_path, field, value) -> None:
    """A bit has flipped before the checksums were made. With a later slot, chosen slots would never be applied."""
    config = parse_config(config_document(tmp_path), str(tmp_path / "replica.toml"))
    fs = RealFileSystem()
    format_directory(fs, config.data_dir, Identity(1, 1, config.configuration, 1))
    tree = Tree(configuration=config.configuration.encode())
    store = Store.open(fs, config.data_dir, cell_id=config.cell_id, replica_id=1)
    for slot in (1, 2, 3):
        tree.apply(slot, b"", None)
        store.append(promised=FIRST, chosen_mark=slot, entries=(Entry(slot, FIRST, b""),))
        store.sync()
        if slot == 3:
            setattr(tree, field, value)
        tree.begin_snapshot()
        store.snapshot_begin(slot)
        while (chunk := tree.snapshot_step(1 << 20)) is not None:
            store.snapshot_write(chunk)
        store.snapshot_commit()
    store.close()
    host = Host(config, on_stop=print)
    try:
        assert (host.replica.snapshot_slot, host.replica.tree.slot, host.replica.paxos.chosen_mark) == (2, 2, 3)
    finally:
        host.close()
    assert any("the snapshot of slot 3" in finding for finding in verify(config.data_dir).damage)

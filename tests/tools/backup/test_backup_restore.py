"""Backups: damage is found and reported; a restored cell has the same contents, and its fencing tokens do not fall."""

import asyncio
import contextlib
import itertools
import json
import secrets
import signal
import struct
import subprocess
import threading
import time
import zlib
from collections.abc import Sequence

import pytest
from bench.peers import free_ports

from _backup_files import CELL, CONFIGURATION, file_of, written
from _cells import (
    PAUSE_S,
    SETTINGS,
    SYNOD,
    RealCell,
    config_document,
    contents,
    operated,
    sentence,
    synod,
    write_config,
)
from _forks import started
from _waiting import PATIENCE_S, wait_for
from synod.base import NoAuth, NoNode, NotApplied, SynodError, UserError
from synod.client import BlockingCell, Cell
from synod.client import connect as synod_connect
from synod.core.storage import RealFileSystem, load_identity
from synod.core.storage._backup import HEADER_BYTES
from synod.core.tree import Tree
from synod.core.tree._acl import OPEN_ACL as TREE_OPEN_ACL
from synod.core.tree._znode import TTL
from synod.server import load_config
from synod.server.embedded import local
from synod.sim import Plan
from synod.sim import run as run_in_simulation
from synod.tools.backup._file import Damaged, open_backup
from synod.tools.backup._restore_online import OnlineRestore, RestorableZnode, persistent_znodes
from synod.tools.backup._restore_replica import begin_replica
from synod.tools.cli._output import print_error
from synod.tools.cli._progress import show_progress
from synod.wire import ACL, OPEN_ACL, PERM_ALL, PERM_READ, Create


class Interrupted(Exception):
    """The command was interrupted."""


@pytest.fixture(scope="module")
def good() -> bytes:
    """The contents of a backup of a small tree."""
    tree = Tree(zxid=7, configuration=CONFIGURATION.encode())
    tree.slot = 3
    return file_of(tree)


# -- the file ---------------------------------------------------------------------------------------------------


def refusal(path: str) -> str:
    """Return the error for an unusable file, which must be one sentence."""
    with pytest.raises(NotApplied) as caught, open_backup(path):
        pass
    assert isinstance(caught.value, (UserError, Damaged))
    text = str(caught.value)
    assert path in text
    assert "\n" not in text
    return text


def test_every_damaged_byte_of_a_backup_is_found(good, tmp_path):
    """A file with any changed byte is refused, and the message names the file."""
    path = written(tmp_path / "b", good)
    with open_backup(path) as (reader, summary):
        assert (reader.header.slot, summary.znodes - 1) == (3, reader.header.znodes)
    for at in range(len(good)):
        refusal(written(tmp_path / "b", good[:at] + bytes([good[at] ^ 1 << at % 8]) + good[at + 1 :]))


def test_every_truncation_of_a_backup_is_found(good, tmp_path):
    """An additional byte is found as well."""
    for size in range(len(good)):
        said = refusal(written(tmp_path / "b", good[:size]))
        if size >= 8:
            assert "truncated" in said
    assert "too long" in refusal(written(tmp_path / "b", good + b"\0"))


def test_a_backup_with_another_digest_than_the_cells_is_refused(tmp_path):
    """All checksums are valid, but the state is another one. Only the cell's digest shows that."""
    tree = Tree(configuration=CONFIGURATION.encode())
    tree.slot = 3
    assert "agreed on" in refusal(written(tmp_path / "b", file_of(tree, digest=bytes(16))))


def newer_header(data: bytes) -> bytes:
    body = data[:8] + struct.pack(">H", 2) + data[10 : HEADER_BYTES - 4]
    return body + struct.pack(">I", zlib.crc32(body)) + data[HEADER_BYTES:]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "code", "said"),
    [
        (lambda data: newer_header(data), 2, "newer synod"),
        (lambda data: b"%PDF" + data[4:], 2, "is not a backup of a cell"),
        (lambda data: b"", 2, "is not a backup of a cell"),
        (lambda data: data[:-1], 1, "truncated"),
        (lambda data: data[:-1] + b"\0", 1, "does not match"),
    ],
    ids=["newer", "foreign", "empty", "truncated", "damaged"],
)
def test_an_unusable_backup_changes_nothing(good, tmp_path, change, code, said):
    """All forms of `restore`, and `verify`, print one sentence and create nothing."""
    bad = written(tmp_path / "bad", change(good))
    document = config_document(tmp_path)
    config = str(write_config(tmp_path / "replica.toml", document))
    before = contents(tmp_path)
    for command in (
        ("verify", bad),
        ("restore", bad, config),
        ("restore", bad, "--data-dir", str(tmp_path / "new")),
        ("restore", bad, "--cell", "127.0.0.1:1"),
    ):
        done = synod(*command)
        assert (done.returncode, done.stdout) == (code, ""), command
        assert said in sentence(done.stderr)
    assert contents(tmp_path) == before
    assert not (tmp_path / "data").exists()


def test_a_backup_newer_than_the_clock_is_refused(good, tmp_path, monkeypatch):
    """The new cell would repeat fencing tokens that the old one issued after the backup."""
    config = write_config(tmp_path / "replica.toml", config_document(tmp_path))
    monkeypatch.setattr("time.time", lambda: -1.0)
    with pytest.raises(UserError, match="clock shows an earlier time"):
        begin_replica(written(tmp_path / "good", good), load_config(str(config), ()), warn=print_error)
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize("is_ahead", [False, True])
def test_a_restore_warns_if_the_tokens_of_the_backup_are_ahead_of_the_clock(is_ahead, is_local, tmp_path):
    """The first leader of the old cell had a wrong clock. The clock of the new one cannot raise the tokens above its zxids."""
    tree = Tree(zxid=1 << 60 if is_ahead else 1_700_000_000_000 * 128, configuration=CONFIGURATION.encode())
    tree.slot = 3
    config = write_config(tmp_path / "replica.toml", config_document(tmp_path))
    target = ("--data-dir", str(tmp_path / "cell")) if is_local else (str(config),)
    done = synod("restore", written(tmp_path / "b", file_of(tree)), *target)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("will reissue the fencing tokens") == is_ahead


def test_a_restore_interrupted_by_a_power_cut_can_be_repeated(good, tmp_path):
    """The directory has the state, but no identity yet. The same backup completes it, and other files are kept."""
    path = written(tmp_path / "good", good)
    config = load_config(str(write_config(tmp_path / "replica.toml", config_document(tmp_path))), ())
    begin_replica(path, config, warn=print_error)
    [snapshot] = (tmp_path / "data").glob("*.snap")
    (tmp_path / "data" / "identity.json").unlink()
    begin_replica(path, config, warn=print_error)
    assert load_identity(RealFileSystem(), config.data_dir).replica_id == 1
    (tmp_path / "data" / "identity.json").unlink()
    snapshot.rename(tmp_path / "data" / "00000000000000000009.snap")
    with pytest.raises(UserError, match="is not empty"):
        begin_replica(path, config, warn=print_error)


def test_a_restore_into_new_directories_prints_json(good, tmp_path):
    """With --json, both forms print one document that describes the new cell."""
    path = written(tmp_path / "good", good)
    document = config_document(tmp_path)
    done = synod("restore", path, str(write_config(tmp_path / "replica.toml", document)), "--json")
    assert json.loads(done.stdout) == {"cell_id": document["cell_id"], "id": 1, "data_dir": str(tmp_path / "data")}
    new = tmp_path / "new"
    done = synod(
        "restore", path, "--data-dir", str(new), "--replicas", "2", "--client-port", str(free_ports(1)[0]), "--json"
    )
    config = load_config(str(new / "replica-2" / "synod.toml"), ())
    assert json.loads(done.stdout) == {"cell_id": config.cell_id, "replicas": 2, "data_dir": str(new)}


@pytest.mark.slow
def test_a_restore_prints_the_command_that_runs_its_cell(good, tmp_path):
    """`synod up` refuses a directory unless it is given the same number of replicas and the same port."""
    path, new, port = written(tmp_path / "good", good), tmp_path / "new cell", free_ports(1)[0]
    done = synod("restore", path, "--data-dir", str(new), "--replicas", "1", "--client-port", str(port))
    assert f"with: synod up --data-dir '{new}' --replicas 1 --client-port {port}\n" in done.stderr


@pytest.mark.slow
def test_usage_errors_with_a_valid_backup(good, tmp_path):
    """For example no target, the same cell id, a directory that is not empty, an empty path, or an existing file."""
    path = written(tmp_path / "good", good)
    document = config_document(tmp_path)
    config = str(write_config(tmp_path / "replica.toml", document))
    same = str(write_config(tmp_path / "same.toml", document | {"cell_id": CELL}))
    for command, code, said in (
        (("restore", path), 2, "restore needs exactly one of"),
        (("restore", path, config, "--cell", "127.0.0.1:1"), 2, "restore needs exactly one of"),
        (("restore", str(tmp_path / "none"), config), 2, "cannot be read"),
        (("restore", path, same), 2, "has the same cell_id"),
        (("restore", path, "--cell", "127.0.0.1:1", "--below", "/none"), 2, "holds nothing at /none"),
        (("verify", str(tmp_path / "none")), 2, "cannot be read"),
        (("verify", str(tmp_path)), 2, "not a replica's data directory"),
        (("backup", "--cell", "127.0.0.1:1", "--timeout", "1", str(tmp_path / "x")), 3, "no replica of"),
        (("backup", "--cell", "127.0.0.1:1", str(tmp_path)), 2, "is a directory"),
        (("backup", "--cell", "127.0.0.1:1", path), 2, "already exists and was not changed"),
        (("backup", "--cell", "127.0.0.1:1", "--timeout", "1", "--force", path), 3, "no replica of"),
    ):
        before = contents(tmp_path)
        done = synod(*command)
        assert (done.returncode, done.stdout) == (code, ""), (command, done.stderr)
        assert said in sentence(done.stderr)
        assert contents(tmp_path) == before
    assert synod("restore", path, config).returncode == 0
    again = synod("restore", path, config)
    assert (again.returncode, "is already formatted" in sentence(again.stderr)) == (2, True)
    done = synod("restore", path, "--data-dir", str(tmp_path / "new"), "--client-port", str(free_ports(1)[0]))
    assert done.returncode == 0, done.stderr
    again = synod("restore", path, "--data-dir", str(tmp_path / "new"))
    assert (again.returncode, "already holds a cell" in sentence(again.stderr)) == (2, True)


# -- data directories --------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_verify_reports_damage_in_a_data_directory_and_changes_nothing(good, tmp_path):
    """The damage is in the identity and the snapshot of a replica that started from a backup."""
    path = written(tmp_path / "good", good)
    config = str(write_config(tmp_path / "replica.toml", config_document(tmp_path)))
    assert synod("restore", path, config).returncode == 0
    data = tmp_path / "data"
    done = synod("verify", str(data), "--json")
    found = json.loads(done.stdout)
    assert (done.returncode, found["sound"], found["id"], list(found["snapshots"])) == (0, True, 1, ["3"])
    for file in sorted(data.iterdir()):
        whole = file.read_bytes()
        file.write_bytes(whole[:60] + bytes([whole[60] ^ 4]) + whole[61:])
        before = contents(data)
        done = synod("verify", str(data))
        assert (done.returncode, done.stdout) == (1, "")
        assert str(file) in sentence(done.stderr)
        assert contents(data) == before
        file.write_bytes(whole)
    assert synod("verify", str(data)).returncode == 0


@pytest.mark.slow
def test_a_restored_replica_without_its_snapshot_does_not_start_empty(good, tmp_path):
    """Otherwise it would start without the contents that the other replicas have."""
    path = written(tmp_path / "good", good)
    config = str(write_config(tmp_path / "replica.toml", config_document(tmp_path)))
    assert synod("restore", path, config).returncode == 0
    [snapshot] = (tmp_path / "data").glob("*.snap")
    snapshot.unlink()
    done = synod("serve", config)
    assert (done.returncode, "a snapshot that is missing" in sentence(done.stderr)) == (3, True)
    done = synod("verify", str(tmp_path / "data"))
    assert (done.returncode, "a snapshot that is missing" in sentence(done.stderr)) == (1, True)


@pytest.mark.slow
def test_replicas_that_start_from_different_backups_refuse_each_other(good, tmp_path):
    """Every Hello contains the configuration, which identifies the backup."""
    other = Tree(zxid=8, configuration=CONFIGURATION.encode())
    other.slot = 4
    document = config_document(tmp_path)
    digests = set()
    for number, data in enumerate((good, file_of(other), good)):
        config = write_config(tmp_path / f"{number}.toml", document | {"data_dir": f"data-{number}"})
        assert synod("restore", written(tmp_path / "b", data), str(config)).returncode == 0
        digests.add(load_identity(RealFileSystem(), str(tmp_path / f"data-{number}")).configuration.digest())
    digests.add(load_config(str(config)).configuration.digest())
    assert len(digests) == 3


# -- real cells --------------------------------------------------------------------------------------------------


def tree_of(hosts: str) -> dict[str, tuple[bytes, int, int]]:
    """Return every persistent znode with its value, czxid and version."""
    found: dict[str, tuple[bytes, int, int]] = {}

    async def look(cell: Cell, path: str) -> None:
        (data, stat), names = await asyncio.gather(cell.get(path), cell.children(path))
        if not stat.ephemeral_owner and path != "/":
            found[path] = (data, stat.czxid, stat.version)
        await asyncio.gather(*(look(cell, f"{path.rstrip('/')}/{name}") for name in names if name != "zookeeper"))

    async def work() -> None:
        async with synod_connect(hosts) as cell:
            await look(cell, "/")

    asyncio.run(work())
    return found


ZNODES_MAX = 500


class Writer(threading.Thread):
    """Writes a counter and creates znodes until it is stopped, and records what was acknowledged."""

    def __init__(self, hosts: str) -> None:
        super().__init__(daemon=True)
        self.hosts = hosts
        self.acknowledged = 0
        self.failure: SynodError | None = None
        self.told = threading.Event()

    def run(self) -> None:
        try:
            with BlockingCell(self.hosts) as cell:
                cell.create("/count", b"0")
                while not self.told.is_set():
                    number = self.acknowledged + 1
                    if number <= ZNODES_MAX:
                        cell.create(f"/n{number:06}", b"x" * 50)
                    cell.set("/count", b"%d" % number)
                    self.acknowledged = number
                    self.told.wait(PAUSE_S)
        except SynodError as failure:
            self.failure = failure


@pytest.mark.slow
def test_a_backup_under_load_contains_all_acknowledged_writes(tmp_path):
    """A new cell from this backup has the same znodes and stats, and issues higher fencing tokens."""
    file = tmp_path / "cell.synod"
    with RealCell(tmp_path / "old", settings=SETTINGS) as old:
        writer = Writer(old.hosts)
        writer.start()
        wait_for(lambda: writer.acknowledged >= 20 or writer.failure, "some writes")
        with BlockingCell(old.hosts, session_timeout_ms=6_000) as client, client.lock("/locks/a") as before:
            acknowledged = writer.acknowledged
            done = synod("backup", "--cell", old.hosts, "--json", str(file))
            assert done.returncode == 0, done.stderr
            made = json.loads(done.stdout)
            went_on = writer.acknowledged
            wait_for(lambda: writer.acknowledged > went_on or writer.failure, "writes after the backup")
            with client.lock("/locks/b") as later:
                tokens = [before.fencing_token, later.fencing_token]
        writer.told.set()
        writer.join()
        assert writer.failure is None
        in_use = synod("verify", str(old.directory / "replica-1"))
        assert (in_use.returncode, "in use" in sentence(in_use.stderr)) == (2, True), in_use.stderr
        whole = tree_of(old.hosts)
    assert json.loads(synod("verify", "--json", str(file)).stdout)["digest"] == made["digest"]
    # As an operator does: three configs with a new cell id, and the same backup for each.
    ports = free_ports(12)
    cell_id = secrets.token_hex(16)
    peers = [{"id": i, "address": f"127.0.0.1:{ports[i - 1]}"} for i in (1, 2, 3)]
    running = []
    try:
        for i in (1, 2, 3):
            listen = {"peer": ports[i - 1], "client": ports[i + 2], "http": ports[i + 5]}
            document = {
                "id": i,
                "cell_id": cell_id,
                "data_dir": f"data-{i}",
                "listen": {name: f"127.0.0.1:{port}" for name, port in listen.items()},
                "peers": peers,
            }
            config = write_config(tmp_path / f"{i}.toml", document)
            done = synod("restore", str(file), str(config))
            assert done.returncode == 0, done.stderr
            running.append(started([*SYNOD, "serve", str(config)], stderr=subprocess.DEVNULL))
        hosts = ",".join(f"127.0.0.1:{port}" for port in ports[3:6])
        with BlockingCell(hosts, timeout=PATIENCE_S) as client:
            count = int(client.get("/count")[0])
            assert acknowledged <= count <= writer.acknowledged
            new = tree_of(hosts)
            assert new == {path: node for path, node in whole.items() if path in new} | {"/count": new["/count"]}
            assert {f"/n{number:06}" for number in range(1, min(count, ZNODES_MAX) + 1)} <= set(new)
            with client.lock("/locks/b") as again:
                assert again.fencing_token > max(tokens)
            # The holder of this lock may still rely on its lease, so the new cell waits for its end.
            with client.lock("/locks/a", timeout=PATIENCE_S) as again:
                assert again.fencing_token > max(tokens)
        # A new member needs no backup: it gets the initial state from its peers.
        listens = ("--client", f"127.0.0.1:{ports[9]}", "--http", f"127.0.0.1:{ports[10]}")
        joining = operated("member", "add", "4", f"127.0.0.1:{ports[11]}", *listens, cell=hosts)
        (tmp_path / "4.toml").write_text(joining.stdout)
        assert synod("format", str(tmp_path / "4.toml")).returncode == 0
        running.append(started([*SYNOD, "serve", str(tmp_path / "4.toml")]))

        def votes() -> bool:
            assert running[-1].poll() is None, "the new member has ended"
            return synod("member", "promote", "4", cell=hosts).returncode == 0

        wait_for(votes, "a fourth voter")
        with BlockingCell(f"127.0.0.1:{ports[9]}", timeout=PATIENCE_S) as client:
            assert int(client.get("/count")[0]) == count
    finally:
        for process in running:
            process.send_signal(signal.SIGTERM)
        codes = [process.wait(timeout=PATIENCE_S) for process in running]
    assert codes == [0, 0, 0, 0]
    digests = [
        json.loads(synod("verify", "--json", str(tmp_path / f"data-{i}")).stdout)["snapshots"] for i in (1, 2, 3)
    ]
    assert digests[0] == digests[1] == digests[2] != {}


CREATOR_ALL = (ACL(PERM_ALL, "auth", ""),)
SECRET = (ACL(PERM_ALL, "world", "anyone"), ACL(PERM_READ, "digest", "user:hash"))


def with_acl(hosts: str, path: str, new: Sequence[ACL] | None = None) -> list[ACL]:
    """Return the access list of a znode; first replace it, if a new one is given."""

    async def work() -> list[ACL]:
        async with synod_connect(hosts) as cell:
            if new is not None:
                await cell.set_acl(path, new)
            return (await cell.get_acl(path))[0]

    return asyncio.run(work())


@pytest.mark.parametrize("login", [[], [("digest", "ann:pass")]], ids=["new", "changed"])
def test_a_restore_shows_no_data_that_an_access_list_forbids(login):
    """The first attempt is interrupted after its first change, the second one after two, and so on.

    The lists forbid the login without a password to create children and to write.
    """
    ann = (ACL(PERM_ALL, "digest", "ann:daNAg2SRdNdIcsIbxB9c3X+vhAQ="),)
    wanted = {
        "/new": RestorableZnode(b"secret", ann),
        "/new/er": RestorableZnode(b"secret", ann),
        "/open": RestorableZnode(b"public", OPEN_ACL),
        "/private": RestorableZnode(b"secret", ann),
    }
    seen = set()

    async def restore(cell, anyone, changes_max):
        """Let another client look at everything after each change."""
        changes = 0

        def watched(change):
            async def run(*args):
                nonlocal changes
                await change(*args)
                for path in wanted:
                    with contextlib.suppress(NoAuth, NoNode):
                        await anyone.sync(path)
                        seen.add((await anyone.get(path))[0])
                changes += 1
                if changes == changes_max:
                    raise Interrupted

            return run

        cell.multi, cell.set_acl = watched(cell.multi), watched(cell.set_acl)
        await OnlineRestore(cell, wanted, "/", force=True, warn=print_error, progress=show_progress).run()

    async def main(hosts):
        async with synod_connect(hosts) as anyone, synod_connect(hosts, auth=[("digest", "ann:pass")]) as owner:
            if login:
                await owner.create("/open", b"secret", acl=ann)
                await owner.create("/private", b"public")
            for attempt in itertools.count(1):
                async with synod_connect(hosts, auth=login) as cell:
                    try:
                        await restore(cell, anyone, attempt)
                        break
                    except Interrupted:
                        pass
            for path, entry in wanted.items():
                assert (await owner.get(path))[0] == entry.data
                assert tuple((await owner.get_acl(path))[0]) == entry.acl

    outcome = run_in_simulation(lambda world: world.process(main, world.hosts), seed=1, plan=Plan.calm(), seconds=5)
    assert outcome.violation is None, outcome.violation
    assert seen == {b"public"}


@pytest.mark.parametrize(
    "others",
    [
        tuple(ACL(PERM_READ, "digest", f"{'service' * 20}{k}:{'A' * 27}=") for k in range(15)),
        tuple(ACL(PERM_READ, "ip", f"10.0.0.{k}") for k in range(40)),
    ],
    ids=["long entries", "many entries"],
)
async def test_znodes_with_large_access_lists_are_restored(others):
    """With their lists, 500 small znodes have more bytes, or more entries, than one transaction may have."""
    wanted = {
        f"/n{k}": RestorableZnode(b"v", (*OPEN_ACL, *others, ACL(PERM_READ, "digest", f"n{k}:x"))) for k in range(500)
    }
    with local() as started_here:
        async with synod_connect(started_here.hosts) as cell:
            outcome = await OnlineRestore(cell, wanted, "/", force=True, warn=print_error, progress=show_progress).run()
    assert outcome.created == len(wanted)


async def test_a_full_access_list_is_restored_and_a_longer_one_refused():
    """The restore needs an entry of its own in the list of a parent, and in a list that changes with its data."""
    others = tuple(ACL(PERM_READ, "ip", f"10.0.0.{k}") for k in range(256))
    full = (*OPEN_ACL, *others[:255])
    with local() as started_here:
        async with synod_connect(started_here.hosts) as cell:
            await cell.create("/changed", b"old", acl=OPEN_ACL)
            with pytest.raises(UserError, match="/long has 257 entries"):
                await OnlineRestore(
                    cell,
                    {"/long": RestorableZnode(b"", (*OPEN_ACL, *others))},
                    "/",
                    force=True,
                    warn=print_error,
                    progress=show_progress,
                ).run()
            wanted = {
                "/changed": RestorableZnode(b"new", full),
                "/full": RestorableZnode(b"", full),
                "/full/a": RestorableZnode(b"", OPEN_ACL),
            }
            outcome = await OnlineRestore(cell, wanted, "/", force=True, warn=print_error, progress=show_progress).run()
    assert (outcome.created, outcome.changed, outcome.deleted) == (2, 1, 0)


async def test_a_time_to_live_is_restored():
    """Else a running cell would keep the znode for good. The time begins again."""
    tree = Tree()
    for path, owner in ((b"/short", TTL + 1), (b"/long", TTL + 3_600_000)):
        tree.attach(tree.new_znode(path, b"v", TREE_OPEN_ACL, 1, 1, owner), tree.nodes[b"/"])
    wanted = persistent_znodes(tree, "/", int(time.time() * 1000))
    with local() as started_here:
        async with synod_connect(started_here.hosts) as cell:
            await OnlineRestore(cell, wanted, "/", force=True, warn=print_error, progress=show_progress).run()
            async for change in cell.watch("/short"):
                if change.stat is None:
                    break
            assert (await cell.get("/long"))[0] == b"v"


@pytest.mark.slow
def test_a_backup_is_restored_into_a_running_cell(tmp_path):
    """Znodes are created, changed and deleted as needed, and ephemerals stay. A second run changes nothing."""
    file = tmp_path / "cell.synod"
    file.write_bytes(b"an older one")
    with RealCell(tmp_path / "cell", settings=SETTINGS) as cell, BlockingCell(cell.hosts) as client:
        client.multi([Create(f"/n{number:03}", b"%d" % number, OPEN_ACL, 0) for number in range(700)])
        client.create("/deep", b"1")
        client.create("/deep/er", b"2", acl=SECRET)
        assert synod("backup", "--cell", cell.hosts, "--force", str(file)).returncode == 0
        before = {path: node[0] for path, node in tree_of(cell.hosts).items()}
        refused = synod("restore", str(file), "--cell", cell.hosts)
        assert (refused.returncode, "not empty" in sentence(refused.stderr)) == (1, True)
        client.delete("/n001")
        client.set("/n002", b"other")
        with_acl(cell.hosts, "/deep/er", OPEN_ACL)
        client.create("/new", b"")
        client.create("/new/er", b"")
        client.create("/services", b"")
        client.create("/services/a", b"", ephemeral=True)
        done = synod("restore", str(file), "--cell", cell.hosts, "--force", "--json")
        assert done.returncode == 0, done.stderr
        figures = json.loads(done.stdout)
        assert {key: figures[key] for key in ("created", "changed", "deleted", "kept")} == {
            "created": 1,
            "changed": 2,
            "deleted": 2,
            "kept": 1,
        }
        assert client.exists("/services/a")
        assert with_acl(cell.hosts, "/deep/er") == list(SECRET)
        now = {path: node[0] for path, node in tree_of(cell.hosts).items()}
        assert now == before | {"/services": b""}
        again = json.loads(synod("restore", str(file), "--cell", cell.hosts, "--force", "--json").stdout)
        assert (again["created"], again["changed"], again["deleted"]) == (0, 0, 0)
        client.delete("/deep/er")
        done = synod("restore", str(file), "--cell", cell.hosts, "--below", "/deep/er")
        assert done.returncode == 0, done.stderr
        assert client.get("/deep/er")[0] == b"2"
        with BlockingCell(cell.hosts, auth=[("digest", "ann:pass")]) as ann:
            ann.create("/locked", b"3", acl=CREATOR_ALL)
            ann.create("/locked/in", b"4", acl=CREATOR_ALL)
            assert synod("backup", "--cell", cell.hosts, "--force", str(file)).returncode == 0
            ann.delete("/locked/in")
            blocked = synod("restore", str(file), "--cell", cell.hosts, "--below", "/locked", "--force", "--json")
            assert json.loads(blocked.stdout)["hidden"] == 2, "the output must not show what the user may not read"
            ann.delete("/locked")
            done = synod("restore", str(file), "--cell", cell.hosts, "--below", "/locked", "--json")
            assert (done.returncode, json.loads(done.stdout)["created"]) == (0, 2)
            assert ann.get("/locked/in")[0] == b"4"
            with pytest.raises(NoAuth):
                client.get("/locked")


@pytest.mark.slow
def test_a_restore_that_lowers_fencing_tokens_prints_a_warning(tmp_path):
    """It does so before it writes, because a store that compares tokens would refuse every holder."""
    tree = Tree(zxid=10**9, configuration=CONFIGURATION.encode())
    tree.slot = 3
    tree.touch(tree.nodes[b"/"])
    tree.attach(tree.new_znode(b"/a", b"1", tree.nodes[b"/"].acl, 10**9, 0, 0), tree.nodes[b"/"])
    with RealCell(tmp_path / "cell", replicas=1, settings=SETTINGS) as cell, BlockingCell(cell.hosts) as client:
        done = synod("restore", written(tmp_path / "b", file_of(tree)), "--cell", cell.hosts)
        assert (done.returncode, "1 created" in done.stdout) == (0, True), done.stderr
        assert "the backup's is 1000000000" in sentence(done.stderr)
        assert client.get("/a")[0] == b"1"
        mine = str(tmp_path / "mine")
        assert synod("backup", "--cell", cell.hosts, mine).returncode == 0
        done = synod("restore", mine, "--cell", cell.hosts, "--force")
        assert (done.returncode, done.stderr) == (0, "")

"""`synod import` reads the files that Debian's ZooKeeper wrote, and refuses every damaged copy of them.

`zookeeper_data.py` made the directory `written`: the leader of an ensemble, with two epochs and a separate `dataLogDir`.
"""

import contextlib
import gzip
import json
import os
import random
import re
import shutil
import struct
import tempfile
import tracemalloc
import zlib
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from zookeeper_data import SASL, WRITTEN, after_the_move, synod

from _docs import example, page
from _peers import free_ports
from interop import interop_wire as w
from synod.base import Corruption, UserError
from synod.core.storage import parse_snapshot
from synod.core.tree import CONTAINER, VALUE_BYTES_MAX, Tree, ttl_of
from synod.core.tree._znode import stat_bytes
from synod.tools.backup._file import Damaged, open_backup
from synod.tools.zookeeper import _directory, convert, read_directory
from synod.tools.zookeeper._database import Database
from synod.tools.zookeeper._log import Transaction, apply, read_log
from synod.tools.zookeeper._snapshot import empty_snapshot, read_snapshot

REPORTED = json.loads((WRITTEN / "reported.json").read_text())
MAPPED = {SASL[0].encode(): SASL[1].encode()}


class Files:
    """A copy of the directories, for a test to change."""

    def __init__(self, top: Path) -> None:
        self.top = Path(shutil.copytree(WRITTEN, top / "zookeeper"))
        self.data, self.log, self.backup = self.top / "data", self.top / "log", top / "out" / "imported.synod"
        self.backup.parent.mkdir()
        self.snapshots, self.logs = (
            sorted(self.top.glob(f"*/version-2/{kind}.*"), key=zxid_of) for kind in ("snapshot", "log")
        )

    def keep_snapshots(self, count: int) -> None:
        while len(self.snapshots) > count:
            self.snapshots.pop().unlink()

    def append(self, kind: int, body: bytes) -> None:
        """Log one more transaction, without a digest."""
        last = records(self.logs[-1])[-1]
        data = self.logs[-1].read_bytes().rstrip(b"\0")
        self.logs[-1].write_bytes(data + record(last._replace(zxid=last.zxid + 1, kind=kind, body=body)))

    def create(self, path: str, value: bytes = b"", acl=w.OPEN, parent_creates: int = 50) -> None:
        self.append(w.CREATE, w.text(path) + w.text(value) + w.acl(acl) + struct.pack(">?i", False, parent_creates))

    def imported(self, *options: object, mapped: bool = True) -> Tree:
        synod("import", self.data, self.backup, "--log-dir", self.log, *(("--map-acl", *SASL) * mapped), *options)
        with open_backup(str(self.backup)) as (reader, _):
            tree = Tree.restore(reader.chunks())
        tree.check()
        self.backup.unlink()
        return tree

    def refused(self, kind: type[Exception], *options: object, mapped: bool = True) -> str:
        with pytest.raises(kind) as raised:
            self.imported(*options, mapped=mapped)
        assert list(self.backup.parent.iterdir()) == []
        assert "Nothing was written" in str(raised.value)
        return str(raised.value)


@pytest.fixture
def files(tmp_path: Path) -> Files:
    return Files(tmp_path)


@pytest.fixture
def _no_other_processes(monkeypatch) -> None:
    """Skip the search for a running server, which takes most of the time of a small import on a busy machine."""
    monkeypatch.setattr(_directory, "_refuse_open_logs", lambda _: None)


def zxid_of(path: Path) -> int:
    return int(path.name.split(".")[1], 16)


def records(log: Path) -> list[Transaction]:
    return list(read_log(log))


def record(one: Transaction) -> bytes:
    data = struct.pack(">qiqqi", one.session, 0, one.zxid, one.time_ms, one.kind) + one.body
    return struct.pack(">q", zlib.adler32(data)) + w.text(data) + b"B"


def sealed(data: bytes) -> bytes:
    return data + struct.pack(">q", zlib.adler32(data)) + w.text("/")


def overwrite(path: Path, at: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(at)
        file.write(data)


def assert_as_reported(tree: Tree) -> None:
    """Compare the value, every field of the stat and the ACL of each znode, and the sequence counters."""
    expected = after_the_move(REPORTED["znodes"], tree.zxid)
    found = {
        path.decode(): {
            "value": None if node.data is None else node.data.decode(),
            "acl": [f"{scheme.decode()}:{id_.decode()} {mask}" for mask, scheme, id_ in node.acl.entries],
            **w.Reader(stat_bytes(node)).stat(),
        }
        for path, node in tree.nodes.items()
        if path not in (b"/zookeeper/config", b"/zookeeper/synod")
    }
    for path in expected:
        if path.endswith("/zookeeper_stats"):  # computed when it is read
            expected[path] |= {"value": None, "data_length": 0}
    assert found == expected
    assert {path: tree.nodes[path.encode()].creates - 1 for path in REPORTED["numbers"]} == REPORTED["numbers"]


# -- what is imported ----------------------------------------------------------------------------------------


def test_the_backup_has_what_zookeeper_reported(files: Files, capsys) -> None:
    """Ephemeral znodes and sessions are dropped, and the output says so."""
    tree = files.imported("--json")
    assert_as_reported(tree)
    assert tree.zxid > REPORTED["zxid"]
    assert not tree.sessions
    assert tree.nodes[b"/first/container"].owner == CONTAINER
    assert ttl_of(tree.nodes[b"/second/ttl"].owner) == 86_400_000
    assert tree.quotas.table[b"/first"].limits[b"countHardLimit"] == 900
    out, err = capsys.readouterr()
    facts = json.loads(out)
    assert (facts["zookeeper_zxid"], facts["ephemerals"], facts["ended_sessions"]) == (REPORTED["zxid"], 2, 2)
    assert facts["digest_checked"]
    assert "enforces hard quotas" in err
    files.imported()
    assert "2 sessions and 2 ephemeral znodes" in capsys.readouterr().out


def test_each_snapshot_leads_to_the_same_state(files: Files) -> None:
    """They are compressed or not, fuzzy or not, and before or after the election."""
    for count in range(len(files.snapshots), 0, -1):
        files.keep_snapshots(count)
        assert_as_reported(files.imported())


def test_replay_corrects_any_fuzzy_snapshot(files: Files) -> None:
    """Each znode of the snapshot is from another moment after its start, or is missing if it did not exist then."""
    transactions = [one for log in files.logs for one in records(log)]
    database = read_snapshot(files.snapshots[0]).database
    moments = []
    for one in transactions:
        moments.append({path: replace(node) for path, node in database.nodes.items()})
        assert apply(one, database) == (None if one.is_rejected else database.digest())
    paths = sorted({path for moment in moments for path in moment})
    for seed in range(40):
        rng = random.Random(seed)
        start = rng.randrange(len(moments))
        fuzzy = Database()
        for path in paths:
            if (node := rng.choice(moments[start:]).get(path)) is not None:
                fuzzy.put(path, replace(node))
        for one in transactions[start:]:
            apply(one, fuzzy)
        assert fuzzy.nodes == database.nodes, seed


def test_the_digest_is_checked_after_a_rejected_write(files: Files) -> None:
    files.append(-1, struct.pack(">i", -101))
    assert read_directory(files.data, files.log).is_digest_checked


def test_logs_may_be_in_the_data_directory(files: Files) -> None:
    """The argument may also name `version-2` itself."""
    for log in files.logs:
        log.rename(files.data / "version-2" / log.name)
    for directory in (files.data, files.data / "version-2"):
        assert read_directory(directory).zxid == REPORTED["zxid"]


@pytest.mark.parametrize("digest", [False, True])
@pytest.mark.parametrize("last_zxid", [False, True])
def test_the_end_of_a_snapshot_depends_on_the_version(files: Files, digest: bool, last_zxid: bool) -> None:
    """ZooKeeper 3.5 writes neither a digest nor the last zxid, and 3.9 writes both unless they are turned off."""
    files.keep_snapshots(2)
    data = files.snapshots[-1].read_bytes()
    data = data if digest else data[:-33]
    files.snapshots[-1].write_bytes(
        sealed(data + struct.pack(">q", zxid_of(files.snapshots[-1]))) if last_zxid else data
    )
    assert_as_reported(files.imported())


@pytest.mark.parametrize("body", [b"", struct.pack(">iq", 2, 0)], ids=["3.5", "only a digest"])
def test_a_session_may_end_without_a_list_of_its_znodes(files: Files, body: bytes) -> None:
    """The last transaction in the files belongs to the session that holds the second lock."""
    files.append(w.CLOSE, body)
    nodes = read_directory(files.data, files.log, check_digest=False).database.nodes
    assert [path.split(b"/")[1] for path in nodes if b"/lock-" in path] == [b"first"]


def test_zxids_start_above_an_epoch_without_transactions(files: Files) -> None:
    """Clients have seen such an epoch. This one is also above the zxids that a cell derives from its clock."""
    (files.data / "version-2" / "currentEpoch").write_text("1000000")
    assert files.imported().zxid > 1_000_000 << 32


@pytest.mark.usefixtures("_no_other_processes")
def test_a_torn_last_record_is_ignored_with_a_warning(files: Files) -> None:
    """The write may stop after any byte, with or without preallocated zeros after it."""
    last, data = records(files.logs[-1])[-1], files.logs[-1].read_bytes()
    for end in range(last.at + 8, len(data.rstrip(b"\0")), 3):
        files.logs[-1].write_bytes(data[:end] + bytes(4096 * (end % 2)))
        recovered = read_directory(files.data, files.log)
        assert (recovered.zxid, recovered.is_digest_checked) == (last.zxid - 1, True)
        assert f"{files.logs[-1]} ends with an incomplete record at offset {last.at}" in recovered.warnings[0]


def test_a_torn_record_before_a_restart_is_harmless(files: Files) -> None:
    """ZooKeeper leaves it in place, and continues in a new log."""
    files.keep_snapshots(1)
    log = files.logs[0]
    log.write_bytes(log.read_bytes().rstrip(b"\0") + record(records(files.logs[1])[0])[:40] + bytes(500))
    assert read_directory(files.data, files.log).warnings == []
    assert_as_reported(files.imported())


def test_the_backup_starts_the_cells_of_the_manual(files: Files, tmp_path: Path) -> None:
    """It fits the plaintext config, and a directory of `synod init`, although it comes from no cell."""
    synod("import", files.data, files.backup, "--log-dir", files.log, "--map-acl", *SASL)
    config = example(page("guide/zookeeper"), "plaintext").replace("...", "ab" * 16)
    (tmp_path / "replica.toml").write_text(config.replace("/var/lib/synod", "replica"))
    synod("restore", files.backup, tmp_path / "replica.toml")
    [snapshot] = (tmp_path / "replica").glob("*.snap")
    _, chunks = parse_snapshot(snapshot.read_bytes(), b"\xab" * 16, "")
    assert_as_reported(Tree.restore(chunks))

    with contextlib.chdir(tmp_path):
        synod("init", "prod", "127.0.0.1", "--client-port", *free_ports(1))
        synod("restore", files.backup, "--bundle", "prod")
    assert files.backup.read_bytes() in (tmp_path / "prod" / "127.0.0.1.tar").read_bytes()


# -- damage --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("within", "data"),
    [(50, b"\xaa\xbb"), (5, b"\xaa\xbb"), (8, b"\0\1\0\0"), (4, b"\1\2\3\4\0\1\0\0"), (8, b"\xff"), (0, bytes(40))],
    ids=["body", "checksum", "longer", "checksum and longer", "negative", "zeros"],
)
def test_damage_inside_a_log_is_not_taken_for_its_end(files: Files, within: int, data: bytes) -> None:
    """Otherwise the import would succeed without the acknowledged writes after it."""
    at = records(files.logs[-1])[-5].at
    overwrite(files.logs[-1], at + within, data)
    assert f"{files.logs[-1]}, at offset {at}:" in files.refused(Damaged)


def test_a_damaged_length_of_the_last_record_is_no_torn_write(files: Files) -> None:
    at = records(files.logs[-1])[-1].at
    overwrite(files.logs[-1], at + 10, b"\1")
    assert f"{files.logs[-1]}, at offset {at}:" in files.refused(Damaged)


def test_a_damaged_snapshot_is_refused_with_a_cure_that_works(files: Files) -> None:
    """The damage is in an ACL, which no digest covers."""
    files.keep_snapshots(3)
    newest = files.snapshots[-1]
    overwrite(newest, newest.read_bytes().index(b"10.0.0.0/8"), b"2")
    assert re.search(rf"{newest}, at offset \d+: .* move this file away", files.refused(Damaged))
    newest.unlink()
    assert_as_reported(files.imported())


def test_a_missing_log_is_refused(files: Files) -> None:
    """Only the digest shows that the last log of an epoch is missing. Here it is off, so the gap must show it."""
    files.keep_snapshots(1)
    files.logs[1].unlink()
    assert f"{files.logs[2]}, at offset 16: zxid " in files.refused(Damaged, "--ignore-digest")


def test_the_digest_shows_missing_transactions_at_the_end_of_an_epoch(files: Files) -> None:
    files.keep_snapshots(1)
    log = [log for log in files.logs if zxid_of(log) >> 32 == 1][-1]
    os.truncate(log, [one for one in records(log) if one.kind == w.SET][-1].at)
    assert "digest at zxid" in files.refused(Damaged)
    assert files.imported("--ignore-digest").zxid > REPORTED["zxid"]


def test_a_fuzzy_snapshot_needs_its_log(files: Files) -> None:
    """With an earlier name, the snapshot has more than the logs up to that name."""
    newest = files.snapshots[-1]
    for path in [*files.snapshots[:-1], *files.logs[1:]]:
        path.unlink()
    newest.rename(newest.with_name(f"snapshot.{zxid_of(files.logs[0]):x}.gz"))
    assert "but the logs end at zxid" in files.refused(Damaged, "--ignore-digest")


def test_a_forgotten_log_directory_is_refused(files: Files, capsys) -> None:
    """The snapshot alone would be a valid, older state."""
    files.keep_snapshots(4)
    files.log = files.data
    assert "--log-dir" in files.refused(UserError)
    assert b"/second" not in files.imported("--without-log").nodes
    assert "all writes after that snapshot are missing" in capsys.readouterr().err


def test_logs_that_end_before_the_snapshot_are_refused(files: Files) -> None:
    """ZooKeeper leaves such logs in its dataDir when it is given a dataLogDir."""
    files.keep_snapshots(4)
    for log in files.logs[1:]:
        log.unlink()
    assert re.search("no transaction log reaches .* --without-log", files.refused(UserError))
    assert b"/second" not in files.imported("--without-log").nodes


@pytest.mark.parametrize(
    ("name", "data", "said"),
    [
        ("log.300000001.gz", b"", "at offset 0: ZooKeeper has no file of this name"),
        ("log.300000001", b"some other file, with a header", "at offset 0: this is not a ZooKeeper transaction log"),
        ("log.300000001", b"ZKLG\0\0\0\3" + bytes(8), "at offset 4: this transaction log has the unknown format"),
        ("snapshot.300000000", b"", "at offset 0: the data ends"),
        ("snapshot.300000000.gz", b"ZKSN", "at offset 0: the compressed data is invalid"),
        ("snapshot.300000000.snappy", b"\x82SNAPPY\0", "compression.method=gz"),
        ("currentEpoch", b"two", "at offset 0: this is not a valid epoch"),
    ],
)
def test_an_unknown_file_is_refused_by_name(files: Files, name: str, data: bytes, said: str) -> None:
    path = files.data / "version-2" / name
    path.write_bytes(data)
    text = files.refused(UserError if name.endswith("snappy") else Damaged)
    assert str(path) in text
    assert said in text


def test_the_cure_for_snappy_works(files: Files) -> None:
    """A restart with gzip and without a write leaves two snapshots of the same zxid."""
    files.snapshots[-1].with_suffix(".snappy").write_bytes(b"\x82SNAPPY\0")
    assert_as_reported(files.imported())


def test_an_unknown_transaction_is_refused(files: Files) -> None:
    """A later ZooKeeper may have added it, and skipping it would lose a write."""
    files.append(77, b"")
    assert "unknown type 77" in files.refused(Damaged)


def test_a_pipe_is_not_read(files: Files) -> None:
    os.mkfifo(files.log / "version-2" / "log.300000001")
    assert "not a regular file" in files.refused(Damaged)


@pytest.mark.parametrize("length", [(1 << 31) - 1, 1 << 30])
def test_a_hostile_length_takes_no_memory(files: Files, length: int) -> None:
    """It is the length of a record, of a path, of a value, and of an ACL."""
    size, start = struct.pack(">i", length), b"ZKSN\0\0\0\2" + bytes(12)
    tracemalloc.start()
    try:
        overwrite(files.logs[-1], 16 + 8, size)
        assert "out of range" in files.refused(Damaged)
        for rest in (bytes(4) + size, bytes(8) + size, b"\0\0\0\1" + bytes(8) + size):
            files.snapshots[-1].write_bytes(gzip.compress(start + rest + bytes(1 << 20)))
            assert "out of range" in files.refused(Damaged)
        assert tracemalloc.get_traced_memory()[1] < 30 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="only Linux shows open files")
def test_a_log_that_is_open_is_refused(files: Files) -> None:
    with files.logs[-1].open("ab"):
        assert f"still running: process {os.getpid()} " in files.refused(UserError)


def test_files_that_change_during_the_import_are_refused(files: Files, monkeypatch) -> None:
    """This finds a server whose open files cannot be seen, as on another machine."""

    def read_while_it_writes(path: Path):
        files.create("/late")
        return read_snapshot(path)

    monkeypatch.setattr(_directory, "read_snapshot", read_while_it_writes)
    assert "changed during the import" in files.refused(UserError)


# -- what a cell cannot hold ---------------------------------------------------------------------------------


def test_an_identity_that_a_cell_cannot_check_is_refused(files: Files) -> None:
    """Keeping the entry would lock its client out, and replacing it by `world` would open the znode."""
    files.create("/v6", acl=[(31, "ip", "fd00::1")])
    text = files.refused(UserError, mapped=False)
    assert "sasl:kafka (in 2 znodes, such as /first/kerberos)" in text
    assert "ip:fd00::1 (in 1 znode" in text
    assert "not an identity" in files.refused(UserError, "--map-acl", "ip:fd00::1", "world:nobody")
    tree = files.imported("--map-acl", "ip:fd00::1", "x509:CN=app,O=prod")
    assert tree.nodes[b"/v6"].acl.entries == ((31, b"x509", b"CN=app,O=prod"),)


def test_an_option_that_matches_nothing_is_refused(files: Files) -> None:
    assert "no imported ACL names digest:typo" in files.refused(UserError, "--map-acl", "digest:typo", "ip:10.0.0.1")
    assert "--exclude /typo" in files.refused(UserError, "--exclude", "/typo")


def test_a_znode_above_the_limits_is_refused_or_excluded(files: Files) -> None:
    files.create("/first/large", bytes(VALUE_BYTES_MAX + 1))
    files.create("/first/largest-allowed", bytes(VALUE_BYTES_MAX))
    files.create("/first/large/long", acl=[(1, "ip", f"10.0.{n // 200}.{n % 200}") for n in range(257)])
    files.create("/first/large/\x1b[2J")
    text = files.refused(UserError)
    assert "/first/large has a value of 1,047,553 bytes" in text
    assert "/long has an ACL" in text
    assert "/first/large/?[2J has an invalid path" in text
    nodes = files.imported("--exclude", "/first/large").nodes
    assert [path for path in nodes if b"/larg" in path] == [b"/first/largest-allowed"]


def test_no_client_of_zookeeper_can_plant_a_user(files: Files, capsys) -> None:
    for path in ("/zookeeper/synod", "/zookeeper/synod/users", "/zookeeper/synod/users/eve"):
        files.create(path)
    assert [path for path in files.imported().nodes if b"synod" in path] == [b"/zookeeper/synod"]
    assert "/zookeeper/synod was left out" in capsys.readouterr().err


def test_an_exhausted_counter_is_reported(files: Files, capsys) -> None:
    files.create("/first/queue/last", parent_creates=(1 << 31) - 1)
    files.imported()
    assert "sequence numbers are used up below /first/queue" in capsys.readouterr().err


def test_an_existing_file_is_kept(files: Files) -> None:
    files.backup.write_text("mine")
    with pytest.raises(UserError, match="--force"):
        files.imported()
    assert files.backup.read_text() == "mine"
    assert_as_reported(files.imported("--force"))


# -- fuzzing -------------------------------------------------------------------------------------------------

PIECES = st.one_of(
    st.binary(max_size=12),
    st.sampled_from([-2, -1, 0, 1, 2, 14, 21, 255, 1 << 20, (1 << 31) - 1, -(1 << 31)]).map(struct.Struct(">i").pack),
)
EDITS = st.lists(
    st.tuples(st.integers(0, 1 << 16), st.sampled_from([None, None, 0, 4, 100_000]), PIECES), min_size=1, max_size=3
)
"""Where to edit, how many bytes to remove (None: as many as are inserted), and what to insert."""

EXAMPLES = [60, pytest.param(1_000, marks=pytest.mark.thorough)]


def edited(data: bytes, edits) -> bytes:
    for where, removed, piece in edits:
        at = where % (len(data.rstrip(b"\0")) + 1)
        data = data[:at] + piece + data[at + (len(piece) if removed is None else removed) :]
    return data


@pytest.mark.usefixtures("_no_other_processes")
@pytest.mark.parametrize("examples", EXAMPLES)
def test_no_damage_changes_the_imported_data(examples: int) -> None:
    """It is refused with a file and an offset, or it has no effect. A log that was cut off gives an earlier state."""
    whole = read_directory(WRITTEN / "data", WRITTEN / "log")

    @settings(max_examples=examples)
    @given(st.integers(1, 6), st.sampled_from([0, 0, -1, -2, -3]), EDITS)
    def check(snapshots: int, which: int, edits) -> None:
        with tempfile.TemporaryDirectory() as directory:
            files = Files(Path(directory))
            files.keep_snapshots(snapshots)
            path = files.logs[which] if which else files.snapshots[-1]
            path.write_bytes(edited(path.read_bytes(), edits))
            try:
                recovered = read_directory(files.data, files.log)
            except Corruption as damage:
                recovered, said = None, str(damage)
            if recovered is None:
                assert re.match(rf"{files.top}/\S+( \(decompressed\))?, at offset \d+: ", said)
            elif recovered.zxid < whole.zxid:
                assert path == files.logs[-1]
                assert recovered.is_digest_checked
            else:
                assert convert(recovered, identities=MAPPED).tree.compute_digest() == expected

    expected = convert(whole, identities=MAPPED).tree.compute_digest()
    check()


@pytest.mark.usefixtures("_no_other_processes")
@pytest.mark.parametrize("examples", EXAMPLES)
def test_any_bytes_with_correct_checksums_are_refused_or_give_a_valid_state(examples: int) -> None:
    """This reaches the parsers behind the checksums. A replica must be able to load whatever is imported."""

    @settings(max_examples=examples)
    @given(st.none() | st.integers(0, 1 << 16), st.none() | st.integers(-12, 22), EDITS)
    def check(number: int | None, kind: int | None, edits) -> None:
        with tempfile.TemporaryDirectory() as directory:
            files = Files(Path(directory))
            if number is None:
                files.keep_snapshots(3)
                files.snapshots[-1].write_bytes(sealed(edited(files.snapshots[-1].read_bytes()[:-46], edits)))
            else:
                files.keep_snapshots(1)
                log = files.logs[number % len(files.logs)]
                found = records(log)
                one = found[number := number // len(files.logs) % len(found)]
                found[number] = one._replace(body=edited(one.body, edits), kind=one.kind if kind is None else kind)
                log.write_bytes(log.read_bytes()[:16] + b"".join(map(record, found)))
            try:
                files.imported("--ignore-digest")
            except Damaged, UserError:
                assert list(files.backup.parent.iterdir()) == []

    check()


def test_logs_without_a_snapshot_are_imported_only_if_they_are_the_whole_history(files):
    """ZooKeeper 3.4 writes no snapshot at first. The result equals that with the empty snapshot of later versions."""
    first = [one._replace(zxid=number) for number, one in enumerate(records(files.logs[0]), 1)]
    header = files.logs[0].read_bytes()[:16]
    assert empty_snapshot().database.digest() == read_snapshot(files.snapshots[0]).database.digest()
    files.keep_snapshots(1)
    for path in files.logs:
        path.unlink()
    log = files.logs[0].with_name("log.1")
    log.write_bytes(header + b"".join(map(record, first)))
    expected = read_directory(files.data, files.log, check_digest=False).database.digest()
    files.keep_snapshots(0)
    assert read_directory(files.data, files.log, check_digest=False).database.digest() == expected
    assert files.imported("--ignore-digest").znodes > 5
    for name in ("log.2", "log.100000001"):
        log = log.rename(log.with_name(name))
        assert "not the whole history" in files.refused(UserError)

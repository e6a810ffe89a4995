"""Disaster recovery: a stopped replica's directory becomes a backup, and that becomes a new cell."""

import contextlib
import json
import re
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace

import pytest

from _backup_files import CELL, CONFIGURATION, chunks_of
from _cells import SYNOD, Replica, clean_environment, config_document, contents, sentence, synod, write_config
from _forks import started
from _waiting import wait_for
from releases import previous_source
from synod.base import SECOND, Ballot, Configuration, Entry, Member, UserError
from synod.certs import Bundle, _bundle
from synod.core.rescue import _NoClients, replay
from synod.core.storage import Identity, RealFileSystem, Store, StoreOptions, format_directory, mark_rolled_back
from synod.core.tree import Tree, encode_batch, encode_create_session, encode_group, encode_opening, encode_slice
from synod.server import free_ports
from synod.server._warnings import member_warnings
from synod.tools.backup._file import Damaged, open_backup
from synod.tools.backup._rescue import rescue
from synod.wire import Create, encode_request

BEGAN_MS = 1_700_000_000_000
"""2023-11-14 22:13:20 UTC. The batch of each slot is one second later than that of the slot before."""
FIRST = Ballot(1, 1)


def entry(slot: int, ballot: Ballot = FIRST, *, opens: bool = False) -> Entry:
    """Slot 1 opens a session, and every later slot creates a znode that has its number as the name."""
    item = encode_create_session(1, 10_000, bytes(16))
    if slot > 1:
        item = encode_slice(1, 1, 1, encode_request(slot, Create(f"/{slot}")))
    commands = [*([encode_opening(ballot)] if opens or slot == 1 else []), encode_group(1, 1, slot, [item])]
    batch = encode_batch(feature_level=1, cell_time_ms=0, wall_ms=BEGAN_MS + 1000 * slot, commands=commands)
    return Entry(slot, ballot, batch)


@contextlib.contextmanager
def opened(data: Path) -> Iterator[Store]:
    small = StoreOptions(segment_bytes=1 << 16)
    with contextlib.closing(
        Store.open(RealFileSystem(), str(data), cell_id=CELL, replica_id=1, options=small)
    ) as store:
        yield store


def survivor(data: Path, entries: Sequence[Entry], chosen: int = 0) -> Path:
    data.parent.mkdir(parents=True, exist_ok=True)
    format_directory(RealFileSystem(), str(data), Identity(1, 1, CONFIGURATION))
    with opened(data) as store:
        for one in entries:
            store.append(promised=one.ballot, chosen_mark=min(chosen, one.slot), entries=[one])
            store.sync()
    return data


def tree_in(directory: Path, file: Path) -> Tree:
    file.write_bytes(b"".join(rescue(str(directory)).parts))
    with open_backup(str(file)) as (reader, _):
        return Tree.restore(reader.chunks())


def created(tree: Tree) -> list[int]:
    return sorted(int(path[1:]) for path in tree.nodes if path[1:].isdigit())


def test_accepted_writes_are_rescued_up_to_the_first_gap(tmp_path: Path) -> None:
    """The last acknowledged write is usually not known to be chosen. The directory stays as it was."""
    data = survivor(tmp_path / "data", [entry(slot) for slot in (1, 2, 3, 4, 6)], chosen=2)
    before = contents(data)
    assert created(tree_in(data, tmp_path / "file")) == [2, 3, 4]
    done = synod("backup", "--from-dir", str(data), str(tmp_path / "rescued"), "--json")
    assert "position 1.1.4, last write at 2023-11-14 22:13:24 UTC" in done.stderr
    assert "Later writes are missing" in done.stderr
    facts = json.loads(done.stdout)
    assert (facts["unconfirmed_entries"], facts["omitted_entries"], facts["slot"]) == (2, 1, 4)
    assert (tmp_path / "rescued").read_bytes() == (tmp_path / "file").read_bytes()
    assert contents(data) == before


def test_the_log_continues_from_the_snapshot(tmp_path: Path) -> None:
    """A directory that may no longer vote, because it is an older copy, is still a source of data."""
    data = survivor(tmp_path / "data", [entry(slot) for slot in (1, 2, 3)], chosen=3)
    tree = tree_in(data, tmp_path / "file")
    with opened(data) as store:
        store.snapshot_begin(3)
        for chunk in chunks_of(tree):
            store.snapshot_write(chunk)
        store.snapshot_commit()
    assert rescue(str(data)).facts["last_write_ms"] == BEGAN_MS + 3000
    with opened(data) as store:
        store.append(promised=FIRST, chosen_mark=3, entries=[entry(4)])
        store.sync()
    mark_rolled_back(RealFileSystem(), str(data), "it is an older copy")
    assert created(tree_in(data, tmp_path / "file")) == [2, 3, 4]


def test_a_later_leader_outranks_a_longer_log(tmp_path: Path) -> None:
    """The tail of a deposed leader was never chosen, and it lacks the writes that its successor acknowledged."""
    survivor(tmp_path / "up/replica-1/data", [entry(slot) for slot in range(1, 6)], chosen=2)
    survivor(tmp_path / "up/replica-2/data", [entry(1), entry(2), entry(3, Ballot(2, 2), opens=True)], chosen=2)
    survivor(tmp_path / "up/replica-3/data", [entry(1), entry(2)], chosen=2)
    assert rescue(str(tmp_path / "up")).facts["position"] == [2, 2, 3]


def test_leftovers_of_a_deposed_leader_do_not_raise_its_position(tmp_path: Path) -> None:
    """It has learned of its successor, but not of the successor's write in slot 4."""
    shared = [entry(1), entry(2), entry(3, Ballot(2, 2), opens=True)]
    survivor(tmp_path / "up/replica-1/data", [*map(entry, range(1, 7)), shared[2]], chosen=2)
    survivor(tmp_path / "up/replica-2/data", [*shared, entry(4, Ballot(2, 2))], chosen=3)
    assert rescue(str(tmp_path / "up")).facts["position"] == [2, 2, 4]


def test_entries_after_a_doubtful_one_are_rescued_but_do_not_rank(tmp_path: Path) -> None:
    """The replica has missed what the new leader proposed in slot 3, which may be another value."""
    later = [entry(4, Ballot(3, 2), opens=True), entry(5, Ballot(3, 2))]
    data = survivor(tmp_path / "data", [*map(entry, (1, 2, 3)), *later], chosen=2)
    assert rescue(str(data)).facts["position"] == [1, 1, 3]
    assert created(tree_in(data, tmp_path / "file")) == [2, 3, 4, 5]


def test_a_tree_is_rescued_in_the_middle_of_a_slot() -> None:
    """A replica applies a large slot over several turns, and may lose its directory in between."""
    entries = [entry(1), entry(2), entry(3, Ballot(2, 2), opens=True)]
    paused = replay(Tree(configuration=CONFIGURATION.encode()), entries[:2], 2).tree
    paused.begin_snapshot()
    assert not paused.apply(3, entries[2].value, _NoClients(), 0)
    whole = replay(Tree(configuration=CONFIGURATION.encode()), entries, 3)
    assert replay(paused, entries, 3).backup(CELL, 0) == whole.backup(CELL, 0)


def test_a_damaged_directory_is_refused(tmp_path: Path) -> None:
    """Otherwise the backup would end silently at the damage. The usual advice, to replace the replica, is left out."""
    data = survivor(tmp_path / "up/replica-1/data", [entry(slot) for slot in (1, 2, 3, 4)])
    [segment] = data.glob("*.seg")
    segment.write_bytes(segment.read_bytes().replace(b"\x02/3", b"\x02/9"))
    with pytest.raises(Damaged, match=r"slot 3 .* is corrupted\. No backup was made\. Keep this directory"):
        rescue(str(data))
    survivor(tmp_path / "up/replica-2/data", [entry(1), entry(2)])
    assert rescue(str(tmp_path / "up")).statement.startswith("Skipped a damaged replica")


def test_a_directory_that_is_in_use_or_has_no_data_is_refused(tmp_path: Path) -> None:
    """With `--join`, the supervisor's lock counts too. Nothing is written into the directory."""
    machine = tmp_path / "machine"
    data = survivor(machine / "replica/data", [entry(1), entry(2)])
    for directory in (data, machine):
        with (
            contextlib.closing(RealFileSystem().lock(str(directory / "lock"))),
            pytest.raises(UserError, match=r"in use by a running process .* Stop that process"),
        ):
            rescue(str(machine))
    (tmp_path / "unmounted").mkdir()
    for directory, target, said in (
        (machine, machine / "rescued", "is inside"),
        (survivor(tmp_path / "blank", []), tmp_path / "rescued", "has never received any data"),
        (tmp_path / "machine/lock", tmp_path / "rescued", "is not a directory"),
        (tmp_path / "unmounted", tmp_path / "rescued", "contains no replica's data"),
    ):
        done = synod("backup", "--from-dir", str(directory), str(target))
        assert (done.returncode, said in sentence(done.stderr), target.exists()) == (2, True, False)


def test_a_short_form_of_a_known_machine_is_not_taken_for_a_new_one(tmp_path: Path) -> None:
    """The cell would wait for two replicas on one machine."""
    data = survivor(tmp_path / "data", [entry(1), entry(2)])
    Bundle.create(tmp_path / "prod", ["db1.example.com"])
    before = contents(tmp_path / "prod")
    done = synod("restore", str(data), "--bundle", str(tmp_path / "prod"), "--machine", "db1", "--force")
    assert (done.returncode, "If you mean db1.example.com" in done.stderr) == (2, True)
    assert contents(tmp_path / "prod") == before


def test_a_machine_with_a_new_address_installs_the_restored_cell(tmp_path: Path) -> None:
    """It has another id there. Its old data is never overwritten."""
    data, prod, root = survivor(tmp_path / "data", [entry(1), entry(2)]), tmp_path / "prod", tmp_path / "root"
    Bundle.create(prod, ["10.0.0.1", "10.0.0.2"])
    assert synod("install", str(prod / "10.0.0.2.tar"), "--root", str(root)).returncode == 0
    done = synod("restore", str(data), "--bundle", str(prod), "--machine", "10.9.0.2", "--force")
    assert (done.returncode, "are now unusable" in done.stderr) == (0, True)
    install = ("install", str(prod / "10.9.0.2.tar"), "--root", str(root))
    assert "To move that data aside" in synod(*install).stderr
    (root / "var").rename(root / "aside")
    assert synod(*install).stdout.startswith("replica 1 ")


@pytest.mark.parametrize(("away", "is_said"), [({2}, False), ({2, 3}, True)])
def test_a_replica_without_a_majority_points_to_the_rescue(away: set[int], is_said: bool) -> None:
    """A cell that has only lost a minority needs no recovery."""
    cell = Configuration(CELL, tuple(Member(id_, f"db{id_}:7101") for id_ in (1, 2, 3)))
    peers = SimpleNamespace(absence=lambda id_, now: now if id_ in away else 0)
    replica = SimpleNamespace(id=1, first=cell, configuration=cell, peers=peers, has_data=True)
    said = [*member_warnings(SimpleNamespace(peers=cell.members), replica, 60 * SECOND)]
    assert ["synod backup --from-dir" in line for line in said] == [True] * is_said


# -- real processes ------------------------------------------------------------------------------------------


def answered(*words: str, done_if: str = "\0", **options) -> str:
    """Run a command until it succeeds. `done_if` is its error if an earlier attempt has taken effect."""

    def run() -> subprocess.CompletedProcess | None:
        done = synod(*words, **options)
        return done if done.returncode == 0 or done_if in done.stderr else None

    return wait_for(run, " ".join(words)).stdout


def token(**options) -> int:
    return int(answered("lock", f"/locks/{time.monotonic_ns()}", "--", "printenv", "SYNOD_FENCING_TOKEN", **options))


@contextlib.contextmanager
def serving(config: Path, *settings: str, **variables: str) -> Iterator[Path]:
    """Run a replica, and kill it at the end. Yields its log."""
    command = [*SYNOD, "serve", str(config), *(f"--set={setting}" for setting in settings)]
    with (log := config.with_name("output")).open("wb") as output:
        process = started(command, stdout=output, stderr=output, env=clean_environment(**variables))
    try:
        yield log
    finally:
        process.kill()
        process.wait()


@pytest.mark.slow
def test_a_cell_with_its_own_ca_is_recovered_at_other_addresses(tmp_path: Path, monkeypatch) -> None:
    """Logins stay valid. Tokens rise although the survivor was behind, and again when the same data is restored twice."""
    client, peer, http = free_ports(3)
    monkeypatch.setattr(_bundle, "PEER_PORT", peer)
    monkeypatch.setattr(_bundle, "HTTP_PORT", http)
    prod, rescued = tmp_path / "prod", str(tmp_path / "rescued.synod")
    Bundle.create(prod, ["127.0.0.1"], client_port=client)
    admin = {"environment": {"SYNOD_CONFIG": str(prod / "admin/client.toml")}}
    user = {"SYNOD_CONFIG": str(tmp_path / "app.toml")}

    def installed(host: str, name: str) -> contextlib.AbstractContextManager[Path]:
        root = tmp_path / name
        done = synod("install", str(prod / f"{host}.tar"), "--root", str(root), "--no-service")
        assert done.returncode == 0, done.stderr
        return serving(root / "etc/synod/replica.toml", f"data_dir={root / 'var/lib/synod'}", "timing.first_wait_ms=0")

    with installed("127.0.0.1", "old"):
        answered("create", "/kept", "value", done_if="exists", **admin)
        answered("user", "add", "app", "--out", user["SYNOD_CONFIG"], **admin)
    data = tmp_path / "old/var/lib/synod"
    assert synod("backup", "--from-dir", str(data), rescued).returncode == 0
    with serving(tmp_path / "old/etc/synod/replica.toml", f"data_dir={data}"):
        tokens = [token(**admin)]
    for host in ("127.0.0.2", "127.0.0.3"):
        done = synod("restore", rescued, "--bundle", str(prod), "--machine", host)
        [line] = re.findall(r"`(cell = .*?)`", done.stderr)
        login = tmp_path / "app.toml"
        login.write_text(re.sub(r"(?m)^cell = .*", line, login.read_text()))
        assert line in (prod / "admin/client.toml").read_text()
        with installed(host, host):
            assert answered("get", "/kept", environment=user) == "value\n"
            tokens.append(token(**admin))
    assert tokens[0] < tokens[1] < tokens[2]


@pytest.mark.thorough
@pytest.mark.requires("previous-release")
def test_the_directory_of_the_previous_release_is_rescued(tmp_path: Path) -> None:
    """The replica was killed after its last acknowledged write."""
    document = {**config_document(tmp_path), "timing": {}}
    config, release = write_config(tmp_path / "old.toml", document), {"PYTHONPATH": str(previous_source())}
    subprocess.run([*SYNOD, "format", str(config)], env=clean_environment(**release), check=True, cwd=tmp_path)
    with serving(config, **release):
        answered("create", "/7", done_if="exists", cell=document["listen"]["client"])
    before = contents(tmp_path / "data")
    assert created(tree_in(tmp_path / "data", tmp_path / "file")) == [7]
    assert contents(tmp_path / "data") == before


@pytest.mark.slow
def test_a_replica_says_that_it_ignores_edited_peers(tmp_path: Path) -> None:
    """An operator who knows ZooKeeper edits them when the addresses change."""
    with Replica(tmp_path) as replica:
        replica.stop(signal.SIGKILL)
        assert "[[peers]]" not in replica.output()
    edited = {**replica.document, "peers": [{"id": 1, "address": f"127.0.0.2:{replica.peer_port}"}]}
    with serving(write_config(tmp_path / "edited.toml", edited)) as log:
        wait_for(lambda: "[[peers]] in the config were edited" in log.read_text(), "the warning")

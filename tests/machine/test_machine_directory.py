"""What the supervisor does to its data directory. The cell is a stand-in, and no replica runs."""

import contextlib
import errno
import json
import logging
import os
import shutil
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from _cells import contents, synod
from _crash_points import all_durable
from synod.base import Ballot, ConfigError, Configuration, DataDirError, Member, format_toml
from synod.certs import Files, Keyring, Secret, _keyring, certificates_in, load
from synod.core.replica import PeerHistory
from synod.core.rescue import encode_backup
from synod.core.storage import RealFileSystem, Store, StoreOptions, mark_rolled_back
from synod.core.tree import Tree
from synod.machine import DirectoryInUse, Entry, Machine, _directory, _machine
from synod.machine._survey import Findings
from synod.machine._view import CellKey, Members, Report, Seat

KEYRING = Keyring((Secret.new(time.time()),))
LIST = "127.0.0.1:4000,127.0.0.1:5000,127.0.0.1:6000"
ORIGIN = f"{7:016x}"


class Cell:
    """Takes the place of the `Surveyor`."""

    def __init__(self) -> None:
        self.members: Members | None = None
        self.answer: dict | str = "there is no quorum"
        self.requests: list[dict] = []
        self.reports: dict[Entry, Report] = {}
        self.strangers: dict[Entry, str] = {}

    def survey(self, *_: object, **__: object) -> Findings:
        return Findings(members=self.members, reports=dict(self.reports), strangers=self.strangers)

    def status_at(self, entry, address) -> None:
        return None

    def change(self, _leader: str, _action: str, request: dict) -> dict | str:
        self.requests.append(request)
        return self.answer


@pytest.fixture
def cell(monkeypatch) -> Cell:
    cell = Cell()
    monkeypatch.setenv("SYNOD_HOST", "127.0.0.1:5000")
    monkeypatch.setattr(_machine, "Surveyor", lambda _: cell)
    monkeypatch.setattr(_machine, "port_obstacle", lambda _: "")
    monkeypatch.setattr(Machine, "_start_replica", lambda _: None)
    run = lambda command, **_: synod(*command[command.index("synod") + 1 :])  # noqa: E731 -- in this process, which is much cheaper
    monkeypatch.setattr(
        _directory, "subprocess", SimpleNamespace(run=run, CompletedProcess=subprocess.CompletedProcess)
    )
    return cell


def one_round(path: Path, listed: str = LIST, keyring: Keyring = KEYRING) -> Machine:
    machine = Machine(listed, keyring, data_dir=path)
    machine._round()
    return machine


@contextlib.contextmanager
def log_of(path: Path) -> Iterator[Store]:
    data, small = str(path / "replica" / "data"), StoreOptions(segment_bytes=1 << 16)
    with contextlib.closing(
        Store.open(RealFileSystem(), data, cell_id=KEYRING.signer.cell_id, replica_id=2, options=small)
    ) as store:
        yield store
        store.sync()


def take_origin(path: Path, promised: Ballot) -> None:
    history = PeerHistory()
    history.set_origin(7)
    with log_of(path) as store:
        store.append(promised=promised, chosen_mark=0, entries=(), peers=history.encode())


def refuse(cell: Cell, path: Path) -> None:
    """Give the machine an older copy of its disk, in a cell that has a leader."""
    disk = one_round(path)._directory.disk
    take_origin(path, Ballot(1, 1))
    one_round(path)
    mark_rolled_back(RealFileSystem(), str(path / "replica" / "data"), "it is older")
    seats = [
        Seat(id=id_, address=address, incarnation=1, role="voter", disk=id_, away_s=None)
        for id_, address in enumerate(disk.cell.first, 1)
    ]
    seats[1] = replace(seats[1], away_s=0.0)
    cell.members = Members(cell=disk.cell._replace(origin=ORIGIN), generation=4, all=tuple(seats))


def test_a_refused_directory_is_renamed_only_after_the_change_is_chosen(cell: Cell, tmp_path: Path) -> None:
    """Until then the cell may need it. Afterwards it is kept."""
    refuse(cell, tmp_path)
    before = contents(tmp_path / "replica")
    assert "there is no quorum" in one_round(tmp_path).waits_for
    assert contents(tmp_path / "replica") == before
    peers = [{"id": seat.id, "address": seat.address} for seat in cell.members.all]
    config = {"id": 2, "incarnation": 2, "cell_id": KEYRING.signer.cell_id, "peers": peers}
    cell.answer = {"generation": 5, "config": format_toml(config)}
    disk = one_round(tmp_path)._directory.disk
    assert (disk.incarnation, disk.generation, disk.has_data) == (2, 5, False)
    assert contents(tmp_path / f"refused-{ORIGIN}") == before


@pytest.mark.parametrize(
    ("hours", "is_serving", "old_origin", "is_kept"),
    [(25, True, ORIGIN, False), (23, True, ORIGIN, True), (25, False, ORIGIN, True), (25, True, "f" * 16, True)],
)
def test_a_refused_directory_is_erased_after_a_day_unless_it_may_be_the_last_copy(
    cell: Cell, tmp_path: Path, hours: int, is_serving: bool, old_origin: str, is_kept: bool
) -> None:
    one_round(tmp_path)
    take_origin(tmp_path, Ballot(1, 1))
    machine = one_round(tmp_path)
    machine._replica = SimpleNamespace(is_running=True)
    disk = machine._directory.disk
    seats = [
        Seat(id=id_, address=address, incarnation=1, role="voter", disk=disk.number, away_s=None)
        for id_, address in enumerate(disk.cell.first, 1)
    ]
    cell.members = Members(cell=disk.cell, generation=4, all=tuple(seats))
    cell.reports[disk.entry] = Report(
        cell=disk.cell, has_data=True, is_refused=False, votes=is_serving, members=3, is_serving=is_serving
    )
    kept = tmp_path / f"refused-{ORIGIN}"
    shutil.copytree(tmp_path / "replica", kept)
    (kept / "seat.json").write_text(json.dumps({"origin": old_origin}))
    os.utime(kept, (0, time.time() - hours * 3_600))
    machine._round()
    assert kept.exists() == is_kept


def test_a_request_names_the_generation_that_it_was_decided_on(cell: Cell, tmp_path: Path) -> None:
    """So the leader refuses it if another machine's change came first."""
    refuse(cell, tmp_path)
    one_round(tmp_path)
    assert [(request["id"], request.get("generation")) for request in cell.requests] == [(2, 4)]


def test_a_machine_introduces_itself_to_a_rival(cell: Cell, tmp_path: Path) -> None:
    """The rival's list may name no other machine, and its replica may get no hello."""
    machine, introduced = one_round(tmp_path), []
    disk, rival = machine._directory.disk, Entry("127.0.0.1", 4000)
    own = Report(cell=disk.cell._replace(origin=ORIGIN), has_data=True, is_refused=False, votes=False, members=3)
    cell.reports = {disk.entry: own, rival: replace(own, cell=own.cell._replace(origin="02"), members=1)}
    cell.introduce = lambda entry, to: introduced.append((entry, to))
    machine._replica = SimpleNamespace(is_running=True)
    machine._round()
    assert introduced == [(disk.entry, rival)]


@pytest.mark.usefixtures("cell")
def test_a_corrected_list_formats_a_blank_disk_but_not_one_with_an_origin(tmp_path: Path) -> None:
    """The origin is read from the log, because the replica may have taken it after its last report."""
    wrong = one_round(tmp_path, LIST.replace("6000", "7000"))._directory.disk
    right = one_round(tmp_path)._directory.disk
    assert right.number != wrong.number
    assert one_round(tmp_path)._directory.disk == right
    take_origin(tmp_path, Ballot(0, 0))
    assert one_round(tmp_path, LIST.replace("6000", "7000"))._directory.disk.number == right.number


@pytest.mark.usefixtures("cell")
@pytest.mark.parametrize(
    ("secrets", "said"),
    [
        ((Secret.new(1e9),), "could begin a cell only until 2001-09-16"),
        ((Secret.new(1e11),), "clock is too far behind"),
        ((*KEYRING.secrets, Secret.new(time.time())), "is being rotated"),
    ],
)
def test_a_secret_that_may_not_create_a_cell_formats_nothing(tmp_path: Path, secrets: tuple, said: str) -> None:
    """The message says why."""
    assert said in one_round(tmp_path, keyring=Keyring(secrets)).waits_for
    assert contents(tmp_path) == {}


@pytest.mark.usefixtures("cell")
@pytest.mark.parametrize("name", ["seat.json", "data/identity.json"])
def test_a_damaged_directory_is_left_to_the_operator(tmp_path: Path, name: str) -> None:
    """It is not taken for an empty one."""
    one_round(tmp_path)
    (tmp_path / "replica" / name).write_text("?")
    before = contents(tmp_path)
    with pytest.raises(DataDirError, match="corrupted"):
        one_round(tmp_path)
    assert contents(tmp_path) == before


@pytest.mark.usefixtures("cell")
def test_a_name_that_does_not_resolve_may_be_this_machine(monkeypatch, tmp_path: Path) -> None:
    """The machine waits, and carries on when it has found itself."""
    machine = Machine(LIST, KEYRING, data_dir=tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(_machine, "find_self", lambda listed: (None, [listed[1]]))
        patch.setattr(_machine, "RESOLVE_S", 1e9)
        assert "does not resolve yet" in machine._round().text
    assert machine._round().action == "format"


@pytest.mark.usefixtures("cell")
def test_one_supervisor_uses_a_directory(tmp_path: Path) -> None:
    """The lock ends with the supervisor."""
    late = Keyring((Secret.new(1e9),))
    first, second = (Machine(LIST, late, data_dir=tmp_path) for _ in range(2))
    first.start()
    try:
        with pytest.raises(DirectoryInUse, match="another process already uses"):
            second.start()
    finally:
        first.stop()
    second.start()
    second.stop()


@pytest.mark.usefixtures("cell")
def test_the_first_members_are_the_whole_list(tmp_path: Path) -> None:
    """Machines that do not answer are first members too, so the cell cannot begin without them."""
    assert one_round(tmp_path)._directory.disk.cell.first == ("127.0.0.1:4001", "127.0.0.1:5001", "127.0.0.1:6001")


def vote(cell: Cell, machine: Machine) -> None:
    """Let the machine's replica run and vote, for two rounds."""
    machine._check_replica()
    disk = machine._directory.disk
    machine._replica = SimpleNamespace(is_running=True)
    key = disk.cell._replace(origin=ORIGIN)
    cell.reports = {disk.entry: Report(cell=key, has_data=True, is_refused=False, votes=True, members=3)}
    assert machine._round().is_ready
    assert machine._round().is_ready


def join(path: Path, began_with: dict) -> None:
    """Format the directory as the answer to a request for a seat does."""
    machine = Machine(LIST, KEYRING, data_dir=path)
    peers = [{"id": id_, "address": entry.address("peer")} for id_, entry in enumerate(machine._listed, 1)]
    config = {"id": 2, "incarnation": 2, "cell_id": KEYRING.signer.cell_id, "peers": peers, "began_with": began_with}
    machine._directory.format(machine._listed[1], config, generation=1, origin=ORIGIN, backup=None)


def test_the_creation_of_an_empty_cell_is_a_warning(cell: Cell, tmp_path: Path, monkeypatch, caplog) -> None:
    """It names the absolute path. Neither a restart nor a machine that joins later repeats it."""
    monkeypatch.chdir(tmp_path)
    vote(cell, one_round(Path("first")))
    vote(cell, one_round(Path("first")))
    join(Path("later").absolute(), {"clock": True})
    vote(cell, one_round(Path("later")))
    [warning] = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert f"a new, empty cell, and this one keeps its data in {tmp_path / 'first'}." in warning


def test_a_restore_is_confirmed(cell: Cell, tmp_path: Path, caplog) -> None:
    """It is a warning, because a leftover option may have rolled the cell back. No empty cell is announced."""
    caplog.set_level(logging.WARNING, "synod.machine")
    machine = one_round(tmp_path)
    disk = machine._directory.disk
    machine._backup, machine._directory.disk = (
        "/monday.synod",
        replace(disk, cell=disk.cell._replace(restored_from="1f")),
    )
    vote(cell, machine)
    assert caplog.text.count("the cell was restored from /monday.synod") == 1
    assert caplog.text.count("--restore is still set") == 1
    assert "empty cell" not in caplog.text


def test_a_restore_with_the_old_secret_gets_only_the_advice_for_join(cell: Cell, tmp_path: Path) -> None:
    """`--bundle` and `synod init` belong to another kind of cell."""
    cell_id, backup = KEYRING.signer.cell_id, tmp_path / "backup"
    tree = Tree(configuration=Configuration(cell_id, (Member(1, "127.0.0.1:1"),)).encode())
    tree.slot = 3
    backup.write_bytes(b"".join(encode_backup(tree, cell_id=bytes.fromhex(cell_id), taken_ms=1)[1]))
    with pytest.raises(ConfigError, match="--for-restore") as refusal:
        Machine(LIST, KEYRING, data_dir=tmp_path / "data", restore=backup)._round()
    assert "--bundle" not in str(refusal.value)


def test_restore_is_refused_in_a_cell_that_began_empty(cell: Cell, tmp_path: Path) -> None:
    """An empty machine is refused too, before it takes a seat."""
    vote(cell, one_round(tmp_path / "used"))
    before = contents(tmp_path)
    with pytest.raises(ConfigError, match="used holds a cell that did not begin from a backup"):
        Machine(LIST, KEYRING, data_dir=tmp_path / "used", restore="monday.synod")._round()
    cell.reports, cell.members = {}, Members(cell=CellKey(KEYRING.signer.cell_id, (), ORIGIN), generation=0, all=())
    with pytest.raises(ConfigError, match="the listed machines run a cell that did not begin"):
        Machine(LIST, KEYRING, data_dir=tmp_path / "empty", restore="monday.synod")._round()
    assert (contents(tmp_path), cell.requests) == (before, [])


def test_restore_may_stay_on_a_machine_that_joined_a_restored_cell(cell: Cell, tmp_path: Path) -> None:
    """The file need not exist any more."""
    join(tmp_path, {"backup": "1f" * 16, "slot": 9})
    for _ in range(2):
        vote(cell, Machine(LIST, KEYRING, data_dir=tmp_path, restore="monday.synod"))


def test_a_second_restore_is_refused_while_the_first_ones_data_is_in_place(cell: Cell, tmp_path: Path) -> None:
    """The machine would otherwise go on with the data that the operator wants to replace."""
    join(tmp_path, {"backup": "1f" * 16, "slot": 9})
    later = Keyring((KEYRING.signer.for_restore(time.time()),))
    with pytest.raises(ConfigError, match="holds the cell of an earlier secret"):
        Machine(LIST, later, data_dir=tmp_path, restore="tuesday.synod")._round()
    assert cell.requests == []


def test_another_secret_or_list_is_logged_immediately(cell: Cell, tmp_path: Path, monkeypatch, caplog) -> None:
    """Other reasons to wait must persist first."""
    monkeypatch.setattr(_machine, "PATIENCE_S", 1e9)
    machine, other = one_round(tmp_path), Entry("127.0.0.1", 4000)
    machine._round()
    assert "WARNING" not in caplog.text
    key = machine._directory.disk.cell._replace(first=("127.0.0.1:4001",))
    cell.reports = {other: Report(cell=key, has_data=False, is_refused=False, votes=False, members=1)}
    machine._round()
    assert "Give all machines the same list" in caplog.text
    cell.reports, cell.strangers = {}, {other: "7f3a7f3a"}
    machine._round()
    assert "has another SYNOD_SECRET" in caplog.text


@pytest.mark.parametrize(("answers", "lines"), [([True], 0), ([False, False, True], 1)])
def test_a_stop_says_once_that_it_waits(cell: Cell, tmp_path: Path, caplog, answers: list[bool], lines: int) -> None:
    """A stop that need not wait says nothing."""
    caplog.set_level(logging.INFO, "synod.machine")
    machine, left = one_round(tmp_path), iter(answers)
    vote(cell, machine)
    cell.is_stoppable = lambda _: next(left)
    machine._wait_until_stoppable()
    assert caplog.text.count("waiting up to 10 s until the cell has a majority without this replica") == lines


FORKING_HOLDER = """
import os, pathlib, sys
from synod.machine._directory import lock_directory

lock_directory(pathlib.Path(sys.argv[1]), "")
if os.fork() == 0:
    print("forked", flush=True)
    sys.stdin.read()
"""


def test_a_forked_child_does_not_keep_the_directory_locked(tmp_path: Path) -> None:
    """The children of a process pool outlive a program that is killed."""
    command = [sys.executable, "-c", FORKING_HOLDER, tmp_path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"forked\n"
        assert holder.wait() == 0
        _directory.unlock_directory(_directory.lock_directory(tmp_path, ""))


# -- power failures and full disks -------------------------------------------------------------------------------


def certificate_of(path: Path) -> Files:
    return Files(*(path / "replica" / name for name in ("ca.pem", "replica.pem", "replica.key")))


def no_space(*_: object, **__: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


def test_a_first_start_can_be_repeated_after_a_crash_at_any_moment(cell: Cell, tmp_path: Path) -> None:
    with all_durable(tmp_path) as points:
        one_round(tmp_path / "data")
    assert len(points.states) > 20
    for state in points.states:
        points.restore(state)
        one_round(tmp_path / "data")._directory.write_config()
        load(certificate_of(tmp_path / "data"))


def test_a_restart_needs_no_space_for_its_config(cell: Cell, tmp_path: Path, monkeypatch) -> None:
    one_round(tmp_path)
    _keyring._authority.cache_clear()  # each process signs its own certificate for the CA
    directory = one_round(tmp_path)._directory
    monkeypatch.setattr("synod.runtime.durable.replacing", no_space)
    directory.write_config()


def test_a_certificate_is_kept_only_while_it_fits_the_secrets(cell: Cell, tmp_path: Path) -> None:
    """Otherwise a rotation would never revoke the old secret."""
    [old], new, files = KEYRING.secrets, Secret.new(time.time()), certificate_of(tmp_path)
    one_round(tmp_path)
    take_origin(tmp_path, Ballot(1, 1))
    for secrets in ((old, new), (new, old), (new,)):
        one_round(tmp_path, keyring=Keyring(secrets))._directory.write_config()
        texts = certificates_in(files.cert.read_text() + files.ca.read_text())
        issuers = [_keyring.fingerprint_in(ssl.PEM_cert_to_DER_cert(text)) for text in texts]
        assert issuers == [secret.fingerprint for secret in (secrets[0], *secrets)]
    files.key.write_text(KEYRING.issue_instances().key)
    one_round(tmp_path, keyring=Keyring((new,)))._directory.write_config()
    load(files)


@pytest.mark.parametrize("sign", ["few bytes", "quota", "own write"])
def test_a_full_disk_is_no_reason_to_move_the_data_aside(cell: Cell, tmp_path: Path, monkeypatch, caplog, sign) -> None:
    machine = one_round(tmp_path)
    if sign == "own write":
        machine._stopping.set()
        machine._round_failed(OSError(errno.EDQUOT, "Disk quota exceeded"))
    else:
        if sign == "quota":
            monkeypatch.setattr("tempfile.TemporaryFile", no_space)
        else:
            monkeypatch.setattr("shutil.disk_usage", lambda _: (1 << 30, 1 << 30, 4096))
        machine._replica = SimpleNamespace(is_running=False, poll=lambda: 3, oom_kill="")
        machine._check_replica()
    assert "Free some disk space" in caplog.text
    assert " aside" not in caplog.text


def test_a_full_disk_is_no_reason_to_choose_another_directory(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(_directory, "make_directory", no_space)
    with pytest.raises(DataDirError, match=r"Nothing was started\. Free some disk space\.$"):
        _directory.lock_directory(tmp_path, "")

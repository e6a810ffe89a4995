"""What a command reports as done survives a power failure, and one in its middle leaves something that starts."""

import contextlib
import sys
from pathlib import Path

import pytest

from _cells import synod
from _crash_points import CrashPoints, all_durable
from synod.base import Configuration, Member, UserError
from synod.certs import Bundle, Files, Secret, load, require_keyring, unpacked
from synod.core.rescue import encode_backup
from synod.core.storage import RealFileSystem, load_identity
from synod.core.tree import Tree
from synod.server import free_ports, load_config
from synod.tools.cli import main
from synod.tools.cli._install import install
from synod.tools.runner import LocalCell
from synod.tools.runner._cell_directory import creating_cell


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "root").mkdir()
    return tmp_path / "root"


@pytest.fixture
def bundle(tmp_path: Path) -> Bundle:
    return Bundle.create(tmp_path / "prod", ["127.0.0.1"])


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    cell_id = "ab" * 16
    tree = Tree(configuration=Configuration(cell_id, (Member(1, "127.0.0.1:1"),)).encode())
    tree.slot = 3
    _, parts = encode_backup(tree, cell_id=bytes.fromhex(cell_id), taken_ms=1)
    (tmp_path / "backup.synod").write_bytes(b"".join(parts))
    return tmp_path / "backup.synod"


def assert_installed(root: Path, file: Path) -> None:
    etc = root / "etc/synod"
    assert {path.name: path.read_text() for path in etc.glob("[!.]*")} == unpacked(file)
    assert not (etc / ".unfinished").exists()
    assert (root / "etc/systemd/system/synod.service").read_text().startswith("[Unit]")
    identity = load_identity(RealFileSystem(), str(root / "var/lib/synod"))
    assert identity.cell_id == load_config(str(etc / "replica.toml")).cell_id


def test_an_interrupted_installation_can_be_repeated(root: Path, bundle: Bundle) -> None:
    file = bundle.directory / bundle.machines[0].file
    with all_durable(root) as points:
        install(file, root, service=True)
    assert len(points.states) > 20
    for state in points.states:
        points.restore(state)
        install(file, root, service=True)
        assert_installed(root, file)


@pytest.mark.parametrize("ca_steps", [0, 1, 2, 3])
def test_a_replica_has_a_usable_certificate_at_every_moment_of_a_renewal(
    root: Path, bundle: Bundle, ca_steps: int
) -> None:
    """After three steps, the installed certificate and the new one have no CA in common."""
    [machine] = bundle.machines
    install(bundle.directory / machine.file, root, service=True)
    for _ in range(ca_steps):
        bundle.change_authority()
    file, etc = bundle.issue_replica(machine), root / "etc/synod"
    with all_durable(root) as points:
        install(file, root, service=True)
    assert len(points.states) > 5
    for state in points.states:
        points.restore(state)
        load(Files(etc / "ca.pem", etc / "replica.pem", etc / "replica.key"))
        install(file, root, service=True)
        assert_installed(root, file)


def test_a_repeated_installation_changes_no_file(root: Path, bundle: Bundle) -> None:
    file = bundle.directory / bundle.machines[0].file
    install(file, root, service=True)
    with all_durable(root) as points:
        install(file, root, service=True)
    assert len(points.states) == 1


@pytest.mark.parametrize("command", ["certs user billing --bundle prod", "init deep/below/other 127.0.0.1"])
def test_issued_files_last(root: Path, command: str) -> None:
    Bundle.create(root / "prod", ["127.0.0.1"])
    with all_durable(root) as points:
        done = synod(*command.split(), cwd=root)
    assert done.returncode == 0, done.stderr
    assert len(points.states) > 1


def test_the_files_of_a_restored_cell_last(root: Path, backup: Path) -> None:
    bundle = Bundle.create(root / "prod", ["127.0.0.1"])
    with CrashPoints(root).recording() as points:
        _, [file] = bundle.begin_anew(bundle.machines, backup, "0" * 32, 1)
    for path in (file, bundle.directory / "ca/cell.toml"):
        assert points.synced()[path.relative_to(root).as_posix()][1] == path.read_bytes()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the name of an open file")
def test_redirected_output_lasts(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["synod", "secret"])
    with (
        all_durable(root),
        (root / "secret").open("w") as file,
        contextlib.redirect_stdout(file),
        pytest.raises(SystemExit),
    ):
        main()
    assert (root / "secret").read_text()


def test_a_machine_syncs_the_secret_that_was_copied_to_it(root: Path) -> None:
    with all_durable(root):
        (root / "secret").touch(0o600)
        (root / "secret").write_text(Secret.new(0).reveal())
        require_keyring("--join", {"SYNOD_SECRET_FILE": str(root / "secret")}, sync=True)


# -- synod up ----------------------------------------------------------------------------------------------------


@pytest.fixture
def new_cell(root: Path, monkeypatch: pytest.MonkeyPatch):
    """Return what makes the `LocalCell` of one command. No replica runs, so the ports need not be free."""
    monkeypatch.setattr(LocalCell, "_refuse_taken_ports", lambda _: None)
    port = free_ports(1)[0]
    return lambda: LocalCell(
        replicas=3, client_port=port, data_dir=root / "new/data", restart=False, settings=[], warn=print
    )


def identities(root: Path):
    return [load_identity(RealFileSystem(), str(root / f"new/data/replica-{i}/data")) for i in (1, 2, 3)]


def test_a_first_start_can_be_repeated_after_a_crash_at_any_moment(root: Path, new_cell) -> None:
    with all_durable(root) as points:
        new_cell()._prepare()
    assert len(points.states) > 20
    for state in points.states:
        points.restore(state)
        new_cell()._prepare()
        configs = [load_config(str(root / f"new/data/replica-{i}/synod.toml")) for i in (1, 2, 3)]
        assert len({config.cell_id for config in configs} | {found.cell_id for found in identities(root)}) == 1


def test_an_interrupted_restore_is_repeated_and_never_becomes_an_empty_cell(root: Path, new_cell, backup: Path) -> None:
    with all_durable(root) as points:
        new_cell().make_from(str(backup))
    interrupted = [state for state in points.states if {"new/data/.unfinished", "new/data/replica-1"} <= {*state}]
    assert len(interrupted) > 20
    for state in interrupted[::4]:
        points.restore(state)
        with pytest.raises(UserError, match="Run `synod restore` again"):
            new_cell()._prepare()
        new_cell().make_from(str(backup))
        assert all(found.needs_snapshot for found in identities(root))


@pytest.mark.parametrize("trace", ["log", "data/boot.json"])
def test_a_cell_that_has_run_is_never_discarded(root: Path, new_cell, trace: str) -> None:
    """An older release runs a complete cell without deleting the marker."""
    new_cell()._prepare()
    before = identities(root)
    (root / "new/data/.unfinished").touch()
    (root / "new/data/replica-2" / trace).touch()
    new_cell()._prepare()
    assert identities(root) == before
    assert not (root / "new/data/.unfinished").exists()


def test_a_cell_that_another_process_is_creating_is_left_alone(root: Path, new_cell) -> None:
    with (
        creating_cell(root / "new/data", is_restore=False),
        pytest.raises(UserError, match="another process is creating"),
    ):
        new_cell()._prepare()


def test_a_cell_that_another_process_has_just_created_is_left_alone(root: Path, new_cell) -> None:
    """Both processes have found the directory empty."""
    new_cell()._prepare()
    before = identities(root)
    with contextlib.suppress(UserError), creating_cell(root / "new/data", is_restore=False):
        raise UserError("the ports are taken")
    assert identities(root) == before
    assert not (root / "new/data/.unfinished").exists()


def test_an_empty_config_is_named(root: Path, new_cell) -> None:
    new_cell()._prepare()
    (root / "new/data/replica-1/synod.toml").write_text("")
    with pytest.raises(UserError, match=r"replica-1/synod\.toml is empty"):
        new_cell()._prepare()

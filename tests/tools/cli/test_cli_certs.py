"""`synod init`, `synod certs` and `synod install`: certificates, configs and the installation of replicas."""

import fcntl
import grp
import json
import os
import pwd
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import time
import tomllib
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from bench.peers import free_ports

from _backup_files import CONFIGURATION, file_of, written
from _cells import SYNOD, clean_environment, config_document, sentence, synod, write_config
from _certificates import replica_files
from _forks import Forked, started
from _statuses import status_with
from _waiting import PATIENCE_S, wait_for
from synod.admin import RefusedByCell, ReplicaEndpoint
from synod.base import ZXIDS_PER_MILLISECOND, Configuration, Member, OutcomeUnknown, UserError
from synod.certs import (
    Bundle,
    CertError,
    Files,
    Machine,
    _bundle,
    _issue,
    certificates_in,
    demand_host,
    load,
    read_pem,
    unpacked,
    write_file,
)
from synod.core.replica import digest_identity, token_hash, user_record
from synod.core.storage import RealFileSystem, load_identity
from synod.core.tree import Tree
from synod.server import _renewal, load_config
from synod.server._config import joining_config
from synod.tools.cli import _certs, _certs_check, _data_dir, _install, _member, _restore, _user, main
from synod.tools.cli._install import install, unit_text
from synod.tools.common._users import USERS_PATH

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture(scope="module")
def made_once(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Issue the certificates once for all tests, because that takes long."""
    directory = tmp_path_factory.mktemp("laptop") / "prod"
    Bundle.create(directory, ["127.0.0.1", "127.0.0.2", "127.0.0.3"], client_port=free_ports(1)[0])
    return directory


@pytest.fixture
def made(made_once: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of `synod init` for three replicas on this machine."""
    return shutil.copytree(made_once, tmp_path_factory.mktemp("laptop") / "prod")


@pytest.fixture
def no_cell(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let commands give up soon when they ask a cell that does not run."""
    monkeypatch.setattr(_certs, "QUERY_S", 0.05)


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Run:
    """Run a command in this process; return its exit code and output."""

    def run(*arguments: object) -> tuple[int, str, str]:
        monkeypatch.setattr("sys.argv", ["synod", *map(str, arguments)])
        capfd.readouterr()
        with pytest.raises(SystemExit) as ended:
            main()
        sys.stdout.flush()
        return ended.value.code or 0, *capfd.readouterr()

    return run


# -- init and certs ----------------------------------------------------------------------------------------------


def test_init_prints_what_to_copy_where(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It prints three lines. A second run changes nothing."""
    monkeypatch.chdir(tmp_path)
    code, out, err = run("init", "prod", "db1", "db2", "db3")
    assert (code, err) == (0, "next, run this on each machine: sudo synod install FILE\n")
    assert re.findall(r"^(\S+) ", out, flags=re.MULTILINE) == ["prod/ca/", "prod/db1.tar", "prod/admin/client.toml"]
    assert "(likewise 2 and 3)" in out
    before = (tmp_path / "prod" / "ca" / "ca.key").read_bytes()
    code, out, err = run("init", "prod", "db1")
    assert (code, out) == (2, "")
    assert sentence(err).startswith("prod already exists. Nothing was changed")
    assert (tmp_path / "prod" / "ca" / "ca.key").read_bytes() == before


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (("0.0.0.0",), "is not the address of a single machine"),
        (("db1", "::"), "is not the address of a single machine"),
        (("db1", "localhost"), "localhost is a loopback address"),
        (("db1", "--client-port", 7101), "listen.client and listen.peer are both port 7101"),
        (("db1", "--client-port", 8101), "listen.client and listen.http are both port 8101"),
        (("db1.5",), "peers.address must be HOST:PORT"),
    ],
)
def test_init_refuses_what_no_replica_could_use(run: Run, tmp_path: Path, arguments: tuple, told: str) -> None:
    """The mistake is reported at once, not on the machines."""
    code, out, err = run("init", tmp_path / "prod", *arguments)
    assert (code, out, told in sentence(err)) == (2, "", True), err
    assert not (tmp_path / "prod").exists()


def test_a_mistaken_host_of_a_new_replica_can_be_corrected(run: Run, made: Path) -> None:
    """Nothing uses its certificate yet. A first replica, and one with a config from the cell, keep their hosts."""
    for host in ("127.0.0.44", "127.0.0.4"):
        assert run("certs", "replica", 4, host, "--bundle", made)[0] == 0
    assert [machine.host for machine in Bundle.open(made).machines][3:] == ["127.0.0.4"]
    assert not (made / "127.0.0.44.tar").exists()
    bundle = Bundle.open(made)
    bundle.add_config(bundle.machines[3], f'id = 4\ncell_id = "{bundle.cell_id}"\ndata_dir = "x"\n')
    for id_ in (1, 4):
        assert run("certs", "replica", id_, "127.0.0.44", "--bundle", made)[0] == 2


def test_init_takes_the_ids_that_a_cell_has(run: Run, tmp_path: Path) -> None:
    """A cell without TLS may have lost its replica 1, and each certificate names its replica."""
    made, cell_id = tmp_path / "prod", "ab" * 16
    assert run("init", made, "2=127.0.0.1", "5=127.0.0.2", "--cell-id", cell_id)[0] == 0
    assert [machine.id for machine in Bundle.open(made).machines] == [2, 5]
    for name, text in unpacked(made / "127.0.0.2.tar").items():
        write_file(tmp_path / name, text)
    files = Files(tmp_path / "ca.pem", tmp_path / "replica.pem", tmp_path / "replica.key")
    assert load(files).names == {f"synod://{cell_id}/replica/5"}
    for hosts in (("1=a", "1=b"), ("2=a", "b"), ("0=a",), ("x=a",)):
        assert run("init", tmp_path / "other", *hosts, "--cell-id", cell_id)[0] == 2


def test_an_ended_init_leaves_no_key(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An interrupted command leaves no hidden directory with the key of a CA."""

    def issue(*_: object, **__: object) -> None:
        os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(_bundle, "issue", issue)
    assert run("init", tmp_path / "prod", "db1.example.com")[0] == 128 + signal.SIGTERM
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("command", [("restore", "saved", "--force", "--bundle"), ("certs", "renew")])
@pytest.mark.usefixtures("no_cell")
def test_an_ended_command_leaves_no_key_of_a_replica(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: tuple[str, ...]
) -> None:
    """SIGTERM ends it while it writes the files for the machines."""
    monkeypatch.chdir(tmp_path)
    made = Bundle.create(tmp_path / "prod", ["db1.example.com"]).directory
    written(tmp_path / "saved", file_of(Tree(zxid=7, configuration=CONFIGURATION.encode())))
    before = {path.name for path in tmp_path.rglob("*")}
    write = _bundle.write_file

    def end(*given: Any, **more: Any) -> None:
        write(*given, **more)
        os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(_bundle, "write_file", end)
    assert run(*command, made)[0] == 128 + signal.SIGTERM
    assert {path.name for path in tmp_path.rglob("*")} == before


@pytest.mark.parametrize("moved", ["admin/client.toml", "admin/*", "admin"])
@pytest.mark.usefixtures("no_cell")
def test_a_login_that_was_moved_to_its_place_is_renewed(run: Run, made: Path, tmp_path: Path, moved: str) -> None:
    """Else the operator would be locked out by a new CA, and could get no other login of that name."""
    (home := tmp_path / "home").mkdir()
    for path in [*made.glob(moved)]:
        path.rename(home / path.name)
    assert run("certs", "check", made)[0] == 0
    for command in (("renew", made), ("user", "admin", "--bundle", made)):
        code, out, err = run("certs", *command)
        assert (code, out.splitlines()[-1]) == (0, f"{made}/admin/client.toml"), err
        (made / "admin/client.toml").unlink()
    (made / "notes").mkdir()
    (made / "notes" / "todo").touch()
    for name in ("notes", "ca", "127.0.0.1.tar"):
        assert run("certs", "user", name, "--bundle", made)[0] == 2


@pytest.mark.usefixtures("no_cell")
def test_certs_find_the_directory_of_the_cell(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It can be the working directory or one in it. If there are several, the user must name one."""
    monkeypatch.chdir(tmp_path)
    assert "--bundle DIR" in sentence(run("certs", "user", "app")[2])
    Bundle.create(tmp_path / "prod", ["db1"])
    assert run("certs", "user", "app")[:2] == (0, "prod/app/client.toml\n")
    monkeypatch.chdir(tmp_path / "prod")
    assert run("certs", "replica", 2, "db2")[:2] == (0, "db2.tar\n")
    monkeypatch.chdir(tmp_path)
    before = datetime.now(UTC)
    code, out, _ = run("certs", "renew", "--days", 90)
    assert code == 0
    assert out.split() == [f"prod/{name}" for name in ("db1.tar", "db2.tar", "admin/client.toml", "app/client.toml")]
    found = json.loads(run("certs", "check", "prod", "--json")[1])
    ends = {f"{moment + timedelta(days=90):%Y-%m-%d}" for moment in (before, datetime.now(UTC))}
    assert found
    assert {entry["expires"][:10] for entry in found} <= ends
    shutil.copytree(tmp_path / "prod", tmp_path / "test")
    for command in (("user", "other"), ("replica", 1, "db1"), ("shared",), ("renew",), ("new-ca",)):
        assert "found several cells: prod and test" in (told := sentence(run("certs", *command)[2]))
        assert "--bundle DIR" in told
        code, out, err = run("certs", *command, "--bundle", "test")
        assert (code, out.startswith("test/")) == (0, True), err
    assert run("certs", "renew", "prod", "--bundle", "test")[0] == 2


def machine(made: Path, room: Path, number: int = 1) -> Path:
    """Unpack the files of a machine; return the path of its config."""
    with tarfile.open(made / f"127.0.0.{number}.tar") as archive:
        archive.extractall(room)
    return room / "replica.toml"


def another_ca(made: Path, room: Path) -> None:
    (room / "ca.pem").write_text(replica_files(room / "x", signer="other", trusted="other").ca.read_text())


def another_machine(made: Path, room: Path) -> None:
    config = (room / "replica.toml").read_text()
    machine(made, room, 2).write_text(config)


def another_key(made: Path, room: Path) -> None:
    (room / "replica.key").write_text(replica_files(room / "x").key.read_text())


def another_host(made: Path, room: Path) -> None:
    config = room / "replica.toml"
    config.write_text(config.read_text().replace('address = "127.0.0.1:', 'address = "db1.example.com:'))


def readable(made: Path, room: Path) -> None:
    (room / "replica.key").chmod(0o644)


def no_tls(made: Path, room: Path) -> None:
    config = room / "replica.toml"
    config.write_text(
        re.sub(r"\[tls\].*?\n\n", "", config.read_text(), flags=re.DOTALL).replace("127.0.0.1", "10.0.0.1")
    )


def shown(**how: object) -> Callable[[Path, Path], None]:
    def change(made: Path, room: Path) -> None:
        cell_id = tomllib.loads((room / "replica.toml").read_text())["cell_id"]
        files = replica_files(room / "x", cell_id=cell_id, **how)
        for name, path in (("ca.pem", files.ca), ("replica.pem", files.cert), ("replica.key", files.key)):
            shutil.copy(path, room / name)

    return change


NOW = datetime.now(UTC)

MISTAKES = {
    "wrong CA": (another_ca, "ca.pem did not sign .*replica.pem. Copy the cell's ca.pem to every machine"),
    "expired": (shown(days=-1, begins=NOW - timedelta(days=9)), "replica.pem expired on .*Run `synod certs renew`"),
    "soon": (shown(days=20, begins=NOW - timedelta(days=300)), "replica 1, valid until .*: run `synod certs renew`"),
    "not yet valid": (shown(begins=NOW + timedelta(days=9)), "replica.pem is valid from .*. Correct the clock"),
    "swapped": (another_machine, "replica.pem belongs to synod://.*/replica/2, not to replica 1"),
    "host name": (another_host, "replica.pem is not valid for db1.example.com. .*--name db1.example.com"),
    "usage": (shown(usage="user"), "replica.pem cannot be used as a server certificate"),
    "wrong key": (another_key, "replica.key does not belong to .*replica.pem"),
    "readable": (readable, r"every user can read .*replica.key\. Run `chmod 600"),
    "no TLS": (
        no_tls,
        r"listen.client = 10.0.0.1:\d+ is reachable from other machines, which requires TLS. Create certificates with",
    ),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_check_finds_each_mistake_in_the_files(run: Run, made: Path, tmp_path: Path, mistake: str) -> None:
    """Each message says what to do, and the exit code is 1."""
    config = machine(made, tmp_path)
    assert run("certs", "check", config)[0] == 0
    change, told = MISTAKES[mistake]
    change(made, tmp_path)
    code, out, err = run("certs", "check", config)
    assert (code, err) == (1, "")
    assert re.fullmatch(f"BAD   {config}: .*{told}.*\n", out), out


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_the_advice_for_a_readable_key_keeps_it_readable_to_the_service(
    run: Run, made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It does so whether root or the service's user runs the check."""
    service, key = pwd.getpwnam("nobody"), tmp_path / "replica.key"
    monkeypatch.setattr(_certs_check, "USER", service.pw_name)
    monkeypatch.setattr(_certs_check, "CONFIG", machine(made, tmp_path))
    root, group = f"root:{service.pw_name}", grp.getgrgid(service.pw_gid).gr_name
    for gid in (0, service.pw_gid):
        os.chown(key, 0, gid)
        key.chmod(0o644)
        out = run("certs", "check", tmp_path / "replica.toml")[1]
        assert f"Run `sudo chown {root} {key} && sudo chmod 640 {key}`" in out
    key.chmod(0o640)
    assert run("certs", "check", tmp_path / "replica.toml")[0] == 0

    monkeypatch.setattr("os.geteuid", lambda: service.pw_uid)
    monkeypatch.setattr("os.getegid", lambda: service.pw_gid)
    monkeypatch.setattr("os.getgroups", list)
    key.chmod(0o644)
    for gid, told in (
        (service.pw_gid, f"Run `sudo chmod 640 {key}`"),
        (0, f"Run `sudo chgrp {group} {key} && sudo chmod 640 {key}`"),
    ):
        os.chown(key, 0, gid)
        with pytest.raises(CertError, match=re.escape(told)):
            read_pem(key, is_secret=True)


# -- install -----------------------------------------------------------------------------------------------------


def contents(root: Path) -> dict[str, tuple[bytes, int]]:
    """Return every file below a directory, with its mode."""
    return {
        str(path.relative_to(root)): (path.read_bytes(), path.stat().st_mode & 0o777)
        for path in sorted(root.rglob("*"))
        if path.is_file()
    }


def test_install_makes_a_replica_and_can_be_repeated(made: Path, tmp_path: Path, capsys: pytest.CaptureFixture) -> None:
    """A second run changes nothing. With a renewed file it replaces the certificate, and not the edited config."""
    root, file = tmp_path / "machine", tmp_path / "synod.tar"
    shutil.copy(made / "127.0.0.2.tar", file)
    install(file, root, service=True)
    assert "replica 2 is installed" in capsys.readouterr().out
    first = contents(root)
    assert {name for name in first if not name.startswith("var/")} == {
        *(f"etc/synod/{name}" for name in ("replica.toml", "ca.pem", "replica.pem", "replica.key")),
        "etc/systemd/system/synod.service",
    }
    assert first["etc/synod/replica.key"][1] == 0o600
    assert load_identity(RealFileSystem(), str(root / "var/lib/synod")).replica_id == 2
    install(file, root, service=True)
    assert contents(root) == first

    config = root / "etc" / "synod" / "replica.toml"
    config.write_text(f'reads = "sequential"\n{config.read_text()}')
    edited = contents(root)
    bundle = Bundle.open(made)
    install(bundle.issue_replica(bundle.machines[1]), root, service=True)
    assert "replica 2 has its new certificate" in capsys.readouterr().out
    changed = {name for name, was in edited.items() if contents(root)[name] != was}
    assert changed == {"etc/synod/replica.pem", "etc/synod/replica.key"}


def test_install_refuses_the_files_of_another_replica(run: Run, made: Path, tmp_path: Path) -> None:
    """Nothing is changed if there is another replica's config or data, or if the data was lost."""

    def refused(number: int, root: Path, told: str) -> None:
        before = contents(root)
        code, out, err = run("install", made / f"127.0.0.{number}.tar", "--no-service", "--root", root)
        assert (code, out) == (2, "")
        assert re.search(told, sentence(err)), err
        assert "Nothing was changed" in err
        assert contents(root) == before

    root = tmp_path / "machine"
    install(made / "127.0.0.1.tar", root, service=False)
    refused(2, root, "this machine is replica 1 .* belongs to synod://.*/replica/2")
    shutil.rmtree(root / "etc")
    refused(2, root, "holds the data of replica 1 .*, but this file is for replica 2")
    install(made / "127.0.0.1.tar", root, service=False)
    shutil.rmtree(root / "var")
    refused(1, root, "this machine was replica 1, but its data in .* is gone. .*`synod member replace 1 --bundle DIR`")
    refused(
        1,
        root,
        "If the replica keeps its data elsewhere, such as in a container, replace ca.pem, replica.pem and replica.key",
    )


def test_install_of_a_replica_that_joins_later(run: Run, made: Path, tmp_path: Path) -> None:
    """The user saves the config that the cell has printed; the rest is the same."""
    bundle, machine = Bundle.open(made).with_machine(4, "127.0.0.4", [])
    file, root = bundle.issue_replica(machine), tmp_path / "machine"
    code, _, err = run("install", file, "--no-service", "--root", root)
    assert code == 2
    assert "first save the output of `synod member add`" in sentence(err)
    config = root / "etc" / "synod" / "replica.toml"
    config.parent.mkdir(parents=True)
    first = unpacked(made / "127.0.0.1.tar")["replica.toml"]
    config.write_text(first.replace("id = 1\n", "id = 4\nincarnation = 1\n", 1))
    code, out, err = run("install", file, "--no-service", "--root", root)
    assert (code, err) == (0, "")
    assert out.startswith("replica 4 is installed")
    assert load_identity(RealFileSystem(), str(root / "var/lib/synod")).replica_id == 4


def test_install_refuses_a_joined_replica_that_lost_its_data(run: Run, made: Path, tmp_path: Path) -> None:
    """It may have voted, and must not return as if it had not. A renewed file still holds its config."""
    bundle, machine = Bundle.open(made).with_member(4, "127.0.0.4")
    file, root = bundle.issue_replica(machine), tmp_path / "machine"
    first = unpacked(made / "127.0.0.1.tar")["replica.toml"]
    bundle.add_config(machine, first.replace("id = 1\n", "id = 4\nincarnation = 1\n", 1))
    install(file, root, service=False)
    shutil.rmtree(root / "var")
    bundle.issue_replica(machine, renews=True)
    code, _, err = run("install", file, "--no-service", "--root", root)
    assert (code, "this machine was replica 4, but its data in" in sentence(err)) == (2, True)
    assert not (root / "var").exists()


def test_install_of_a_replica_that_was_replaced(run: Run, made: Path, tmp_path: Path) -> None:
    """The new config replaces the old one, after the old data has been deleted."""
    root = tmp_path / "machine"
    install(made / "127.0.0.1.tar", root, service=False)
    bundle, machine = Bundle.open(made).with_member(1, "127.0.0.1")
    first = unpacked(made / "127.0.0.1.tar")["replica.toml"]
    bundle.issue_replica(machine)
    file = bundle.add_config(machine, first.replace("id = 1\n", "id = 1\nincarnation = 2\n", 1))
    before = contents(root)
    code, _, err = run("install", file, "--no-service", "--root", root)
    assert code == 2
    assert "the data that replica 1 had before it was replaced" in sentence(err)
    assert contents(root) == before
    shutil.rmtree(root / "var")
    code, out, err = run("install", file, "--no-service", "--root", root)
    assert (code, err) == (0, "")
    assert out.startswith("replica 1 is installed")
    assert load_identity(RealFileSystem(), str(root / "var/lib/synod")).incarnation == 2


@pytest.mark.usefixtures("no_cell")
def test_install_refuses_a_file_from_before_a_change_of_the_ca(
    run: Run, made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That file would restore the old CA, and the other replicas would refuse this one. Newer files are accepted."""
    root, stale = tmp_path / "machine", tmp_path / "synod.tar"
    for step in range(1, 4):
        shutil.copy(made / "127.0.0.1.tar", stale)
        install(stale, root, service=False)
        monkeypatch.setattr(_issue, "_BACKDATED", timedelta(hours=24 - step))  # simulates the time between two steps
        code, _, err = run("certs", "new-ca", made)
        assert (code, "the cell is unreachable" in err) == (0, step == 2), "logins may be locked out by the second one"
        install(made / "127.0.0.1.tar", root, service=False)
        before = contents(root)
        code, _, err = run("install", stale, "--no-service", "--root", root)
        assert (code, "is older than the installed certificate" in sentence(err)) == (2, True), step
        assert contents(root) == before


def test_install_accepts_a_certificate_that_a_clock_ahead_made_look_older(
    run: Run, made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock of the laptop was ahead by five hours when it issued the certificate that is installed."""
    bundle, root = Bundle.open(made), tmp_path / "machine"
    monkeypatch.setattr(_issue, "_BACKDATED", timedelta(hours=24 - 5))
    install(bundle.issue_replica(bundle.machines[0]), root, service=False)
    monkeypatch.undo()
    monkeypatch.chdir(tmp_path)
    right = bundle.issue_replica(bundle.machines[0])
    code, _, err = run("install", right, "--no-service", "--root", root)
    assert (code, err) == (0, "")
    assert (root / "etc/synod/replica.pem").read_text() == unpacked(right)["replica.pem"]


@pytest.mark.usefixtures("no_cell")
def test_a_cell_with_configs_of_its_own_gets_no_second_replica(run: Run, tmp_path: Path) -> None:
    """`synod install` would set up an empty replica beside the one that runs, with the same id and cell_id.

    So the files of such a cell hold no config, and the commands that issue certificates say how to renew them.
    """
    made, root, cell_id = tmp_path / "own", tmp_path / "machine", "ab" * 16
    code, out, _ = run("init", made, "127.0.0.1", "127.0.0.2", "--cell-id", cell_id)
    assert (code, "  certificate and key of replica 1" in out) == (0, True)
    beside = "replace ca.pem, replica.pem and replica.key next to its config with the files from the .tar"
    for command in (("renew",), ("new-ca",), ("replica", 1, "127.0.0.1")):
        code, _, err = run("certs", *command, "--bundle", made)
        assert (code, beside in err, "synod install FILE" in err) == (0, True, False), err
    assert set(unpacked(made / "127.0.0.1.tar")) == {"ca.pem", "replica.pem", "replica.key"}
    code, _, err = run("install", made / "127.0.0.1.tar", "--no-service", "--root", root)
    assert (code, beside in sentence(err), "Nothing was changed" in err) == (2, True, True)
    assert not root.exists()

    # A replica that joins later gets its config from the cell, and is installed.
    bundle, machine = Bundle.open(made).with_member(3, "127.0.0.3")
    bundle.issue_replica(machine)
    bundle.add_config(machine, f'id = 3\ncell_id = "{cell_id}"\ndata_dir = "x"\n')
    assert "a replica's certificate, without a config" in run("certs", "check", made / "127.0.0.1.tar")[1]
    err = run("certs", "renew", made)[2]
    assert (
        f"has not set up 127.0.0.1 and 127.0.0.2. For each of those replicas, {beside}. On the other machines, run `sudo synod install FILE`"
        in err
    )
    code, _, err = run("restore", backup_of(Bundle.open(made), tmp_path / "b"), "--bundle", made)
    assert (code, "has not set up 127.0.0.1, 127.0.0.2. There, first disable the service" in err) == (0, True), err


@pytest.fixture
def answered(made: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[int, str], dict[str, object]]:
    """Simulate the cell's answer to a change of its members."""
    bundle = Bundle.open(made)
    monkeypatch.setattr(
        _member, "find_member", lambda *_: ReplicaEndpoint(1, "127.0.0.1:1", leads=True, cell_id=bundle.cell_id)
    )

    def answer(id_: int, host: str) -> dict[str, object]:
        text = bundle.config_of(Machine(id_, host)).replace(f"id = {id_}\n", f"id = {id_}\nincarnation = 2\n", 1)
        return {"id": id_, "config": text + '[[contacts]]\nid = 1\naddress = "127.0.0.1:7101"\n'}

    return answer


@pytest.mark.parametrize("failure", [KeyboardInterrupt(), OutcomeUnknown("no answer"), UserError("no such replica")])
def test_a_change_that_failed_leaves_the_directory_as_it_was(
    made: Path, answered: Callable, monkeypatch: pytest.MonkeyPatch, failure: BaseException
) -> None:
    """The replica is still at its old host, for which `certs renew` must issue its certificate."""
    before = contents(made)

    def fails(*_: object) -> object:
        raise failure

    monkeypatch.setattr(_member, "change", fails)
    with pytest.raises(type(failure)):
        _member.for_machine("", str(made), "member-replace", {"id": 3, "address": "127.0.0.33:7101"}, 1)
    assert contents(made) == before


def test_a_change_whose_file_cannot_be_written_names_the_next_step(
    made: Path, answered: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cell has the new member by then, and `synod member add` would be refused."""
    monkeypatch.setattr(_member, "change", lambda *_: answered(4, "127.0.0.4"))
    monkeypatch.setattr(Bundle, "add_config", lambda *_, **__: (_ for _ in ()).throw(OSError(28, "No space left")))
    with pytest.raises(OutcomeUnknown, match=r"`synod member replace 4 --bundle .*` to write the file"):
        _member.for_machine("", str(made), "member-add", {"id": 4, "address": "127.0.0.4:7101"}, 1)


def test_no_file_begins_a_cell_that_has_begun(
    run: Run, made: Path, answered: Callable, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its first replica, set up again after its data was lost, could lead an empty cell while the others are down."""
    monkeypatch.setattr(_member, "change", lambda *_: answered(4, "127.0.0.4"))
    _member.for_machine("", str(made), "member-add", {"id": 4, "address": "127.0.0.4:7101"}, 1)
    assert "replica.toml" in unpacked(made / "127.0.0.4.tar")
    assert "replica.toml" not in unpacked(made / "127.0.0.1.tar")
    assert "`synod member replace 1 --bundle" in run("certs", "replica", 1, "127.0.0.1", "--bundle", made)[2]
    assert "replica.toml" not in unpacked(made / "127.0.0.1.tar")
    code, _, err = run("install", made / "127.0.0.1.tar", "--no-service", "--root", tmp_path / "machine")
    assert (code, "`synod member replace ID --bundle DIR`" in sentence(err)) == (2, True)
    assert not (tmp_path / "machine").exists()


def test_the_certificate_of_a_replica_on_another_machine_is_found_good(
    run: Run, made: Path, answered: Callable, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its config still lists the first members, and so the host that it was at first."""
    monkeypatch.setattr(_member, "change", lambda *_: answered(3, "127.0.0.9"))
    _member.for_machine("", str(made), "member-replace", {"id": 3, "address": "127.0.0.9:7101"}, 1)
    code, out, _ = run("certs", "check", made / "127.0.0.9.tar")
    assert code == 0, out


def test_a_replica_that_moves_on_its_machine_gets_its_new_config_once(run: Run, made: Path, tmp_path: Path) -> None:
    """Else it would name its old address to clients and operators. Later edits survive a renewal."""
    root = tmp_path / "machine"
    config = root / "etc/synod/replica.toml"
    install(made / "127.0.0.3.tar", root, service=False)
    before = config.read_text()
    bundle, moved = Bundle.open(made).with_member(3, "127.0.0.13")
    bundle.issue_replica(moved)
    file = bundle.add_config(moved, before.replace('"127.0.0.3:', '"127.0.0.13:', 3), moves=True)
    code, out, err = run("install", file, "--no-service", "--root", root)
    assert (code, "the config for its new address" in out) == (0, True), err
    assert 'client = "127.0.0.13:' in config.read_text()
    assert config.with_name("replica.toml.old").read_text() == before
    config.write_text(config.read_text().replace('client = "127.0.0.13:', 'client = "127.0.0.14:'))
    edited = config.read_text()
    code, out, err = run("install", bundle.issue_replica(moved, renews=True), "--no-service", "--root", root)
    assert (code, out.startswith("replica 3 has its new certificate")) == (0, True), err
    assert config.read_text() == edited


def test_a_replica_that_is_known_by_an_address_listens_on_all(made: Path, tmp_path: Path) -> None:
    """The address may be that of a router before its machine, as in a cloud. The first replicas do the same."""
    leader = load_config(str(machine(made, tmp_path)))
    for host, everywhere in (("203.0.113.4", "0.0.0.0"), ("2001:db8::4", "::")):
        known = leader.configuration.added(4, _bundle.address(host, 7101))
        bundle, joining = Bundle.open(made).with_member(4, host, saves=False)
        told = bundle.listens(host)
        text = joining_config(known.members[-1], leader.configuration, known, leader, **told)
        bundle.issue_replica(joining)
        for path, content in (
            (first := tmp_path / "first.toml", text),
            (changed := tmp_path / "changed.toml", unpacked(bundle.add_config(joining, text))["replica.toml"]),
        ):
            path.write_text(content)
        config = load_config(str(changed))
        assert {at.host for at in (config.client, config.peer, config.http)} == {everywhere}
        assert (config.options.client_address, config.http_address) == (told["client"], told["http"])
        assert config.known_members == load_config(str(first)).known_members


def test_install_says_which_config_it_cannot_use(run: Run, made: Path, tmp_path: Path) -> None:
    """The installed one may be damaged, or name its certificates elsewhere, where a new one would have no effect."""
    config = tmp_path / "etc/synod/replica.toml"
    install(made / "127.0.0.1.tar", tmp_path, service=False)
    text = config.read_text()
    for changed, told in (
        (text.replace('"replica.pem"', '"own.pem"'), "uses certificate files other than"),
        (text.replace("[listen]", "[listen"), "cannot be used"),
    ):
        config.write_text(changed)
        before = contents(tmp_path)
        code, _, err = run("install", made / "127.0.0.1.tar", "--no-service", "--root", tmp_path)
        assert (code, f"{config} {told}" in sentence(err)) == (2, True), err
        assert contents(tmp_path) == before


def test_no_empty_disk_is_made_for_a_replica_whose_cell_has_grown(run: Run, made: Path, tmp_path: Path) -> None:
    """A container formats an empty volume at its start. Its replica alone would begin an empty cell."""
    config, data = machine(made, tmp_path), tmp_path / "data"
    config.write_text(config.read_text() + '[[contacts]]\nid = 4\naddress = "127.0.0.4:7101"\n')
    for command in (("format", config), ("serve", config, "--format")):
        code, _, err = run(*command, "--set", f"data_dir={data}")
        assert (code, "`synod member replace 1`" in sentence(err)) == (2, True), err
        assert not data.exists()


def test_install_says_that_a_replica_begins_a_cell(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """An operator who expects that it returns to a cell notices the mistake before anything is written to it."""
    bundle = Bundle.create(tmp_path / "prod", ["127.0.0.1"])
    config = load_config(str(machine(bundle.directory, tmp_path)))
    _install._print_result(config, tmp_path, is_new=True, has_data=False, runs=True)
    assert capsys.readouterr().out == "replica 1 runs as synod.service and starts a new cell.\n"


def test_a_renewal_leaves_the_service_as_it_is(made: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Its unit may have been edited, and the replica stopped on purpose."""
    unit = tmp_path / "etc/systemd/system/synod.service"
    install(made / "127.0.0.1.tar", tmp_path, service=True)
    unit.write_text(unit.read_text().replace("RestartSec=2", "RestartSec=9"))
    install(made / "127.0.0.1.tar", tmp_path, service=True)
    assert "RestartSec=9" in unit.read_text()
    (tmp_path / "etc/synod" / _install.UNFINISHED).touch()  # as if the first installation had been interrupted
    capsys.readouterr()
    install(made / "127.0.0.1.tar", tmp_path, service=True)
    assert "RestartSec=2" in unit.read_text()
    assert "is installed" in capsys.readouterr().out


@pytest.mark.skipif(os.geteuid() != 0, reason="only root makes files for others")
def test_a_umask_does_not_close_the_config_to_the_service(tmp_path: Path) -> None:
    """With 027, a directory that root makes is closed to all other users."""
    user, etc = pwd.getpwnam("nobody"), tmp_path / "synod"
    etc.mkdir(mode=0o750)
    _install._let_in(etc, user)
    assert (etc.stat().st_gid, etc.stat().st_mode & 0o777) == (user.pw_gid, 0o750)
    (closed := tmp_path / "venv").mkdir(mode=0o750)
    (closed / "python").touch()
    tmp_path.chmod(0o755)
    assert _install._closed(closed / "python") in (closed, *closed.parents)
    assert _install._closed(Path("/etc/passwd")) is None


def test_the_service_gets_no_file_outside_its_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its user can write there, and could make a link to a file of root before the next `synod install`."""
    data, given = tmp_path / "data", []
    (data / "log").mkdir(parents=True)
    (data / "log/1").touch()
    (data / "link").symlink_to("/etc/shadow")

    def chown(path: object, *_: int, follow_symlinks: bool = True, **__: int) -> None:
        given.append((path, follow_symlinks))

    monkeypatch.setattr("os.chown", chown)
    _data_dir.give_away(data, pwd.getpwnam("nobody"))
    assert given == [(data, True), (".", False), ("link", False), (".", False), ("1", False)]


def test_the_service_gets_its_data_while_the_replica_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It deletes old files of its log at any moment."""
    old, given = tmp_path / "old", list[object]()
    old.touch()

    def chown(path: object, *_: int, **__: object) -> None:
        old.unlink(missing_ok=True)
        given.append(path)

    monkeypatch.setattr("os.chown", chown)
    _data_dir.give_away(tmp_path, pwd.getpwnam("nobody"))
    assert given == [tmp_path, "."]


@pytest.mark.usefixtures("no_cell")
def test_a_renewed_file_makes_no_new_replica(run: Run, made: Path, tmp_path: Path) -> None:
    """An empty first member could lead a cell of its own, on the machine of a replica that was removed or lost its data."""
    root = tmp_path / "machine"
    assert run("certs", "renew", made)[0] == 0
    code, _, err = run("install", made / "127.0.0.1.tar", "--no-service", "--root", root)
    assert (code, "`synod certs replica ID HOST` writes a file that includes the config" in sentence(err)) == (2, True)
    assert not root.exists()
    assert run("certs", "replica", 1, "127.0.0.1", "--bundle", made)[0] == 0
    assert run("install", made / "127.0.0.1.tar", "--no-service", "--root", root)[0] == 0


@pytest.mark.parametrize("data_dir", ["/var/lib/synod", "data"])
def test_install_leaves_a_replica_that_was_set_up_by_hand(run: Run, made: Path, tmp_path: Path, data_dir: str) -> None:
    """Its service would be replaced, its data given to another user, and a second process started."""
    root = tmp_path / "machine"
    etc, unit = root / "etc/synod", root / "etc/systemd/system/synod.service"
    etc.mkdir(parents=True)
    unit.parent.mkdir(parents=True)
    unit.write_text("[Service]\nUser=coord\nExecStart=/srv/coord/run\n")
    first = unpacked(made / "127.0.0.1.tar")["replica.toml"]
    (etc / "replica.toml").write_text(first.replace('"/var/lib/synod"', f'"{data_dir}"'))
    data = etc / "data" if data_dir == "data" else root / "var/lib/synod"
    for name, text in unpacked(made / "127.0.0.1.tar").items():
        if name != "replica.toml":
            write_file(etc / name, text)
    assert run("format", etc / "replica.toml", "--set", f"data_dir={data}")[0] == 0
    before = contents(root)
    code, _, err = run("install", made / "127.0.0.1.tar", "--root", root)
    assert (code, "was set up by hand here" in sentence(err), "replace ca.pem" in err) == (2, True, True), err
    assert contents(root) == before
    code, out, err = run("install", made / "127.0.0.1.tar", "--root", root, "--no-service")
    assert (code, out.startswith("replica 1 has its new certificate")) == (0, True), err
    by_hand = unit.read_text()
    assert "coord" in by_hand

    # On an empty machine the replica is new, and the service that is there is kept beside its own.
    shutil.rmtree(etc)
    shutil.rmtree(root / "var", ignore_errors=True)
    assert run("install", made / "127.0.0.1.tar", "--root", root)[0] == 0
    assert unit.with_name("synod.service.old").read_text() == by_hand
    assert run("install", made / "127.0.0.1.tar", "--root", root)[0] == 0, "its own service is known again"


def test_install_refuses_a_port_that_another_process_has(made: Path) -> None:
    """That process may be this very replica, set up by hand. Stopping it would leave an empty cell."""
    config = load_config(str(machine(made, made)))
    with socket.socket() as other:
        other.bind((config.client.host, config.client.port))
        other.listen()
        with pytest.raises(UserError, match=r"is in use by another process.* Nothing was changed. If that process is"):
            _install._check_unused(config)


def test_a_config_with_a_byte_order_mark_is_no_obstacle(run: Run, made: Path, tmp_path: Path) -> None:
    """Notepad writes one. `synod serve` accepts it, so each other command does."""
    root, mark = tmp_path / "machine", b"\xef\xbb\xbf"
    install(made / "127.0.0.1.tar", root, service=False)
    config, cell, login = root / "etc/synod/replica.toml", made / "ca/cell.toml", made / "admin/client.toml"
    for path in (config, cell, login):
        path.write_bytes(mark + path.read_bytes())
    assert run("certs", "check", config, login)[0] == 0
    bundle, known = Bundle.open(made).with_member(1, "127.0.0.1")
    first = unpacked(made / "127.0.0.1.tar")["replica.toml"]
    file = bundle.add_config(known, first.replace("id = 1\n", "id = 1\nincarnation = 2\n", 1))
    shutil.rmtree(root / "var")
    code, out, err = run("install", file, "--no-service", "--root", root)
    assert (code, err, out.startswith("replica 1 is installed")) == (0, "", True)


def test_a_renewal_keeps_the_config_that_came_from_the_cell(made: Path) -> None:
    """No other copy exists until the machine's file is installed."""
    bundle, machine = Bundle.open(made).with_member(4, "127.0.0.4")
    file = bundle.issue_replica(machine)
    assert "replica.toml" not in unpacked(file)
    config = f'id = 4\ncell_id = "{bundle.cell_id}"\ndata_dir = "x"\n'
    bundle.add_config(machine, config, moves=True)
    before = unpacked(file)
    after = unpacked(Bundle.open(made).issue_replica(machine))
    assert after["replica.pem"] != before["replica.pem"]
    assert (after["replica.toml"], "moves" in after) == (before["replica.toml"], True)
    assert "replica.toml" not in unpacked(bundle.issue_replica(machine, keeps_config=False))


def backup_of(bundle: Bundle, path: Path) -> str:
    """Return a backup of the cell that `synod init` has made."""
    members = tuple(Member(machine.id, f"{machine.host}:7101") for machine in bundle.machines)
    tree = Tree(zxid=7, configuration=Configuration(bundle.cell_id, members).encode())
    tree.slot = 3
    return written(path, file_of(tree, cell=bundle.cell_id))


def test_a_tls_cell_that_lost_all_disks_is_restored_from_a_backup(run: Run, made: Path, tmp_path: Path) -> None:
    """This takes one command where the CA is, and one on each machine. Logins stay valid.

    A machine that still has data is not overwritten, and a replica without the backup does not start.
    """
    old = Bundle.open(made)
    file, login = backup_of(old, tmp_path / "monday.synod"), (made / "admin" / "client.toml").read_bytes()
    roots = [tmp_path / f"machine-{machine.id}" for machine in old.machines]
    for machine, root in zip(old.machines, roots, strict=True):
        install(made / machine.file, root, service=True)
    for root in roots[1:]:
        shutil.rmtree(root / "var")
    config = roots[1] / "etc/synod/replica.toml"
    assert "`synod restore FILE --bundle DIR`" in sentence(run("restore", file, config)[2])
    config.write_text(config.read_text().replace(old.cell_id, "ab" * 16))
    code, _, err = run("restore", file, config, "--set", f"data_dir={tmp_path / 'new'}")
    assert (code, "`synod restore FILE --bundle DIR`" in sentence(err)) == (2, True)
    assert not (tmp_path / "new").exists(), "a directory whose replica cannot start"
    config.write_text(config.read_text().replace("ab" * 16, old.cell_id))

    code, out, err = run("restore", file, "--bundle", made)
    assert (code, out.split()) == (0, [str(made / machine.file) for machine in old.machines])
    assert "sudo synod install FILE" in err
    new = Bundle.open(made)
    assert new.cell_id != old.cell_id
    assert (made / "admin" / "client.toml").read_bytes() == login
    code, _, err = run("install", made / "127.0.0.1.tar", "--root", roots[0])
    told = re.search(r"To move that data aside, run `(.*)`, then run this command again", sentence(err))
    assert code == 2
    assert told is not None
    kept = contents(roots[0] / "var/lib/synod")
    stop, move = told[1].split(" && ")
    assert stop == "sudo systemctl stop synod"
    subprocess.run(["sh", "-ec", move.replace("sudo ", "")], check=True)
    assert [contents(aside) for aside in roots[0].glob("var/lib/synod.old-*")] == [kept]
    digests = set()
    for machine, root in zip(new.machines, roots, strict=True):
        code, _, err = run("install", made / machine.file, "--root", root)
        assert code == 0, err
        identity = load_identity(RealFileSystem(), str(root / "var/lib/synod"))
        assert (identity.replica_id, identity.cell_id, identity.needs_snapshot) == (machine.id, new.cell_id, True)
        digests.add(identity.configuration.digest())
        assert run("verify", root / "var/lib/synod")[0] == 0
        assert run("certs", "check", root / "etc/synod/replica.toml")[0] == 0
        assert old.cell_id in (root / "etc/synod/replica.toml.old").read_text()
    assert len(digests) == 1

    new.issue_replica(new.machines[0])
    shutil.rmtree(roots[0])
    code, _, err = run("install", made / "127.0.0.1.tar", "--root", roots[0])
    assert (code, "must start from a backup" in sentence(err)) == (2, True)
    assert not roots[0].exists()


def test_a_restored_cell_has_the_members_that_the_old_one_had(run: Run, made: Path, tmp_path: Path) -> None:
    """The new cell must not wait for a replica that was removed after `synod init`."""
    bundle = Bundle.open(made)
    staying = Bundle(made, bundle.name, bundle.cell_id, bundle.machines[1:])
    code, out, _ = run("restore", backup_of(staying, tmp_path / "b"), "--bundle", made)
    assert (code, out.split()) == (0, [str(made / f"127.0.0.{number}.tar") for number in (2, 3)])
    assert [peer.id for peer in load_config(str(machine(made, tmp_path, 2))).peers] == [2, 3]
    assert not (made / "127.0.0.1.tar").exists()
    assert run("format", tmp_path / "replica.toml", "--set", f"data_dir={tmp_path / 'data'}")[0] == 0
    assert load_identity(RealFileSystem(), str(tmp_path / "data")).needs_snapshot, "a container has only these files"
    (tmp_path / "backup.synod").unlink()
    code, _, err = run("format", tmp_path / "replica.toml", "--set", f"data_dir={tmp_path / 'other'}")
    assert (code, "must start from a backup" in sentence(err)) == (2, True)


def test_a_restored_cell_has_the_names_that_its_logins_use(run: Run, tmp_path: Path) -> None:
    """The replicas of a cell that changed to TLS may call each other by addresses."""
    made, names = tmp_path / "own", [f"db{id_}.example.com" for id_ in (1, 2, 3)]
    bundle = Bundle.create(made, names, cell_id="ab" * 16)
    by_address = Bundle(made, bundle.name, bundle.cell_id, tuple(Machine(id_, f"10.0.0.{id_}") for id_ in (1, 2, 3)))
    file = backup_of(by_address, tmp_path / "b")
    code, out, err = run("restore", file, "--bundle", made, "--machine", names[0], "--machine", "10.0.0.2")
    assert (code, out.split()) == (0, [str(made / f"10.0.0.{id_}.tar") for id_ in (1, 2)]), err
    for name, text in unpacked(made / "10.0.0.1.tar").items():
        write_file(tmp_path / name, text)
    files = Files(tmp_path / "ca.pem", tmp_path / "replica.pem", tmp_path / "replica.key")
    for host in (names[0], "10.0.0.1"):
        demand_host(files, host)


def test_a_second_restore_of_the_same_backup_can_leave_machines_out(run: Run, made: Path, tmp_path: Path) -> None:
    """The first restore began another cell, whose members may have changed. The new cell must not wait for a removed one."""
    file = backup_of(Bundle.open(made), tmp_path / "b")
    assert run("restore", file, "--bundle", made)[0] == 0
    Bundle.open(made).with_member(4, "127.0.0.4")
    before = contents(made)
    code, _, err = run("restore", file, "--bundle", made, "--machine", "db 1")
    assert (code, contents(made)) == (2, before)
    there = [f"127.0.0.{number}" for number in (2, 3, 4)]
    code, out, err = run("restore", file, "--bundle", made, *(word for host in there for word in ("--machine", host)))
    assert (code, out.split()) == (0, [str(made / f"{host}.tar") for host in there])
    assert "run this command again with --machine HOST for each remaining machine" in err
    assert [peer.id for peer in load_config(str(machine(made, tmp_path, 4))).peers] == [2, 3, 4]


def test_a_backup_behind_a_link_is_packed(run: Run, made: Path, tmp_path: Path) -> None:
    """A timer may keep `latest.synod` as a link to the newest backup."""
    (latest := tmp_path / "latest.synod").symlink_to(backup_of(Bundle.open(made), tmp_path / "monday.synod"))
    assert run("restore", latest, "--bundle", made)[0] == 0
    latest.unlink()
    code, _, err = run("install", made / "127.0.0.1.tar", "--no-service", "--root", tmp_path / "machine")
    assert code == 0, err


def test_a_restored_cell_is_on_the_machines_that_took_others_places(run: Run, made: Path, tmp_path: Path) -> None:
    """The backup is older than the replacement of the dead machine, and than the replica that was added."""
    file = backup_of(Bundle.open(made), tmp_path / "b")
    Bundle.open(made).with_member(3, "127.0.0.9")
    Bundle.open(made).with_member(4, "127.0.0.4")
    for number, id_ in ((9, 3), (4, 4)):
        there = ["127.0.0.2", f"127.0.0.{number}"]
        shutil.copytree(made, copy := tmp_path / f"copy-{number}")
        code, out, err = run("restore", file, "--bundle", copy, *(f"--machine={host}" for host in there))
        assert (code, out.split()) == (0, [str(copy / f"{host}.tar") for host in there]), err
        (room := tmp_path / str(number)).mkdir()
        peers = load_config(str(machine(copy, room, number))).peers
        assert [(peer.id, peer.address) for peer in peers] == [(2, "127.0.0.2:7101"), (id_, f"{there[1]}:7101")]
    assert run("restore", file, "--bundle", made)[1].split()[2] == str(made / "127.0.0.9.tar")


def test_a_restored_cell_has_one_replica_on_each_machine(run: Run, made: Path, tmp_path: Path) -> None:
    """Since the backup, replica 3 was removed, and replica 2 has moved to its machine. The user says which cell to begin."""
    bundle = Bundle.open(made)
    file = backup_of(bundle, tmp_path / "b")
    bundle.without(bundle.machines[2:]).with_member(2, "127.0.0.3")
    before = contents(made)
    code, _, err = run("restore", file, "--bundle", made)
    told = re.search(r"Nothing was changed. Add (.*) for a cell", sentence(err))
    assert (code, told is not None) == (2, True), err
    assert told is not None
    assert contents(made) == before
    code, out, err = run("restore", file, "--bundle", made, *told[1].split())
    assert (code, out.split()) == (0, [str(made / f"127.0.0.{number}.tar") for number in (1, 3)]), err
    peers = load_config(str(machine(made, tmp_path, 3))).peers
    assert [(peer.id, peer.address) for peer in peers] == [(1, "127.0.0.1:7101"), (2, "127.0.0.3:7101")]


def test_a_restored_cell_has_its_shared_certificate(run: Run, made: Path, tmp_path: Path) -> None:
    """The one of before names another cell, and no pod would start with it."""
    assert run("certs", "shared", "--bundle", made)[0] == 0
    code, _, err = run("restore", backup_of(Bundle.open(made), tmp_path / "b"), "--bundle", made)
    assert (code, "kubectl create secret generic synod-tls" in err) == (0, True)
    shared = made / "shared"
    files = Files(shared / "ca.pem", shared / "replica.pem", shared / "replica.key")
    assert f"synod://{Bundle.open(made).cell_id}/replica/1" in load(files).names


def test_a_restored_cell_that_never_began_can_be_restored_again(
    run: Run, made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One of its machines is gone for good, and the others wait for it."""
    file = backup_of(Bundle.open(made), tmp_path / "b")
    assert run("restore", file, "--bundle", made)[0] == 0
    status = status_with() | {
        "cell_id": Bundle.open(made).cell_id,
        "role": "electing",
        "leader": None,
        "readable": False,
    }
    status |= {"read_only": False, "abstaining": True}

    async def answer(*_: object) -> str:
        return json.dumps(status)

    monkeypatch.setattr(_restore, "ask", answer)
    for ballot, code in (([3, 1], 1), ([0, 0], 0)):
        status["ballot"] = ballot
        assert run("restore", file, "--bundle", made, "--machine", "127.0.0.1")[0] == code


def test_a_restore_is_refused_beside_a_replica_that_is_too_old_to_give_its_status(
    made: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the old cell would keep serving beside the restored one."""

    async def answer(*_: object) -> str:
        return json.dumps({"role": "leader", "version": "0.10.0"})

    monkeypatch.setattr(_restore, "ask", answer)
    with pytest.raises(RefusedByCell, match="is still running"):
        _restore._refuse_if_running(Bundle.open(made), str(made))


def test_an_interrupted_restore_leaves_the_old_cell_its_directory(
    made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk may be full after the first of several files."""
    bundle, before = Bundle.open(made), contents(made)
    (tmp_path / "b").write_bytes(b"a backup")
    issued = []

    def issue(*arguments: object, **options: object) -> object:
        issued.append(1)
        if len(issued) == len(bundle.machines):
            raise OSError(28, "No space left on device")
        return _issue.issue(*arguments, **options)

    monkeypatch.setattr(_bundle, "issue", issue)
    with pytest.raises(OSError, match="No space left"):
        bundle.begin_anew(bundle.machines, tmp_path / "b", "ab" * 32, 3)
    assert contents(made) == before
    issued += bundle.machines
    new, _ = bundle.begin_anew(bundle.machines, tmp_path / "b", "ab" * 32, 3)
    assert Bundle.open(made).cell_id == new.cell_id
    assert (made / "ca/cell.toml.old").read_bytes() == before["ca/cell.toml"][0]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root makes files for others")
def test_data_directories_made_by_root_belong_to_the_service(
    run: Run, made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After `restore`, `format` or `serve` as root, the service can use every file."""
    service = pwd.getpwnam("nobody")
    monkeypatch.setattr(_data_dir, "USER", service.pw_name)
    monkeypatch.setattr(_data_dir, "ETC", tmp_path)
    bundle, config, data = Bundle.open(made), machine(made, tmp_path), tmp_path / "data"
    file = backup_of(bundle, tmp_path / "b")
    plain = re.sub(r"\[tls\].*?\n\n|\[auth\].*?\n\n", "", config.read_text(), flags=re.DOTALL)
    plain = re.sub(r"\n\[\[peers\]\]\nid = [23]\n.*", "", plain).replace(f'"{bundle.cell_id}"', f'"{"ab" * 16}"')
    config.write_text(re.sub("data_dir = .*", f'data_dir = "{data}"', plain))

    def owners() -> set[int]:
        return {path.stat().st_uid for path in (data, *data.rglob("*"))}

    for command in (("restore", file, config), ("format", config)):
        for is_there in (False, True):
            if is_there:
                data.mkdir()
            assert run(*command)[0] == 0
            assert owners() == {service.pw_uid}
            shutil.rmtree(data)
    assert run("format", config)[0] == 0
    fs = RealFileSystem()
    for made_by_root in (fs.append_new(f"{data}/boot.json"), fs.lock(f"{data}/lock")):
        made_by_root.close()
    assert owners() == {service.pw_uid}


def test_install_reports_why_the_service_does_not_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The message contains the replica's last error from the journal, or else systemd's own error."""
    programs = {
        "systemctl": "echo Created symlink >&2; echo 'Job for synod.service failed' >&2; exit 1",
        "journalctl": "echo 'synod: the address 0.0.0.0:2181 is in use'; echo 'Main process exited'",
    }
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    told = r"does not start: the address 0.0.0.0:2181 is in use\. See `journalctl -u synod.service` for details"
    with pytest.raises(UserError, match=told):
        _install._start("synod.service", 1, is_new=True)
    (tmp_path / "journalctl").write_text("#!/bin/sh\n")
    with pytest.raises(UserError, match=r"does not start: Job for synod.service failed\."):
        _install._start("synod.service", 1, is_new=True)


def test_install_without_root_is_refused(run: Run, made: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is read or written before that."""
    monkeypatch.setattr(_install.os, "geteuid", lambda: 1000)
    code, _, err = run("install", made / "127.0.0.1.tar")
    assert code == 2
    assert "Run it with sudo" in sentence(err)


@pytest.mark.parametrize("how", ["no tar", "cut", "missing", "no key"])
def test_install_refuses_an_incomplete_file(run: Run, made: Path, tmp_path: Path, how: str) -> None:
    """The message says that the copy is incomplete."""
    file = tmp_path / "synod.tar"
    whole = (made / "127.0.0.1.tar").read_bytes()
    if how == "no key":
        machine(made, tmp_path / "x")
        with tarfile.open(file, "w") as archive:
            for name in ("replica.toml", "ca.pem", "replica.pem"):
                archive.add(tmp_path / "x" / name, name)
    elif how != "missing":
        file.write_bytes(whole[:700] if how == "cut" else b"no tar at all")
    code, _, err = run("install", file, "--no-service", "--root", tmp_path / "machine")
    assert code == 2
    assert re.search("[Cc]opy it again|cannot be read|has no replica.key", sentence(err))
    assert not (tmp_path / "machine").exists()


def not_formatted(config: Path, room: Path) -> None:
    (room / "data").mkdir()


def in_use(config: Path, room: Path) -> None:
    assert synod("format", str(config)).returncode == 0
    (room / "data" / "lock").touch()
    fcntl.flock(os.open(room / "data" / "lock", os.O_RDWR), fcntl.LOCK_EX)  # closed when the process ends


def port_taken(config: Path, room: Path) -> None:
    host, _, port = tomllib.loads(config.read_text())["listen"]["client"].rpartition(":")
    TAKEN.append(socket.create_server((host, int(port))))


def address_away(config: Path, room: Path) -> None:
    config.write_text(re.sub('client = "127.0.0.1', 'client = "192.0.2.1', f"insecure = true\n{config.read_text()}"))


def misspelled(config: Path, room: Path) -> None:
    config.write_text(f"nonsense = 1\n{config.read_text()}")


def anothers_data(config: Path, room: Path) -> None:
    assert synod("format", str(config)).returncode == 0
    config.write_text(re.sub("cell_id = .*", f'cell_id = "{"ab" * 16}"', config.read_text()))


TAKEN: list[socket.socket] = []
"""Sockets that the tests close."""


@pytest.mark.parametrize(
    ("change", "told", "passes"),
    [
        (lambda config, room: None, "data contains no replica data. If its disk is not mounted, mount it", True),
        (not_formatted, "data contains no replica data. If its disk is not mounted, mount it", True),
        (in_use, "is in use by a running process", True),
        (port_taken, "is in use by another process", True),
        (address_away, "cannot listen on 192.0.2.1", True),
        (misspelled, "unknown key nonsense", False),
        (anothers_data, "belongs to the cell", False),
    ],
)
def test_the_service_is_restarted_only_after_temporary_failures(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: Callable, told: str, passes: bool
) -> None:
    """The exit code is 3 for temporary failures, and 2 for mistakes. A terminal gets 2 in both cases."""
    config = write_config(tmp_path / "replica.toml", config_document(tmp_path))
    change(config, tmp_path)
    try:
        assert run("serve", config)[0] == 2
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        code, _, err = run("serve", config)
        assert (code, told in sentence(err)) == (3 if passes else 2, True), err
    finally:
        while TAKEN:
            TAKEN.pop().close()


@pytest.mark.parametrize("mistake", ["not yet valid", "expired", "swapped", "wrong CA", "readable"])
def test_the_service_retries_until_the_certificate_is_valid(
    run: Run, made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mistake: str
) -> None:
    """The clock may be wrong at boot, or files may be missing, and the service is not told when that changes."""
    monkeypatch.setattr(_renewal, "SETTLED_S", 0.0)
    config = machine(made, tmp_path)
    MISTAKES[mistake][0](made, tmp_path)
    code, _, err = run("serve", config)
    assert (code, "replica." in sentence(err)) == (3, True)


def test_systemd_retries_without_limit() -> None:
    """There is no limit of failed starts. If the data directory is missing, the replica reports that itself."""
    unit = unit_text("/var/lib/synod")
    assert "\nStartLimitIntervalSec=0\n" in unit.partition("[Service]")[0]
    assert "\nReadWritePaths=-/var/lib/synod\n" in unit


@pytest.mark.requires("systemd-analyze")
def test_systemd_accepts_the_unit_without_warnings(tmp_path: Path) -> None:
    """`systemd-analyze security` gives a low exposure."""
    unit = tmp_path / "synod.service"
    unit.write_text(unit_text("/var/lib/synod"))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    rated = ("systemd-analyze", "security", "--offline=yes", "--threshold=15", "--no-pager", unit)
    done = subprocess.run(rated, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"more exposed than 1.5 of 10:\n{done.stdout}"


# -- the whole way -------------------------------------------------------------------------------------------------


@pytest.fixture
def notified(tmp_path: Path) -> Iterator[socket.socket]:
    """A socket in the place of systemd's notification socket."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(tmp_path / "notify"))
        sock.settimeout(PATIENCE_S)
        yield sock


@pytest.mark.thorough
def test_three_machines_become_a_cell(
    tmp_path: Path, notified: socket.socket, capsys: pytest.CaptureFixture[str]
) -> None:
    """`init`, then `install` and `serve` on each machine, then a lock from another one, all over TLS.

    A fourth replica joins and moves, and one that has lost its disk returns, each with one command and one file. The
    whole cell is also restored from a backup, with higher fencing tokens and the same logins.

    The machines are simulated by loopback addresses. Each replica notifies systemd when it listens.
    """
    net = f"127.{secrets.randbelow(254) + 1}.{secrets.randbelow(254) + 1}"
    hosts = [f"{net}.{number}" for number in (1, 2, 3)]
    [port] = free_ports(1)
    made = tmp_path / "prod"
    Bundle.create(made, hosts, client_port=port)
    running: dict[str, Forked] = {}
    began_ms = time.time_ns() // 1_000_000

    def end(host: str) -> None:
        running[host].send_signal(signal.SIGTERM)
        assert running.pop(host).wait(timeout=PATIENCE_S) == 0

    def serve(host: str) -> None:
        root = tmp_path / host
        install(made / f"{host}.tar", root, service=False)
        command = ["serve", str(root / "etc/synod/replica.toml"), "--set", f"data_dir={root / 'var/lib/synod'}"]
        with (tmp_path / f"output-{host}").open("w") as output:
            environment = clean_environment(NOTIFY_SOCKET=str(tmp_path / "notify"))
            running[host] = started([*SYNOD, *command], stderr=output, env=environment)

    try:
        for host in hosts:
            serve(host)
        for _ in hosts:
            assert notified.recv(100) == b"READY=1"
        login = {"SYNOD_CONFIG": str(made / "admin" / "client.toml")}
        under_lock = ["lock", "/locks/nightly", "--", "sh", "-c", "echo token $SYNOD_FENCING_TOKEN"]
        done = synod(*under_lock, environment=login)
        assert re.fullmatch(r"token \d+\n", done.stdout), done.stderr
        assert int(done.stdout.split()[1]) > began_ms * ZXIDS_PER_MILLISECOND, "one of an earlier cell may be higher"
        told = json.loads(synod("status", "--json", environment=login).stdout)
        assert [row["address"] for row in told["replicas"]] == [f"{host}:{port}" for host in hosts]
        assert told["serving"]

        [host] = hosts[3:] = [f"{net}.4"]
        added = synod("member", "add", "4", f"{host}:7101", "--bundle", str(made), environment=login)
        assert (added.returncode, added.stdout) == (0, f"{made}/{host}.tar\n"), added.stderr
        serve(host)
        assert notified.recv(100) == b"READY=1"

        def promoted(id_: str = "4") -> bool:
            return synod("member", "promote", id_, environment=login).returncode == 0

        wait_for(promoted, "a fourth replica that has caught up")

        # The fourth replica moves with its data.
        end(host)
        other = f"{net}.5"
        for _ in ("moved", "asked again, as after a lost answer"):
            moved = synod("member", "move", "4", f"{other}:7101", "--bundle", str(made), environment=login)
            assert (moved.returncode, moved.stdout) == (0, f"{made}/{other}.tar\n"), moved.stderr
        assert not (made / f"{host}.tar").exists()
        with pytest.raises(UserError, match=r"its data is not in .* Nothing was changed"):
            install(made / f"{other}.tar", tmp_path / other, service=False)
        assert not (tmp_path / other).exists()
        shutil.copytree(tmp_path / host / "var", tmp_path / other / "var")
        capsys.readouterr()
        serve(other)
        assert capsys.readouterr().out.startswith("replica 4 is installed"), "its config is new on this machine"
        assert notified.recv(100) == b"READY=1"

        def serving() -> list[str]:
            rows = json.loads(synod("status", "--json", environment=login).stdout)["replicas"]
            return [row["address"] for row in rows if row.get("readable")]

        wait_for(lambda: f"{other}:{port}" in serving(), "the fourth replica at its new place")

        # The third replica loses its disk.
        end(hosts[2])
        shutil.rmtree(tmp_path / hosts[2] / "var")
        replaced = synod("member", "replace", "3", "--bundle", str(made), environment=login)
        assert (replaced.returncode, replaced.stdout) == (0, f"{made}/{hosts[2]}.tar\n"), replaced.stderr
        serve(hosts[2])
        assert notified.recv(100) == b"READY=1"
        wait_for(lambda: promoted("3"), "the third replica that has caught up again")
        app = tmp_path / "app.toml"
        assert synod("user", "add", "app", "--out", str(app), environment=login).returncode == 0
        assert synod("backup", str(tmp_path / "saved"), environment=login).returncode == 0

        # All replicas lose their disks.
        before = int(synod(*under_lock, environment=login).stdout.removeprefix("token "))
        for host in list(running):
            end(host)
            shutil.rmtree(tmp_path / host / "var")
        restored = synod("restore", str(tmp_path / "saved"), "--bundle", str(made))
        assert restored.returncode == 0, restored.stderr
        again = [Path(path).stem for path in restored.stdout.split()]
        assert again == [*hosts[:3], other]
        for host in again:
            serve(host)
        for _ in again:
            assert notified.recv(100) == b"READY=1"
        done = synod(*under_lock, environment={"SYNOD_CONFIG": str(app)})
        assert int(done.stdout.removeprefix("token ")) > before, done.stderr
    finally:
        for process in running.values():
            process.send_signal(signal.SIGTERM)
        ends = [process.wait(timeout=PATIENCE_S) for process in running.values()]
    assert ends == [0, 0, 0, 0]


@pytest.fixture
def secured(tmp_path: Path, notified: socket.socket) -> Iterator[tuple[Bundle, Forked]]:
    """A cell of one replica over TLS, and its process."""
    host = f"127.{secrets.randbelow(254) + 1}.{secrets.randbelow(254) + 1}.1"
    bundle = Bundle.create(tmp_path / "prod", [host], client_port=free_ports(1)[0])
    install(bundle.directory / f"{host}.tar", tmp_path, service=False)
    settings = (f"data_dir={tmp_path / 'var/lib/synod'}", "timing.first_wait_ms=0")  # there is no other member
    command = [
        "serve",
        str(tmp_path / "etc/synod/replica.toml"),
        *(word for one in settings for word in ("--set", one)),
    ]
    serving = started([*SYNOD, *command], env=clean_environment(NOTIFY_SOCKET=str(tmp_path / "notify")))
    try:
        assert notified.recv(100) == b"READY=1"
        yield bundle, serving
    finally:
        serving.send_signal(signal.SIGTERM)
        assert serving.wait(timeout=PATIENCE_S) == 0


def test_a_restore_into_a_new_secured_cell_brings_its_users(secured: tuple[Bundle, object], tmp_path: Path) -> None:
    """Users can log in as before, except removed ones. Fencing tokens do not fall, so there is no warning."""
    bundle, _ = secured
    identity = digest_identity(b"app:token")
    assert identity is not None
    tree = with_users(bundle.cell_id, app=user_record(identity, [token_hash(b"token")]))
    file = written(tmp_path / "b", file_of(tree, cell=bundle.cell_id))
    admin = {"SYNOD_CONFIG": str(bundle.directory / "admin" / "client.toml")}
    (tmp_path / "token").write_text("token")
    (tmp_path / "token").chmod(0o600)
    app = {
        "SYNOD_CELL": bundle.clients,
        "SYNOD_CA": str(bundle.directory / "ca" / "ca.pem"),
        "SYNOD_USER": "app",
        "SYNOD_TOKEN_FILE": str(tmp_path / "token"),
    }
    done = synod("restore", file, "--cell", bundle.clients, environment=admin)
    assert (done.returncode, done.stderr) == (0, "")
    assert synod("get", "/a", environment=app).stdout == "1\n"
    assert synod("user", "remove", "app", environment=admin).returncode == 0
    done = synod("restore", file, "--cell", bundle.clients, "--force", environment=admin)
    assert (done.returncode, "were not restored: app" in sentence(done.stderr)) == (0, True)
    assert synod("rm", "/zookeeper/synod/users/app", environment=admin).returncode == 0  # as in another cell with users
    assert synod("restore", file, "--cell", bundle.clients, "--force", environment=admin).returncode == 0
    assert synod("get", "/zookeeper/synod/users/app", environment=admin).stdout.strip() == identity.decode()


@pytest.mark.parametrize("copy", ["a-copy", "prod.bak", "z-copy"])
def test_an_older_copy_of_the_directory_gives_no_login_its_authorities(
    tmp_path: Path, run: Run, monkeypatch, copy: str
) -> None:
    """Operators make one before they change the CA. A login with its CAs could not connect."""
    monkeypatch.chdir(tmp_path)
    with monkeypatch.context() as earlier:
        earlier.setattr("synod.certs._issue._BACKDATED", timedelta(days=2))
        assert run("init", "prod", "127.0.0.1", "--client-port", str(free_ports(1)[0]))[0] == 0
    bundle = Bundle.open(tmp_path / "prod")
    monkeypatch.setenv("SYNOD_CONFIG", str(bundle.login))
    for authorities in (2, 2, 1):
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree("prod", copy)
        with bundle.step_to_authority():
            bundle.issue_user("admin")
        Path(copy, "ca", "ca.pem").touch()  # as by a later `cp`
        assert _user._authorities(bundle.clients) == bundle.authorities
        assert len(certificates_in(bundle.authorities)) == authorities


def test_a_restore_does_not_take_the_directory_of_a_cell_that_runs(
    secured: tuple[Bundle, object], tmp_path: Path, run: Run
) -> None:
    """Afterwards `synod certs renew` would issue files that every live machine refuses."""
    bundle, _ = secured
    admin = bundle.directory / "admin"
    for is_there in (True, False):  # the login may have been moved to a safe place
        if not is_there:
            admin.rename(tmp_path / "admin")
        file, before = backup_of(bundle, tmp_path / "b"), contents(bundle.directory)
        code, _, err = run("restore", file, "--bundle", bundle.directory)
        assert (code, f"the cell prod is still running at {bundle.clients}" in sentence(err)) == (1, True)
        assert contents(bundle.directory) == before
    (tmp_path / "admin").rename(admin)
    assert run("restore", file, "--bundle", bundle.directory, "--force")[0] == 0
    assert Bundle.open(bundle.directory).cell_id != bundle.cell_id

    # The old cell still runs, and the way back to it stays.
    code, _, err = run("restore", file, "--bundle", bundle.directory)
    assert (code, f"the cell prod is still running at {bundle.clients}" in sentence(err)) == (1, True)
    assert run("restore", file, "--bundle", bundle.directory, "--force")[0] == 0

    (bundle.directory / "ca/cell.toml.old").rename(bundle.directory / "ca/cell.toml")
    assert run("certs", "renew", bundle.directory)[0] == 0
    code, out, err = run("install", bundle.directory / bundle.machines[0].file, "--no-service", "--root", tmp_path)
    assert (code, out.startswith("replica 1 has its new certificate")) == (0, True), err


@pytest.mark.usefixtures("no_cell")
def test_an_interrupted_step_to_a_new_ca_issues_its_files_again(
    run: Run, made: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A machine that has never seen the new CA refuses the certificates of the second step.

    Users are asked for before the second step, so the first one can be repeated while they do not know the new CA.
    """
    authority = Bundle.open(made).authorities

    async def users(bundle: Bundle) -> dict[str, frozenset[str]]:
        return {"app": frozenset()}

    monkeypatch.setattr(_certs, "_token_users", users)
    for step in (1, 2, 3):
        options = ("--force",) if step == 2 else ()
        with monkeypatch.context() as patched:
            patched.setattr(_certs, "_issue_all", lambda *_: (_ for _ in ()).throw(UserError("the disk is full")))
            assert run("certs", "new-ca", made, *options)[0] == 2
        code, _, err = run("certs", "new-ca", made)
        assert (code, f"step {step} of 3" in err) == (0, True), err
        if step == 1:
            signed = unpacked(made / "127.0.0.1.tar")["ca.pem"]
            assert signed.startswith(authority)
            assert signed != authority


def test_a_removed_replica_leaves_the_directory_of_its_cell(
    secured: tuple[Bundle, object], run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It gets no new files, and new logins do not name its machine. One that is yet to join keeps its place."""
    made = secured[0].directory
    monkeypatch.setenv("SYNOD_CONFIG", str(made / "admin" / "client.toml"))
    monkeypatch.chdir(tmp_path)
    for id_ in (2, 3, 4):
        assert run("member", "add", id_, f"127.0.0.{id_}:7101", "--bundle", made)[0] == 0
    assert run("certs", "replica", 5, "127.0.0.5")[0] == 0
    other = Bundle.create(tmp_path / "other", ["127.0.0.1"]).directory
    code, _, err = run("member", "remove", 2, "--bundle", other)
    assert (code, "is not the directory of the cell" in sentence(err)) == (2, True)

    def left() -> list[int]:
        return [machine.id for machine in Bundle.open(made).machines]

    for id_, named in ((2, ("--bundle", made)), (3, ())):
        code, _, err = run("member", "remove", id_, *named)
        assert (code, f"127.0.0.{id_}.tar; new client config files" in err) == (0, True)
        assert not (made / f"127.0.0.{id_}.tar").exists()
        assert ("can still log in and write" in err, "`synod certs new-ca`" in err) == (True, True)
    assert left() == [1, 4, 5]
    monkeypatch.chdir("/")
    assert run("member", "remove", 4)[0] == 0
    assert left() == [1, 4, 5], "the directory is elsewhere"
    code, out, err = run("certs", "renew", made)
    assert (code, "127.0.0.4" in out, "replica 4 was removed from the cell" in err) == (0, False, True)
    assert left() == [1, 5]
    assert "127.0.0.4" not in (made / "admin" / "client.toml").read_text()


def test_a_member_that_an_older_copy_lacks_is_named(
    run: Run, made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a new certificate it would be lost after a new CA. The printed command gives it one."""
    members = [Member(id_, f"127.0.0.{id_}:7101") for id_ in (1, 2, 3, 4)]

    async def configuration(bundle: Bundle) -> Configuration:
        return Configuration(bundle.cell_id, tuple(members))

    monkeypatch.setattr(_certs, "_configuration", configuration)
    code, out, err = run("certs", "renew", made)
    told = re.search(r"replica 4 at 127.0.0.4 is not in .* To issue its certificate, run `synod (.*)`", err)
    assert (code, told is not None, "127.0.0.4" in out) == (0, True, False), err
    assert told is not None
    assert run(*told[1].split())[0] == 0
    code, out, err = run("certs", "renew", made)
    assert (code, "127.0.0.4.tar" in out, "is not in" in err) == (0, True, False)


def test_a_new_ca_waits_for_renewed_token_logins(
    secured: tuple[Bundle, Forked], run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Token logins contain the CA. The command refuses to continue until they are renewed."""
    bundle, serving = secured
    monkeypatch.setenv("SYNOD_CONFIG", str(bundle.directory / "admin" / "client.toml"))
    monkeypatch.chdir(tmp_path)
    assert run("user", "add", "app")[0] == 0
    assert run("certs", "check", "app.toml")[0] == 0
    code, _, err = run("certs", "new-ca")
    assert (code, "synod user renew NAME" in err, "(app)" in err) == (0, True, True)
    before = contents(bundle.directory)
    new_ca = bundle.authorities.partition("-----END CERTIFICATE-----\n")[2]
    code, _, err = run("certs", "new-ca")
    assert (code, "the credentials of app do not trust the new CA" in sentence(err)) == (2, True)
    assert contents(bundle.directory) == before
    code, out, _ = run("certs", "check", "app.toml")
    assert (code, "does not trust the current CA" in out) == (1, True)

    # An older copy of the operator's login, in a directory without that of the cell, does not know the new CA.
    (tmp_path / "home").mkdir()
    old = tmp_path / "home" / "client.toml"
    old.write_bytes(before["admin/client.toml"][0].replace(new_ca.encode(), b""))
    old.chmod(0o600)
    elsewhere = {"environment": {"SYNOD_CONFIG": str(old)}, "cwd": tmp_path / "home"}
    assert synod("user", "renew", "app", "--out", "app.toml", **elsewhere).returncode == 0
    code, _, err = run("certs", "new-ca")
    assert (code, "SYNOD_CONFIG=prod/admin/client.toml synod user renew" in sentence(err)) == (2, True)

    monkeypatch.setenv("SYNOD_CONFIG", str(old))
    assert run("user", "renew", "app", "--out", "app.toml")[0] == 0, "the directory of the cell is here"
    assert run("certs", "check", "app.toml")[0] == 0
    for step in (2, 3):
        code, _, err = run("certs", "new-ca")
        assert (code, err.startswith(f"step {step} of 3")) == (0, True)
    install(bundle.directory / bundle.machines[0].file, tmp_path, service=False)
    serving.send_signal(signal.SIGHUP)
    new = {"SYNOD_CONFIG": str(tmp_path / "app.toml"), "SYNOD_CA": str(bundle.directory / "ca" / "ca.pem")}
    wait_for(lambda: synod("get", "/", environment=new).returncode == 0, "a certificate of the new CA")
    assert synod("get", "/", environment={"SYNOD_CONFIG": str(tmp_path / "app.toml")}).returncode == 0


def test_a_new_login_gets_no_ca_of_an_earlier_cell(made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The directory of a cell that was at the same addresses may still be beside the present one."""
    bundle = Bundle.open(made)
    shutil.copytree(made, tmp_path / "present")
    Bundle.create(tmp_path / "earlier", [machine.host for machine in bundle.machines], client_port=bundle.client_port)
    (tmp_path / "broken" / "ca").mkdir(parents=True)
    (tmp_path / "broken" / "ca" / "cell.toml").write_text("?")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SYNOD_CONFIG", str(made / "admin" / "client.toml"))
    assert _user._authorities(bundle.clients) == bundle.authorities


def test_a_failed_connection_with_a_token_login_is_explained(tmp_path: Path) -> None:
    """The messages say why there is no connection; asyncio prints nothing."""
    files, [port] = replica_files(tmp_path), free_ports(1)
    login = tmp_path / "app.toml"
    login.write_text(f'cell = "127.0.0.1:{port}"\nuser = "app"\ntoken = "x"\nca = "{files.ca}"\n')
    login.chmod(0o600)
    done = synod("get", "/", "--timeout", "1", environment={"SYNOD_CONFIG": str(login)})
    assert done.returncode == 3
    assert [line for line in done.stderr.splitlines() if not line.startswith("synod: ")] == []


def test_sighup_reloads_the_operators(secured: tuple[Bundle, Forked], tmp_path: Path) -> None:
    """A cell that changes to TLS gets its first operators this way, without a restart."""
    bundle, serving = secured
    config = tmp_path / "etc/synod/replica.toml"
    for name, code in (("other", 1), ("admin", 0)):
        config.write_text(re.sub(r'operators = \["CN=\w+', f'operators = ["CN={name}', config.read_text()))
        serving.send_signal(signal.SIGHUP)
        asked = ("member", "list", "--cell", bundle.clients)
        login = {"SYNOD_CONFIG": str(bundle.directory / "admin" / "client.toml")}
        wait_for(lambda asked=asked, login=login, code=code: synod(*asked, environment=login).returncode == code, name)


def test_a_running_cell_can_change_to_tls(run: Run, tmp_path: Path) -> None:
    """The printed lines are enough: replicas accept the certificates, and the new login belongs to an operator."""
    document = config_document(tmp_path)
    config = write_config(tmp_path / "replica.toml", document)
    assert synod("format", str(config)).returncode == 0
    hosts = document["listen"]["client"]
    port = hosts.partition(":")[2]
    code, _, err = run("init", tmp_path / "prod", "127.0.0.1", "--client-port", port, "--cell-id", document["cell_id"])
    assert code == 0, err
    lines = re.search(r"above the first section: (tls = .*), (accept_plain = .*) and (auth = .*)\n", err)
    assert lines is not None
    with tarfile.open(tmp_path / "prod" / "127.0.0.1.tar") as archive:
        for name in ("ca.pem", "replica.pem", "replica.key"):
            archive.extract(name, tmp_path)
    config.write_text("\n".join([*lines.groups(), config.read_text()]))
    login = {"SYNOD_CONFIG": str(tmp_path / "prod" / "admin" / "client.toml")}
    serving = started([*SYNOD, "serve", str(config)])
    try:
        asked = ("member", "list", "--cell", hosts)
        wait_for(lambda: synod(*asked, environment=login).returncode == 0, "an answer to the operator")
    finally:
        serving.send_signal(signal.SIGTERM)
        assert serving.wait(timeout=PATIENCE_S) == 0
    code, _, err = run("init", tmp_path / "test", "127.0.0.1", "--cell-id", "5")
    assert (code, "is not a cell_id" in sentence(err)) == (2, True)


def with_users(cell_id: str, **users: bytes) -> Tree:
    """Return a state with one znode of a client and with these users."""
    tree = Tree(zxid=10**6, configuration=Configuration(cell_id, (Member(1, "127.0.0.1:1"),)).encode())
    tree.slot = 3
    for path, data in (
        ("/a", b"1"),
        (USERS_PATH, b""),
        *((f"{USERS_PATH}/{name}", record) for name, record in users.items()),
    ):
        parent = tree.nodes[path.rpartition("/")[0].encode() or b"/"]
        tree.touch(parent)
        tree.attach(tree.new_znode(path.encode(), data, tree.nodes[b"/"].acl, 10**6, 0, 0), parent)
    return tree

"""An edge site refuses a file, a directory or an option that it cannot use, and names the cure. No cell runs here."""

import asyncio
import codecs
import os
import shutil
import socket
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from _cells import contents, sentence, synod
from _crash_points import all_durable
from _waiting import wait_for
from synod.base import SynodError, UserError, format_toml
from synod.certs import Keyring, Secret, write_file
from synod.client._internal import is_at_edge
from synod.machine import EdgeMachine, SiteFile, _edge, _site_directory, _site_file
from synod.machine._site_directory import SiteDirectory, SiteEnded
from synod.server import free_ports
from synod.tools.runner._edge import join_as_site, until_site_ends

KEYRING = Keyring((Secret.new(time.time()),))
LISTEN = {"client": "127.0.0.1:1"}


def site_file(name: str = "store-17", **config: object) -> SiteFile:
    member = {"id": 32, "cell_id": KEYRING.signer.cell_id, "incarnation": 2, **config}
    pair = KEYRING.issue_instances()
    return SiteFile(
        name=name, chroot="/läden", config=format_toml(member), ca=KEYRING.authorities, cert=pair.cert, key=pair.key
    )


FILE = site_file()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    write_file(tmp_path / "store-17.edge", FILE.text())
    return tmp_path / "store-17.edge"


@pytest.fixture(autouse=True)
def _quick_format(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stands in for `synod format CONFIG`, which test_machine_edge_processes.py runs."""
    script = 'cd "$(dirname "$1")" && mkdir data && touch data/identity.json'
    monkeypatch.setattr(_site_directory, "SYNOD", ("sh", "-c", script))


# -- the file ------------------------------------------------------------------------------------------------


def test_a_file_survives_an_editor_on_windows(path: Path) -> None:
    path.write_bytes(codecs.BOM_UTF8 + path.read_bytes().replace(b"\n", b"\r\n").rstrip())
    assert SiteFile.read(path) == FILE


def test_version_1_stays_readable(path: Path) -> None:
    values = 'name = "a"\nchroot = "/b"\nconfig = "c"\nca = "d"\ncert = "e"\nkey = "f"\n'
    checksum = "e7b5825244a5f20c6d488eaf1bfdce1b7ede12d6e5f6bb19b9bc7fff12f2fca3"
    path.write_text(f'format = "synod-edge-site"\nversion = 1\n{values}sha256 = "{checksum}"\n')
    assert SiteFile.read(path) == SiteFile(name="a", chroot="/b", config="c", ca="d", cert="e", key="f")


def test_a_truncated_or_changed_file_is_refused(path: Path) -> None:
    """The message never quotes the file, which has a key."""
    text = FILE.text()
    body = range(text.index("format ="), len(text) - 1, 7)
    damaged = [text[:at] for at in body] + [text[:at] + "~" + text[at + 1 :] for at in body]
    for each in ["", "\0" * 100, *damaged]:
        path.write_text(each)
        with pytest.raises(UserError, match=r"Copy the file|is not the file of an edge site") as caught:
            SiteFile.read(path)
        assert "KEY-" not in str(caught.value)


def test_a_file_that_exceeds_the_limits_of_toml_is_refused(path: Path) -> None:
    """Without the limits, computing the checksum would fail with a traceback."""
    for line in ["a." * 2000 + "a = 1", "a = 0x" + "f" * 5000]:
        path.write_text(f"{FILE.text()}{line}\n")
        with pytest.raises(UserError, match="Copy the file"):
            SiteFile.read(path)


def test_a_later_version_asks_for_an_upgrade(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as later:
        later.setattr(_site_file, "VERSION", 2)
        path.write_text(FILE.text())
    with pytest.raises(UserError, match="Upgrade synod"):
        SiteFile.read(path)


def test_a_file_that_every_user_can_read_is_refused(path: Path) -> None:
    path.chmod(0o644)
    with pytest.raises(UserError, match="chmod"):
        SiteFile.read(path)


def test_install_points_to_the_unit_of_a_site(path: Path) -> None:
    done = synod("install", str(path), "--root", str(path.parent))
    assert (done.returncode, "deploy/edge/shop.service" in sentence(done.stderr)) == (2, True)


@pytest.mark.requires("systemd-analyze")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    text = (Path(__file__).parents[2] / "deploy/edge/shop.service").read_text()
    unit = tmp_path / "shop.service"
    unit.write_text(text.replace("/opt/synod/bin/synod", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert (done.returncode, [line for line in done.stderr.splitlines() if "shop" in line]) == (0, [])


# -- the data directory --------------------------------------------------------------------------------------


def prepare(path: Path, file: SiteFile = FILE) -> SiteDirectory:
    directory = SiteDirectory(path, file, LISTEN)
    directory.prepare()
    return directory


@pytest.fixture
def log(tmp_path: Path) -> Path:
    """A file of the replica, in a directory that `FILE` has been used with."""
    log = prepare(tmp_path).data / "log"
    log.touch()
    return log


def test_a_renewed_file_keeps_the_data(tmp_path: Path, log: Path) -> None:
    prepare(tmp_path, replace(FILE, cert="renewed"))
    assert log.exists()
    assert (tmp_path / "edge/replica.pem").read_text() == "renewed"


@pytest.mark.usefixtures("log")
@pytest.mark.parametrize(
    ("file", "said"),
    [
        (site_file(cell_id="0" * 32, incarnation=3), "of another cell"),
        (site_file("store-18", incarnation=3), "the data of the edge site store-17, but"),
        (site_file(incarnation=1), "Only the latest file is valid"),
        (site_file(id=33, incarnation=3), "Only the latest file is valid"),
    ],
    ids=["cell", "site", "older", "unordered"],
)
def test_a_foreign_file_changes_nothing(tmp_path: Path, file: SiteFile, said: str) -> None:
    before = contents(tmp_path)
    with pytest.raises(UserError, match=said):
        prepare(tmp_path, file)
    assert contents(tmp_path) == before


@pytest.mark.usefixtures("log")
def test_the_error_after_a_restore_names_a_cure_that_works(tmp_path: Path) -> None:
    restored = site_file(cell_id="0" * 32)
    with pytest.raises(UserError) as refusal:
        prepare(tmp_path, restored)
    assert f"delete {tmp_path / 'edge'}, and start again with the same file" in str(refusal.value)
    shutil.rmtree(tmp_path / "edge")
    assert "0" * 32 in prepare(tmp_path, restored).config.read_text()


def test_the_directory_of_a_voter_is_refused(tmp_path: Path) -> None:
    (tmp_path / "replica").mkdir()
    with pytest.raises(UserError, match="not an edge site"):
        prepare(tmp_path)


def test_a_site_that_was_added_again_replaces_its_data(tmp_path: Path, log: Path) -> None:
    prepare(tmp_path, site_file(incarnation=3))
    assert not log.exists()


def test_an_ended_site_starts_only_with_a_new_file(tmp_path: Path, log: Path) -> None:
    prepare(tmp_path).end("it was removed")
    with pytest.raises(SiteEnded, match="it was removed"):
        prepare(tmp_path)
    prepare(tmp_path, site_file(id=33))
    assert not log.exists()


@pytest.mark.parametrize(
    ("name", "text"), [("data/identity.json", None), ("data/forgetful.json", "{}"), ("site.json", "[]")]
)
def test_lost_data_is_not_formatted_again(tmp_path: Path, log: Path, name: str, text: str | None) -> None:
    changed = tmp_path / "edge" / name
    changed.unlink() if text is None else changed.write_text(text)
    with pytest.raises(SynodError, match="`synod member remove store-17` and `synod member add-edge store-17`"):
        prepare(tmp_path)
    assert log.exists()


# -- the supervisor ------------------------------------------------------------------------------------------


def test_a_taken_port_or_directory_is_refused(path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        listen = {"client": f"127.0.0.1:{taken.getsockname()[1]}"}
        with pytest.raises(UserError, match=r"leave out --set listen\.client"):
            EdgeMachine(path, listen=listen, data_dir=path.parent).start()
    lock = _edge.lock_directory(path.parent, "")
    with pytest.raises(UserError, match="needs its own site"):
        EdgeMachine(path, listen=LISTEN, data_dir=path.parent).start()
    _edge.unlock_directory(lock)


def test_a_file_that_was_just_copied_survives_a_power_failure(path: Path) -> None:
    root = path.parent / "machine"
    root.mkdir()
    with all_durable(root):
        shutil.copy(path, root / path.name)
        EdgeMachine(root / path.name, listen=LISTEN, data_dir=root / "data")


def test_a_broken_installation_is_no_removal(path: Path, monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    """Both have exit code 1, but a site that believes in its removal needs a new file."""
    monkeypatch.setattr(_edge, "SYNOD", (sys.executable, "-S", "-c", "raise SystemExit(1)"))
    machine = EdgeMachine(
        path, listen=dict.fromkeys(["client", "http"], f"127.0.0.1:{free_ports(1)[0]}"), data_dir=path.parent
    )
    machine.start()
    try:
        wait_for(lambda: machine.wait_ready(0) or "restarting it" in caplog.text, "a restart")
    finally:
        machine.stop()


@pytest.mark.parametrize(("script", "is_suspect"), [("exit 0", False), ("kill -9 $$", False), ("exit 3", True)])
def test_a_signal_to_the_replica_is_not_blamed_on_its_data(path, monkeypatch, caplog, script, is_suspect):
    monkeypatch.setattr(_edge, "SYNOD", ("sh", "-c", script))
    listen = dict.fromkeys(["client", "http"], f"127.0.0.1:{free_ports(1)[0]}")
    machine = EdgeMachine(path, listen=listen, data_dir=path.parent)
    machine.start()
    try:
        wait_for(lambda: "restarting it" in caplog.text, "a restart")
    finally:
        machine.stop()
    assert ("corrupted" in caplog.text) is is_suspect


def test_a_full_disk_is_not_blamed_on_the_data(path, monkeypatch, caplog):
    """An operator who deleted the data would cost the site its file."""
    monkeypatch.setattr(_edge, "SYNOD", ("sh", "-c", "exit 3"))
    monkeypatch.setattr("shutil.disk_usage", lambda _: (1 << 30, 1 << 30, 0))
    listen = dict.fromkeys(["client", "http"], f"127.0.0.1:{free_ports(1)[0]}")
    machine = EdgeMachine(path, listen=listen, data_dir=path.parent)
    machine.start()
    try:
        wait_for(lambda: "restarting it" in caplog.text, "a restart")
    finally:
        machine.stop()
    assert "Free some disk space" in caplog.text
    assert "delete" not in caplog.text


async def test_the_instances_end_with_the_site() -> None:
    machine = Mock(wait_ready=Mock(side_effect=SiteEnded("it was removed")))
    with pytest.raises(SiteEnded):
        await until_site_ends(machine, lambda _: asyncio.sleep(0, 0), Mock())


@pytest.mark.parametrize(
    ("setting", "said"), [("listen.client=0.0.0.0:2181", "only on 127.0.0.1"), ("id=3", "combined with --edge")]
)
def test_a_setting_cannot_expose_or_rename_the_replica(path: Path, setting: str, said: str) -> None:
    with pytest.raises(UserError, match=said):
        join_as_site(str(path), data_dir=None, settings=[setting])


def test_a_secret_and_another_cell_leave_the_environment(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = ("SYNOD_SECRET", "SYNOD_SECRET_FILE", "SYNOD_JOIN", "SYNOD_CERT")
    for name in names:
        monkeypatch.setenv(name, "value")
    joined = join_as_site(str(path), data_dir=None, settings=["listen.client=127.0.0.1:4000"])
    assert [name for name in names if name in os.environ] == []
    assert joined.machine.hosts == "127.0.0.1:4000/läden"


def test_only_the_login_says_that_a_process_is_at_a_site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_file(tmp_path / "other.toml", 'cell = "127.0.0.1:4000"')
    login = SiteDirectory(tmp_path, FILE, LISTEN).write_login("127.0.0.1:4000")
    for file in (login, tmp_path / "other.toml", tmp_path / "missing.toml"):
        monkeypatch.setenv("SYNOD_CONFIG", str(file))
        assert is_at_edge() == (file == login)

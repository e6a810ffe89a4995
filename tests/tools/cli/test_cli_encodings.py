"""Every kind of file is read alike with a byte-order mark or CRLF. Another encoding is read, or refused with its cure."""

import os
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from _cells import config_document, synod
from _certificates import authority
from _chains import OWN, ROOT
from synod.base import SynodError, format_toml
from synod.certs import Bundle, Secret, certificates_in, private_key_in, read_pem
from synod.certs._secret import secrets_in
from synod.client.connection._credentials import find_credentials
from synod.framework.settings import parse_file
from synod.framework.state.admin import parse_lines
from synod.machine._site_file import SiteFile
from synod.runtime.files import MIB, read_file, read_toml
from synod.server import load_config
from synod.tools.cli._crontab import load_crontab
from synod.tools.cli._logins import update_logins
from synod.tools.cli._user import _may_replace, _with_former_chroot
from synod.tools.demo._stream import read_stream


def login(**variables: str) -> object:
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        found = find_credentials(None)
        return found.hosts, found.authorities, found.auth(has_tls=True)


KINDS: dict[str, tuple[str, Callable[[Path], object]]] = {
    "replica config": (format_toml(config_document(Path("data"))), lambda path: load_config(str(path))),
    "client config": (
        f'cell = "127.0.0.1:1"\nuser = "app"\ntoken = "t"\nca = """\n{ROOT.cert}"""\n',
        lambda path: login(SYNOD_CONFIG=str(path)),
    ),
    "token": ("t0ken\n", lambda path: login(SYNOD_USER="app", SYNOD_TOKEN_FILE=str(path), SYNOD_CA=ROOT.cert)),
    "secret": (f"{Secret.new(0).reveal()}\n", lambda path: secrets_in({"SYNOD_SECRET_FILE": str(path)})),
    "CA": (ROOT.cert + authority("other").cert, lambda path: login(SYNOD_CA=str(path))),
    "certificate": (OWN.cert, lambda path: certificates_in(read_pem(path).text)),
    "key": (OWN.key, lambda path: private_key_in(read_pem(path, is_secret=True).text)),
    "edge site": (
        SiteFile(name="a", chroot="/a", config="id = 1\n", ca=ROOT.cert, cert=OWN.cert, key=OWN.key).text(),
        SiteFile.read,
    ),
    "crontab": (
        "A=1\n@daily echo \u00fc\n",
        lambda path: [entry.name for entry in load_crontab(str(path), "UTC", time_limit=None, warn=pytest.fail)],
    ),
    "settings": ('banner = """\na\nb"""\n', lambda path: parse_file(path.read_bytes(), str(path))),
    "import": ('{"key":"/a","state":{"n":1}}\n', lambda path: parse_lines(path.read_bytes(), str(path))),
    "requests": ('{"id": "r", "type": "read", "key": "k"}\n', lambda path: read_stream(str(path))),
}


def read_as(kind: str, directory: Path, encoding: str = "utf-8", newline: str = "\n") -> object:
    text, read = KINDS[kind]
    path = directory / "saved"
    path.write_text(text, encoding, newline=newline)
    path.chmod(0o600)
    return read(path)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("encoding", "newline"), [("utf-8-sig", "\n"), ("utf-8", "\r\n"), ("utf-8-sig", "\r\n")])
def test_a_byte_order_mark_and_crlf_change_nothing(kind, encoding, newline, tmp_path):
    assert read_as(kind, tmp_path, encoding, newline) == read_as(kind, tmp_path)


@pytest.mark.parametrize("kind", KINDS)
def test_utf_16_is_read_or_refused_with_its_cure(kind, tmp_path):
    """Windows PowerShell 5 writes it."""
    if kind in ("settings", "import"):
        assert read_as(kind, tmp_path, "utf-16", "\r\n") == read_as(kind, tmp_path)
    else:
        with pytest.raises(SynodError, match=r"saved.* is not UTF-8\. Save the file as UTF-8"):
            read_as(kind, tmp_path, "utf-16", "\r\n")


@pytest.mark.parametrize("kind", ["token", "secret", "edge site"])
def test_a_secret_in_another_encoding_is_not_guessed(kind, tmp_path):
    path = tmp_path / "saved"
    path.write_text(f"\u00fc{KINDS[kind][0]}", "latin-1")
    path.chmod(0o600)
    with pytest.raises(SynodError, match="line 1 is not UTF-8"):
        KINDS[kind][1](path)


def save_as_notepad(path: Path) -> None:
    path.write_text(path.read_text("utf-8"), "utf-8-sig", newline="\r\n")


def test_a_login_from_an_editor_is_renewed_with_its_chroot(tmp_path):
    path = tmp_path / "app.toml"
    path.write_text('cell = "a:1/shop"\nuser = "app"\n')
    save_as_notepad(path)
    assert _may_replace(path, "app")
    assert _with_former_chroot("b:1", path) == "b:1/shop"


def test_a_cells_directory_from_an_editor_gets_new_addresses_and_a_new_ca(tmp_path):
    for name, hosts in (("prod", "abc"), ("later", "abd")):
        done = synod("init", name, *(f"{host}.example" for host in hosts), cwd=tmp_path)
        assert done.returncode == 0, done.stderr
    for path in tmp_path.glob("*/*/*"):
        save_as_notepad(path)
    before, after = Bundle.open(tmp_path / "prod"), Bundle.open(tmp_path / "later")
    after.login.write_bytes(before.login.read_bytes())
    update_logins(before, after)
    assert read_toml(after.login)["cell"] == after.clients

    assert before.change_authority() == 1
    save_as_notepad(tmp_path / "prod/ca/next.key")
    assert [before.change_authority(), before.change_authority()] == [2, 3]
    assert before.issue_user("app").exists()


def test_a_pipe_is_read_whole(tmp_path):
    """A single read of a pipe returns at most its buffer."""
    os.mkfifo(pipe := tmp_path / "pipe")
    writer = threading.Thread(target=pipe.write_bytes, args=(b"x" * MIB,))
    writer.start()
    assert read_file(pipe) == b"x" * MIB
    writer.join()

"""Mistakes of a user: each gives one sentence that names it and exit code 2, and loses nothing."""

import copy
import ctypes
import json
import os
import tempfile
import zlib
from datetime import UTC, datetime
from pathlib import Path

import pytest
from bench.peers import format_replica, free_ports

from _cells import Replica, config_document, contents, listening, says_ok, sentence, synod, write_config
from synod.core.storage import Identity, RealFileSystem, format_directory
from synod.server import load_config, parse_config
from synod.server._warnings import current_warnings, has_directory
from synod.tools.cli import main

LIBC = ctypes.CDLL(None)
PR_CAPBSET_DROP, CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH = 24, 1, 2
OTHER_USER = 65534

OTHER_CELL = "00112233445566778899aabbccddeeff"


@pytest.fixture
def document(tmp_path):
    """The config of a replica as a dictionary."""
    return config_document(tmp_path)


@pytest.fixture
def formatted(tmp_path, document):
    """A config whose data directory is formatted, with a file of the user beside it."""
    config = write_config(tmp_path / "replica.toml", document)
    loaded = load_config(str(config))
    format_directory(RealFileSystem(), loaded.data_dir, Identity(1, 1, loaded.configuration))
    return config


def refused(config: Path, *settings: str, **options) -> str:
    """The sentence with which `synod serve` refuses to start; it must exit with 2 and change no file."""
    before = contents(config.parent)
    done = synod("serve", str(config), *(part for setting in settings for part in ("--set", setting)), **options)
    assert done.returncode == 2, done
    assert done.stdout == ""
    assert contents(config.parent) == before
    return sentence(done.stderr)


@pytest.mark.parametrize("which", ["client", "peer", "http"])
def test_a_port_in_use_is_named_and_nothing_is_started(formatted, document, which):
    """A port in use is named, and the data directory is not changed."""
    with listening() as port:
        said = refused(formatted, f"listen.{which}=127.0.0.1:{port}")
    assert f"127.0.0.1:{port} is in use by another process" in said
    assert "choose another port" in said


def test_an_unformatted_directory_is_not_formatted_by_serving(tmp_path, document):
    """A replica that lost its directory must not start with an empty one, because it may have made promises."""
    config = write_config(tmp_path / "replica.toml", document)
    said = refused(config)
    assert "does not exist. For a new replica, run `synod format CONFIG` once" in said
    (tmp_path / "data").mkdir()
    said = refused(config)
    assert "is not formatted. For a new replica, run `synod format CONFIG` once" in said
    assert list((tmp_path / "data").iterdir()) == []


def test_a_directory_is_formatted_once(formatted):
    """A formatted directory, or one with other files, is not formatted: that would lose promises or the user's data."""
    before = contents(formatted.parent)
    done = synod("format", str(formatted))
    assert done.returncode == 2
    assert "is already formatted. To format it again, first move its contents" in sentence(done.stderr)
    assert contents(formatted.parent) == before
    (formatted.parent / "data" / "identity.json").rename(formatted.parent / "data" / "thesis.txt")
    done = synod("format", str(formatted))
    assert done.returncode == 2
    assert "is not empty (it contains thesis.txt)" in sentence(done.stderr)


def test_a_directory_of_another_replica_is_refused(formatted, document):
    """Two replicas with exchanged directories would both break their promises."""
    peers = [*document["peers"], {"id": 2, "address": document["listen"]["peer"]}]
    peers[0]["address"] = f"127.0.0.1:{free_ports(1)[0]}"
    write_config(formatted, {**document, "id": 2, "peers": peers})
    said = refused(formatted)
    assert "belongs to replica 1, but the config is for replica 2. Check data_dir and id" in said


def test_a_directory_of_another_cell_is_refused(formatted, document):
    """The log of another cell must not be used."""
    write_config(formatted, {**document, "cell_id": OTHER_CELL})
    said = refused(formatted)
    assert f"belongs to the cell {document['cell_id']}, but the config is for the cell {OTHER_CELL}" in said
    assert "Check data_dir and cell_id" in said


def _identity(config: Path, **changes: object) -> None:
    """Write an identity file with a valid checksum."""
    path = config.parent / "data" / "identity.json"
    text = json.dumps({**json.loads(path.read_text().splitlines()[0]), **changes}, sort_keys=True)
    path.write_text(f"{text}\n{zlib.crc32(text.encode()):08x}\n")


def test_a_directory_of_a_newer_version_is_refused(formatted):
    """An older version cannot know what a newer one wrote."""
    _identity(formatted, format=3)
    said = refused(formatted)
    assert "was written by a newer synod (format 3; this version supports 2). Start the newer version" in said


def test_a_damaged_identity_is_refused(formatted):
    """The checksum detects a changed digit."""
    path = formatted.parent / "data" / "identity.json"
    path.write_text(path.read_text().replace('"replica_id": 1', '"replica_id": 3'))
    assert "its checksum does not match" in refused(formatted)


@pytest.fixture
def shared_directory():
    """A directory that any user may enter."""
    with tempfile.TemporaryDirectory(prefix="synod-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


def without_privileges() -> dict[str, object]:
    """Arguments to run a command without root's privilege to ignore file permissions.

    It keeps the user, because another one may not be allowed to run the interpreter of these tests.
    Ref: capabilities(7).
    """
    return {"preexec_fn": _drop_privileges} if os.geteuid() == 0 else {}


def _drop_privileges() -> None:
    """Drop the capabilities from the bounding set, so that the process lacks them after the next exec."""
    for capability in (CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH):
        LIBC.prctl(PR_CAPBSET_DROP, capability, 0, 0, 0)


def test_a_directory_that_is_not_writable_is_refused(shared_directory):
    """A replica that cannot write to its directory could keep no promise."""
    config = write_config(shared_directory / "replica.toml", config_document(shared_directory))
    format_replica(config)
    (shared_directory / "data" / "identity.json").chmod(0o666)
    (shared_directory / "data").chmod(0o555)
    try:
        said = refused(config, **without_privileges())
    finally:
        (shared_directory / "data").chmod(0o755)
    assert "is not writable: Permission denied. Run the replica as the owner of the directory" in said


@pytest.mark.requires("root")
@pytest.mark.parametrize("mode", [0o700, 0o755])
def test_a_directory_of_another_user_is_refused(shared_directory, mode):
    """A directory without permission to enter it or to open its files gives a sentence with its name, not a traceback."""
    config = write_config(shared_directory / "replica.toml", config_document(shared_directory))
    format_replica(config)
    (shared_directory / "data").chmod(mode)
    for path in (shared_directory / "data", *(shared_directory / "data").iterdir()):
        os.chown(path, OTHER_USER, OTHER_USER)
    said = refused(config, **without_privileges())
    assert str(shared_directory / "data") in said
    assert "Permission denied" in said


def test_a_directory_of_a_running_replica_is_refused(tmp_path):
    """A second process on the same directory is refused, and the first one keeps working."""
    with Replica(tmp_path) as running:
        other = tmp_path / "other"
        other.mkdir()
        client, peer, http = free_ports(3)
        listen = {"client": f"127.0.0.1:{client}", "peer": f"127.0.0.1:{peer}", "http": f"127.0.0.1:{http}"}
        config = write_config(other / "replica.toml", {**running.document, "listen": listen})
        identity = (tmp_path / "data" / "identity.json").read_bytes()
        boot = (tmp_path / "data" / "boot.json").read_bytes()
        said = refused(config)
        assert running.process is not None
        assert f"is in use by a running process (pid {running.process.pid}). Stop that process first" in said
        assert (tmp_path / "data" / "identity.json").read_bytes() == identity
        assert (tmp_path / "data" / "boot.json").read_bytes() == boot
        assert says_ok(running.client_port)
        assert synod("create", "/still", "here", "--cell", running.hosts).returncode == 0
        assert running.stop() == 0
        # The lock ended with its process: after a crash there is nothing to clean up.
        running.start()
        assert synod("get", "/still", "--cell", running.hosts).stdout == "here\n"


def _changed(document: dict, where: str, value: object) -> dict:
    """The document with one key changed, or removed if the value is None."""
    changed = copy.deepcopy(document)
    *sections, key = where.split(".")
    table = changed
    for section in sections:
        table = table.setdefault(section, {}) if section != "peers" else table["peers"][0]
    if value is None:
        del table[key]
    else:
        table[key] = value
    return changed


WRONG = [
    (
        "colour",
        "red",
        "unknown key colour. Valid keys are accept_plain, advertise, auth, began_with, cell_id, contacts, data_dir",
    ),
    ("listen.clients", "127.0.0.1:1", "unknown key listen.clients. Valid keys are client, http, peer"),
    ("peers.adress", "127.0.0.1:1", "unknown key peers.adress. Valid keys are address, id"),
    ("session.timeout_ms", 5, "unknown key session.timeout_ms. Valid keys are timeout_ms_max, timeout_ms_min"),
    ("limits.conections", 5, "unknown key limits.conections"),
    ("timing.heartbeat", 5, "unknown key timing.heartbeat"),
    ("id", None, "the key id is missing"),
    ("cell_id", None, "the key cell_id is missing"),
    ("data_dir", None, "the key data_dir is missing"),
    ("listen", None, "the section [listen] is missing"),
    ("listen.client", None, "the key listen.client is missing"),
    ("listen.peer", None, "the key listen.peer is missing"),
    ("peers", None, "[[peers]] is missing"),
    ("peers.address", None, "the key peers.address is missing"),
    ("peers.id", None, "the key peers.id is missing"),
    ("id", "1", "id must be an integer from 1 to 255, got '1'"),
    ("id", True, "id must be an integer from 1 to 255, got True"),
    ("id", 0, "id must be an integer from 1 to 255, got 0"),
    ("id", 7, "[[peers]] does not list this replica's own id 7"),
    ("cell_id", 5, "cell_id must be a string, got 5"),
    ("cell_id", "mine", "cell_id"),
    ("data_dir", 5, "data_dir must be a string, got 5"),
    ("listen", 5, "listen must be a section"),
    ("listen.client", 2181, "listen.client must be a string, got 2181"),
    ("listen.client", "2181", "listen.client must be HOST:PORT, got '2181'"),
    ("listen.client", "127.0.0.1:65536", "listen.client must be HOST:PORT"),
    ("peers", "127.0.0.1:1", "[[peers]]"),
    ("peers", [5], "[[peers]] entry must be a table with id and address"),
    ("reads", "dirty", 'reads must be "linearizable" or "sequential", got \'dirty\''),
    ("session", 5, "session must be a section"),
    ("session.timeout_ms_min", 4.5, "session.timeout_ms_min must be an integer"),
    ("session.timeout_ms_min", 90_000, "session.timeout_ms_min must not be larger than session.timeout_ms_max"),
    ("limits.outstanding", "many", "limits.outstanding must be an integer"),
    ("timing.election_timeout_ms", 200, "timing.election_timeout_ms must be at least three times timing.heartbeat_ms"),
    ("tls", {"certificate": "x"}, "unknown key tls.certificate. Valid keys are ca, cert, key"),
    ("tls", {"ca": "x", "cert": "y"}, "the key tls.key is missing"),
    (
        "listen.client",
        "0.0.0.0:2181",
        "listen.client = 0.0.0.0:2181 is reachable from other machines, which requires TLS. Create",
    ),
    ("listen.client", "[::]:2181", "listen.client = [::]:2181 is reachable from other machines"),
    ("listen.http", "192.0.2.7:80", "listen.http = 192.0.2.7:80 is reachable from other machines"),
    ("listen.peer", "replica.example:80", "listen.peer = replica.example:80 is reachable from other machines"),
    ("peers.address", "192.0.2.7:80", "peers.address = 192.0.2.7:80 is on another machine"),
    ("insecure", 1, "insecure must be true or false, got 1"),
    ("accept_plain", ["peers"], "accept_plain needs `tls`"),
    ("accept_plain", "peers", 'accept_plain must be a list of "peers" and "clients", got \'peers\''),
    ("advertise", {"peer": "x:1"}, "unknown key advertise.peer. Valid keys are client, http"),
    ("advertise", {"http": "0.0.0.0:80"}, "cannot connect to advertise.http = 0.0.0.0:80. Use"),
]


@pytest.mark.parametrize(("where", "value", "complaint"), WRONG, ids=[f"{w}={v}" for w, v, _ in WRONG])
@pytest.mark.parametrize("command", ["serve", "format"])
def test_a_config_that_cannot_be_used_is_refused_by_name(
    tmp_path, document, capsys, monkeypatch, command, where, value, complaint
):
    """A wrong key or value in a config is named, and no directory is created."""
    config = write_config(tmp_path / "replica.toml", _changed(document, where, value))
    monkeypatch.setattr("sys.argv", ["synod", command, str(config)])
    with pytest.raises(SystemExit) as ended:
        main()
    said = sentence(capsys.readouterr().err)
    assert ended.value.code == 2
    assert complaint in said
    assert str(config) in said
    assert sorted(p.name for p in tmp_path.iterdir()) == ["replica.toml"]


def test_a_config_that_cannot_be_read_is_refused(tmp_path):
    """No file, a directory, and something that is not TOML."""
    assert "nothing.toml cannot be read: No such file" in refused(tmp_path / "nothing.toml")
    (tmp_path / "directory").mkdir()
    assert "cannot be read: Is a directory" in refused(tmp_path / "directory")
    (tmp_path / "broken.toml").write_text("id = \n")
    assert "broken.toml is not valid TOML" in refused(tmp_path / "broken.toml")
    (tmp_path / "broken.toml").write_bytes(b"id = \xff\n")
    assert "broken.toml is not valid TOML" in refused(tmp_path / "broken.toml")
    (tmp_path / "broken.toml").write_bytes("id = 1\n".encode("utf-16"))
    assert "is not UTF-8. Save the file as UTF-8" in refused(tmp_path / "broken.toml")
    (tmp_path / "marked.toml").write_bytes(b"\xef\xbb\xbfid = 1\n")
    assert "the section [listen] is missing" in refused(tmp_path / "marked.toml")


def test_a_setting_that_cannot_be_used_is_refused(formatted):
    """`--set` follows the same rules as the file."""
    assert "--set expects KEY=VALUE" in refused(formatted, "session.timeout_ms_min")
    assert "unknown key sesion. Valid keys are" in refused(formatted, "sesion.timeout_ms_min=1000")
    assert "--set id.x: id is not a section" in refused(formatted, "id.x=5")


def test_damaged_data_is_named_and_not_changed(tmp_path):
    """Damage to synced data prevents the start: the error names the file, which is not changed."""
    with Replica(tmp_path) as running:
        assert synod("create", "/a", "x" * 100_000, "--cell", running.hosts).returncode == 0
        running.stop()
        data = tmp_path / "data"
        segment = next(p for p in data.iterdir() if p.stat().st_size > 1 << 20)
        with segment.open("r+b") as file:  # the header of a segment: all data after it depends on it
            file.write(b"\xff" * 64)
        before = {name: held for name, held in contents(data).items() if name not in ("boot.json", "lock")}
        done = synod("serve", str(running.config))
        assert done.returncode == 3
        assert segment.name in sentence(done.stderr)
        after = {name: held for name, held in contents(data).items() if name not in ("boot.json", "lock")}
        assert after == before


def test_python_without_asserts_is_refused(formatted):
    """`python -O` is refused, because a replica's safety checks are asserts."""
    assert "python -O disables the assertions" in refused(formatted, environment={"PYTHONOPTIMIZE": "1"})


def test_a_data_directory_that_was_deleted_is_a_danger(tmp_path):
    """A replica with a deleted directory keeps running on its open files, and warns that their data is lost when it ends."""
    config = parse_config(config_document(tmp_path) | {"data_dir": str(tmp_path)}, "replica.toml")
    (tmp_path / "identity.json").touch()
    assert list(current_warnings(config, None, datetime.now(UTC), had_directory=has_directory(config))) == []
    (tmp_path / "identity.json").unlink()
    [said] = current_warnings(config, None, datetime.now(UTC), had_directory=True)
    assert "Run `synod member replace 1`" in said

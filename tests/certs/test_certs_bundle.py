"""The directory of `synod init` is complete and closed to other users, and its certificates have no further use."""

import contextlib
import ssl
import sys
import tomllib
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509

from synod.base import UserError
from synod.certs import (
    Bundle,
    CertError,
    Files,
    Identity,
    Pem,
    Request,
    _bundle,
    client_context,
    demand_host,
    issue,
    load,
    read_pem,
    replica_uri,
    unpacked,
    write_file,
)
from synod.certs._handshake import Refused, greet
from synod.server import parse_config

HOSTS = ["db1.example.com", "10.0.0.2", "fd00::3"]


@pytest.fixture(scope="module")
def bundle(tmp_path_factory: pytest.TempPathFactory) -> Bundle:
    return Bundle.create(tmp_path_factory.mktemp("laptop") / "prod", HOSTS)


def installed(bundle: Bundle, host: str, room: Path) -> Files:
    """Unpack the file for a machine, as an installation does."""
    room.mkdir(parents=True, exist_ok=True)
    [machine] = [machine for machine in bundle.machines if machine.host == host]
    for name, text in unpacked(bundle.directory / machine.file).items():
        write_file(room / name, text)
    return Files(room / "ca.pem", room / "replica.pem", room / "replica.key")


def login(bundle: Bundle, user: str) -> ssl.SSLContext:
    room = bundle.directory / user
    pair = read_pem(room / f"{user}.pem", is_secret=True)
    return client_context(read_pem(room / "ca.pem"), (pair, pair))


def test_every_machine_gets_what_it_needs(bundle: Bundle, tmp_path: Path) -> None:
    """Each replica's files are valid, and name the replica, its cell and its host. The replicas can connect."""
    identities: list[Identity] = []
    for machine in bundle.machines:
        files = installed(bundle, machine.host, tmp_path / str(machine.id))
        assert ":" not in machine.file, "scp would look for a host of that name"
        identities.append(load(files))
        assert identities[-1].names == {replica_uri(bundle.cell_id, machine.id)}
        for host in (machine.host, "localhost", "127.0.0.1"):
            demand_host(files, host)
        with pytest.raises(CertError, match=r"replica.pem is not valid for db9.example.com. .*--name db9.example.com"):
            demand_host(files, "db9.example.com")
    greet(identities[0].client, identities[1].peers)
    greet(login(bundle, "admin"), identities[2].server, host="fd00::3")


@pytest.mark.parametrize(
    ("host", "listens"),
    [("db1.example.com", "::"), ("fd00::1", "::"), ("10.0.0.1", "0.0.0.0"), ("127.0.0.2", "127.0.0.2")],
)
def test_a_replica_listens_where_its_host_can_be_reached(tmp_path: Path, host: str, listens: str) -> None:
    """A name may have an address of IPv6 alone. `::` accepts IPv4 too."""
    planned = Bundle.plan(tmp_path / "prod", [host])
    config = parse_config(tomllib.loads(planned.config_of(planned.machines[0])), "replica.toml")
    assert [at.host for at in (config.client, config.peer, config.http)] == 3 * [listens]


def test_a_user_cannot_pose_as_a_replica(bundle: Bundle, tmp_path: Path) -> None:
    """A user's certificate is not valid for a server and names no replica, so clients refuse a server with it."""
    room = bundle.directory / "admin"
    thief = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    thief.load_cert_chain(room / "admin.pem")
    with pytest.raises(Refused) as refused:
        greet(login(bundle, "admin"), thief, host="db1.example.com")
    assert refused.value.by_client
    replica = load(installed(bundle, "10.0.0.2", tmp_path))
    with pytest.raises(Refused):
        greet(replica.client, thief)
    _, accepted = greet(login(bundle, "admin"), replica.server, host="10.0.0.2")
    assert "subjectAltName" not in (accepted.getpeercert() or {})


def test_a_client_refuses_a_replica_under_another_name(bundle: Bundle, tmp_path: Path) -> None:
    """If a name leads to another machine, the client notices it, even if that machine has a valid certificate."""
    replica = load(installed(bundle, "10.0.0.2", tmp_path))
    with pytest.raises(Refused, match=r"not valid for 'db1.example.com'"):
        greet(login(bundle, "admin"), replica.server, host="db1.example.com")


def test_no_other_user_can_read_a_secret(bundle: Bundle) -> None:
    """Only the owner can read files with a key, and the directory itself."""
    assert bundle.directory.stat().st_mode & 0o777 == 0o700
    with_key = [path for path in bundle.directory.rglob("*") if path.is_file() and b"PRIVATE KEY" in path.read_bytes()]
    assert len(with_key) >= len(HOSTS) + 3
    assert [path for path in with_key if path.stat().st_mode & 0o077] == []


def test_a_renewed_certificate_and_the_old_one_know_each_other(bundle: Bundle, tmp_path: Path) -> None:
    """Machines get their new certificates one after the other, while the cell runs."""
    old = load(installed(bundle, HOSTS[0], tmp_path / "old"))
    bundle.issue_replica(bundle.machines[0], days=30)
    new = load(installed(bundle, HOSTS[0], tmp_path / "new"))
    assert new.expires < old.expires
    assert new.names == old.names
    greet(old.client, new.peers)
    greet(new.client, old.peers)


def test_a_new_ca_takes_over_while_the_cell_goes_on(tmp_path: Path) -> None:
    """After each step, machines with old and with new files work together. At the end the old CA is void."""
    bundle = Bundle.create(tmp_path / "prod", HOSTS[:1])
    sets = [(load(installed(bundle, HOSTS[0], tmp_path / "0")), login(bundle, "admin"))]
    for step in (1, 2, 3):
        assert bundle.change_authority() == step
        bundle.issue_replica(bundle.machines[0])
        bundle.issue_user("admin")
        sets.append((load(installed(bundle, HOSTS[0], tmp_path / str(step))), login(bundle, "admin")))
        for one, other in ((sets[-2], sets[-1]), (sets[-1], sets[-2])):
            greet(one[0].client, other[0].peers)
            greet(one[1], other[0].server, host=HOSTS[0])
    for old in sets[:2]:
        with pytest.raises(Refused):
            greet(old[0].client, sets[3][0].peers)
        with pytest.raises(Refused):
            greet(sets[3][0].client, old[0].peers)
    assert bundle.change_authority() == 1, "and so on"
    assert sorted(path.name for path in (tmp_path / "prod" / "ca").iterdir()) == [
        "ca.key",
        "ca.pem",
        "cell.toml",
        "next.key",
    ]


def test_an_interrupted_step_to_a_new_ca_is_taken_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whichever file was written last, the CA can still sign."""
    for step in (1, 2, 3):
        for written in range(3):
            bundle = Bundle.create(tmp_path / f"prod{step}{written}", HOSTS[:1])
            for _ in range(step - 1):
                bundle.change_authority()
            left = iter([True] * written)

            def write(path: Path, text: str, left: Iterator[bool] = left, **options: int) -> None:
                if not next(left, False):
                    raise KeyboardInterrupt
                write_file(path, text, **options)

            with monkeypatch.context() as patched, contextlib.suppress(KeyboardInterrupt):
                patched.setattr(_bundle, "write_file", write)
                bundle.change_authority()
            bundle.change_authority()
            bundle.issue_replica(bundle.machines[0])
            load(installed(bundle, HOSTS[0], tmp_path / f"{step}{written}"))


def test_a_step_to_a_new_ca_can_end_before_its_last_line(tmp_path: Path) -> None:
    """The second step deletes the new CA's own copy of its key last. After a repetition the CA can still sign."""
    bundle = Bundle.create(tmp_path / "prod", HOSTS[:1])
    bundle.change_authority()
    coming, known = bundle.directory / "ca" / "next.key", bundle.next_authority
    key = coming.read_text()
    bundle.change_authority()
    write_file(coming, key)
    assert bundle.next_authority == known
    assert bundle.change_authority() == 2
    bundle.issue_replica(bundle.machines[0])
    load(installed(bundle, HOSTS[0], tmp_path / "machine"))


def test_a_fresh_certificate_is_valid_where_the_clock_is_behind(bundle: Bundle) -> None:
    """The clocks of laptops and servers differ by minutes, and a certificate may be used within seconds."""
    text = (bundle.directory / "admin" / "admin.pem").read_text()
    begins = x509.load_pem_x509_certificate(text.encode()).not_valid_before_utc
    assert begins < datetime.now(UTC) - timedelta(hours=23)


def test_a_member_that_has_moved_is_named_where_it_was_at_first(tmp_path: Path) -> None:
    """All configs list the same first members. The moved member's own config comes from the cell."""
    bundle = Bundle.create(tmp_path / "prod", ["127.0.0.1", "127.0.0.2"])
    first = unpacked(bundle.directory / "127.0.0.1.tar")["replica.toml"]
    bundle.with_member(2, "127.0.0.3")
    moved, machine = bundle.open(bundle.directory).with_member(2, "127.0.0.4")
    assert [machine.host for machine in moved.machines] == ["127.0.0.1", "127.0.0.4"]
    assert unpacked(moved.issue_replica(moved.machines[0]))["replica.toml"] == first
    assert "replica.toml" not in unpacked(moved.issue_replica(machine))


def test_the_configs_of_first_members_list_a_removed_one(tmp_path: Path) -> None:
    """Otherwise a replica that is installed later would begin with other members than the rest of the cell."""
    bundle = Bundle.create(tmp_path / "prod", ["127.0.0.1", "127.0.0.2"])
    first = unpacked(bundle.directory / "127.0.0.2.tar")["replica.toml"]
    left = bundle.without(bundle.machines[:1])
    assert Bundle.open(bundle.directory) == left
    assert [machine.id for machine in left.machines] == [2]
    assert not (bundle.directory / "127.0.0.1.tar").exists()
    assert unpacked(left.issue_replica(left.machines[0]))["replica.toml"] == first
    again, machine = left.with_member(1, "127.0.0.9")
    assert "replica.toml" not in unpacked(again.issue_replica(machine)), "its config comes from the cell"
    assert unpacked(again.issue_replica(left.machines[0]))["replica.toml"] == first


def test_the_directory_is_read_again(bundle: Bundle) -> None:
    """Further certificates are issued from the directory later."""
    assert Bundle.open(bundle.directory) == bundle
    later, machine = bundle.with_machine(9, "db9.example.com", ["*.db.example.com"])
    assert Bundle.open(bundle.directory) == later
    assert "replica.toml" not in unpacked(later.issue_replica(machine)), "its config comes from the cell"
    bundle.save()
    assert bundle.with_machine(9, "DB9.example.com", [])[1].host == "db9.example.com", "as every host is compared"
    bundle.save()
    for id_, host in ((1, "db9.example.com"), (9, HOSTS[0])):
        with pytest.raises(UserError, match="Nothing was changed"):
            bundle.with_machine(id_, host, [])


@pytest.mark.parametrize(
    ("name", "hosts"),
    [
        ("prod", ["db1", "DB1"]),
        ("prod", ["::1", "0:0::1"]),
        ("prod", ["db1:7101"]),
        ("prod", ["300.1.1.1"]),
        ("prod", ["a b"]),
        ("prod", ["x\nDNS.7 = evil"]),
        ("prod", [""]),
        ("prod", ["*.example.com"]),
        ("x\nCN = evil", ["db1"]),
        ("$HOME", ["db1"]),
        ("a" * 65, ["db1"]),
    ],
)
def test_names_that_a_certificate_cannot_have_are_refused(tmp_path: Path, name: str, hosts: list[str]) -> None:
    """Nothing is made, and the user's text never becomes a line of the issuer's configuration."""
    with pytest.raises(UserError):
        Bundle.create(tmp_path / name, hosts)
    assert list(tmp_path.iterdir()) == []


def test_without_cryptography_there_is_a_sentence_and_nothing_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A half-made directory would prevent the next attempt."""
    monkeypatch.delattr("synod.certs._x509", raising=False)
    monkeypatch.setitem(sys.modules, "synod.certs._x509", None)
    with pytest.raises(CertError, match="pip install cryptography"):
        Bundle.create(tmp_path / "prod", ["db1"])
    assert list(tmp_path.iterdir()) == []


def test_a_file_is_replaced_as_a_whole_or_not_at_all(tmp_path: Path) -> None:
    """A reader sees the old file or the complete new one. After a failure the old one is unchanged."""
    path = tmp_path / "replica.key"
    write_file(path, "old")
    with path.open() as reader:
        write_file(path, "new", mode=0o640)
        assert reader.read() == "old"
    assert (path.read_text(), path.stat().st_mode & 0o777) == ("new", 0o640)
    with pytest.raises(UnicodeEncodeError):
        write_file(path, "half \ud800")
    assert [file.name for file in tmp_path.iterdir()] == ["replica.key"]
    assert path.read_text() == "new"


def test_a_full_disk_is_told_with_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error of the operating system names none."""

    def full(_: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("os.fsync", full)
    with pytest.raises(OSError, match=r"ca\.pem"):
        write_file(tmp_path / "ca.pem", "x")


def test_an_expired_login_is_told_at_home(bundle: Bundle) -> None:
    """Otherwise every replica would refuse it, and the user would look for the mistake there."""
    now = datetime.now(UTC)
    authority = issue(Request("CA", "prod", "ca"), signer=None)
    pair = issue(Request("app", "prod", "user"), signer=authority, days=-1, begins=now - timedelta(days=9))
    with pytest.raises(CertError, match=r"app.pem expired on \d{4}-\d\d-\d\d. Run `synod certs renew`"):
        client_context(Pem(authority.cert, "ca.pem"), (Pem(pair.cert, "app.pem"), Pem(pair.key, "app.key")))

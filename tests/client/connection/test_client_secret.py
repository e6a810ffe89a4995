"""The cell's secret as a client's login, and the replica that a client prefers. No test here opens a connection."""

import random
from pathlib import Path

import pytest

from _tls import user_files
from synod.base import Address, ConfigError
from synod.certs import Keyring, Secret, write_file
from synod.client import connect
from synod.client._internal import find_credentials
from synod.client.protocol._hosts import Hosts
from synod.testing import CellFixture

OLD, NEW = Secret.new(0), Secret.new(0)
A, B, C = (Address(host, 2181) for host in "abc")


@pytest.fixture
def token_login(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The user's default `client.toml` with a token, and a secret in the environment."""
    path = tmp_path / "synod" / "client.toml"
    user_files(path.parent)
    write_file(path, 'cell = "a,b,c"\nca = "ca.pem"\nuser = "app"\ntoken = "t"\n')
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("SYNOD_SECRET", OLD.reveal())
    return path


@pytest.mark.usefixtures("token_login")
def test_the_secret_replaces_the_credentials_of_the_default_file() -> None:
    found = find_credentials()
    assert (found.hosts, found.is_from_secret, found.auth(has_tls=True)) == ("a,b,c", True, [])
    assert found.authorities == Keyring((OLD,)).authorities


def test_chosen_credentials_override_the_secret(token_login: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A program that was given fewer rights does not become an operator through a secret that it has inherited."""
    monkeypatch.setenv("SYNOD_CONFIG", str(token_login))
    found = find_credentials()
    assert (found.is_from_secret, found.validity, found.auth(has_tls=True)) == (False, None, [("digest", "app:t")])
    write_file(token_login, 'cell = "a,b,c"\n')
    assert find_credentials().is_from_secret, "a file that only names the cell"
    monkeypatch.setenv("SYNOD_CA", str(token_login.parent / "ca.pem"))
    assert not find_credentials().is_from_secret


def test_the_secret_needs_a_named_cell(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a service would silently run on a private cell on each machine."""
    monkeypatch.setenv("SYNOD_SECRET", OLD.reveal())
    with pytest.raises(ConfigError, match="SYNOD_SECRET is set, but no cell is named"):
        find_credentials()
    assert find_credentials("a").is_from_secret
    monkeypatch.setenv("SYNOD_JOIN", "a,b,c")
    assert find_credentials().hosts == "a,b,c"
    monkeypatch.setenv("SYNOD_CELL", "a/team")
    assert find_credentials().hosts == "a/team"


def test_the_secret_is_not_for_other_cells_on_this_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SYNOD_SECRET", OLD.reveal())
    monkeypatch.setenv("SYNOD_CELL", "a,b,c")
    assert not find_credentials("127.0.0.1:9").has_tls
    assert not find_credentials("local").has_tls
    with CellFixture():
        assert not find_credentials().has_tls
    assert find_credentials().has_tls


def test_a_running_client_follows_a_rotation_in_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It reads the file before each connection, and keeps its login while the file is incomplete."""
    monkeypatch.setenv("SYNOD_SECRET_FILE", str(tmp_path / "secret"))
    write_file(tmp_path / "secret", OLD.reveal())
    found = find_credentials("a")
    for text, secrets in ((NEW.reveal()[:20], (OLD,)), (f"{NEW.reveal()},{OLD.reveal()}", (NEW, OLD))):
        write_file(tmp_path / "secret", text)
        found.renew()
        assert len(found.tls().get_ca_certs()) == len(secrets)


def test_the_preferred_replica_comes_first_unless_it_has_just_failed() -> None:
    for seed in range(20):
        hosts = Hosts([A, B, C], random.Random(seed), B)
        rounds = [hosts.next()[0] for _ in range(6)]
        assert (rounds[0], rounds[3], {*rounds[:3]}) == (B, B, {A, B, C})
        hosts.succeeded(A)
        assert hosts.next()[0] == B
        hosts.succeeded(B)
        assert [hosts.next()[0] for _ in range(3)][2] == B
    assert {Hosts([A, C], random.Random(seed), B).next()[0] for seed in range(20)} == {A, C}


def test_the_preference_reaches_the_session(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SYNOD_PREFER", "b")
    assert {connect("a,b,c")._session.hosts.next()[0] for _ in range(20)} == {B}
    assert {connect("a,b,c", prefer="c:2181")._session.hosts.next()[0] for _ in range(20)} == {C}
    monkeypatch.setenv("SYNOD_PREFER", "a,b")
    with pytest.raises(ConfigError, match="SYNOD_PREFER must be the address of one replica"):
        connect("a,b,c")

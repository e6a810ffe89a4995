"""`synod user`: names and tokens instead of certificates, for a cell with TLS."""

import asyncio
import errno
import signal
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from kazoo.client import KazooClient

from _cells import STEADY, sentence
from _cells import synod as command
from _certificates import authority
from _waiting import PATIENCE_S
from synod.base import AuthFailed, LoginRequired, OutcomeUnknown, UserError
from synod.client import Unavailable
from synod.client._internal import credentials_in
from synod.core.replica import digest_identity, token_hash, user_record
from synod.tools.cli import _user
from synod.wire import CREATOR_ACL
from tools.cli.user_cell import Cell, connected, login

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cell(tmp_path_factory):
    with Cell(tmp_path_factory.mktemp("cell"), settings=STEADY) as running:
        yield running


class Stored:
    """A client of a cell with one znode, which is a user's record."""

    def __init__(self, record: bytes) -> None:
        self.record = record

    async def get(self, _path: str) -> tuple[bytes, SimpleNamespace]:
        return self.record, SimpleNamespace(version=0)

    async def set(self, _path: str, record: bytes, *, version: int) -> None:
        assert version == 0
        self.record = record


@pytest.mark.parametrize(
    "failures",
    [
        (OutcomeUnknown("no answer"), Unavailable("no replica was reached; nothing was sent")),
        (KeyboardInterrupt(),),
        (SystemExit(128 + signal.SIGHUP),),
    ],
    ids=["away", "interrupted", "hung up"],
)
def test_a_login_is_kept_as_long_as_the_cell_may_have_accepted_it(tmp_path, monkeypatch, failures):
    """The next renewal would end the token that programs use. So the command says how to find out, and refuses until then."""
    identity = digest_identity(b"app:used")
    assert identity is not None
    stored = Stored(user_record(identity, [token_hash(b"used")]))
    left = [*failures]

    def with_cell(_hosts, _timeout, work):
        if len(left) == len(failures):
            asyncio.run(work(stored))
        raise left.pop(0)

    monkeypatch.setattr(_user, "with_cell", with_cell)
    monkeypatch.setattr(_user, "_authorities", lambda _: authority("ca").cert)
    file = tmp_path / "app.toml"
    in_use = 'user = "app"  # the login in use'
    file.write_text(in_use)
    with pytest.raises(OutcomeUnknown, match=r"may have accepted.*app\.toml\.new"):
        _user.renew("app", str(file), "127.0.0.1:1", 1)
    assert file.read_text() == in_use
    token = credentials_in(tmp_path / "app.toml.new").auth(has_tls=True)[0][1].partition(":")[2]
    assert token_hash(token.encode()) in stored.record.decode()
    with pytest.raises(UserError, match="Nothing was changed"):
        _user.renew("app", str(file), "127.0.0.1:1", 1)


def test_a_new_login_is_kept_if_its_file_cannot_be_replaced(tmp_path, monkeypatch):
    """Such as a mounted file. The cell has accepted the login by then."""
    identity = digest_identity(b"app:used")
    assert identity is not None
    stored = Stored(user_record(identity, [token_hash(b"used")]))

    def refuse(*_):
        raise OSError(errno.EBUSY, "busy")

    monkeypatch.setattr(_user, "with_cell", lambda _hosts, _timeout, work: asyncio.run(work(stored)))
    monkeypatch.setattr(_user, "_authorities", lambda _: authority("ca").cert)
    monkeypatch.setattr(_user, "rename", refuse)
    with pytest.raises(OutcomeUnknown, match=r"the cell accepted.*app\.toml\.new"):
        _user.renew("app", str(tmp_path / "app.toml"), "127.0.0.1:1", 1)
    token = credentials_in(tmp_path / "app.toml.new").auth(has_tls=True)[0][1].partition(":")[2]
    assert token_hash(token.encode()) in stored.record.decode()


def test_a_lost_answer_to_a_renewal_keeps_the_token_that_programs_use(tmp_path, monkeypatch):
    """Of three tokens only two are valid. So the command repeats its change itself, with the same token."""
    identity = digest_identity(b"app:used")
    assert identity is not None
    stored, lost = Stored(user_record(identity, [token_hash(b"used")])), [True, False]

    def with_cell(_hosts, _timeout, work):
        asyncio.run(work(stored))
        if lost.pop(0):
            raise OutcomeUnknown("no answer")

    monkeypatch.setattr(_user, "with_cell", with_cell)
    monkeypatch.setattr(_user, "_authorities", lambda _: authority("ca").cert)
    _user.renew("app", str(tmp_path / "app.toml"), "127.0.0.1:1", 1)
    assert lost == []
    token = credentials_in(tmp_path / "app.toml").auth(has_tls=True)[0][1].partition(":")[2]
    hashes = stored.record.decode().split("\n")
    assert [token_hash(token.encode()), token_hash(b"used")] == hashes[1:3]


def test_a_user_is_added_renewed_and_removed(cell, tmp_path):
    """After a renewal, the previous token works until the next one, and access lists still match."""
    config = login(tmp_path / "admin", "admin", cell.hosts)
    synod = partial(command, environment={"SYNOD_CONFIG": config}, cwd=tmp_path)
    added = synod("user", "add", "app")
    assert (added.returncode, added.stdout) == (0, "app.toml\n"), added.stderr
    first = tmp_path / "app.toml"
    assert first.stat().st_mode & 0o777 == 0o600
    token = credentials_in(first).auth(has_tls=True)[0][1]
    assert token.partition(":")[2] not in added.stdout + added.stderr
    with connected(first) as client:
        client.create("/mine", b"1", acl=CREATOR_ACL)
    kazoo = KazooClient(cell.hosts, use_ssl=True, ca=_authority(tmp_path), auth_data=[("digest", token)])
    kazoo.start(timeout=PATIENCE_S)
    assert kazoo.get("/mine")[0] == b"1"
    kazoo.stop()
    kazoo.close()

    assert "the user app already exists" in sentence(synod("user", "add", "app", "--out", "again.toml").stderr)
    assert not (tmp_path / "again.toml").exists()
    assert "app.toml already exists" in sentence(synod("user", "renew", "app").stderr)
    for other in (first, config):  # the only copy of another user's token, and the operator's own login
        held = Path(other).read_bytes()
        assert "does not hold the credentials of web" in sentence(
            synod("user", "add", "web", "--out", str(other)).stderr
        )
        assert Path(other).read_bytes() == held
    assert synod("user", "list").stdout == "app\n"
    for renewed in ("second.toml", "third.toml"):
        assert synod("user", "renew", "app", "--out", renewed).returncode == 0
    for path in ("second.toml", "third.toml"):
        with connected(tmp_path / path) as client:
            assert client.get("/mine")[0] == b"1"
    with pytest.raises(AuthFailed), connected(first) as client:
        client.get("/mine")

    assert synod("user", "list").stdout == "app\n"
    assert synod("user", "remove", "app").returncode == 0
    for path in (first, tmp_path / "third.toml"):  # so a client that resumes its session gives it up
        with pytest.raises(AuthFailed), connected(path) as client:
            client.get("/mine")
    assert "there is no user app" in sentence(synod("user", "remove", "app").stderr)
    assert "there is no user app" in sentence(synod("user", "renew", "app", "--out", "third.toml").stderr)
    assert "no users with a token" in synod("user", "list").stdout
    stranger = tmp_path / "second.toml"
    stranger.write_text(stranger.read_text().replace('user = "app"', 'user = "eve"'))
    with connected(stranger) as client, pytest.raises(LoginRequired, match="has no user eve"):
        client.get("/mine")

    assert synod("user", "add", "app", "--out", "third.toml").returncode == 0
    with connected(tmp_path / "third.toml") as client:
        assert client.get("/mine")[0] == b"1", "it has its identity back"


def test_a_user_that_is_added_with_a_chroot_logs_in_below_it(cell, tmp_path):
    """The user belongs to the whole cell, and its login file selects the environment."""
    config = login(tmp_path / "admin", "admin", f"{cell.hosts}/prod")
    synod = partial(command, environment={"SYNOD_CONFIG": config}, cwd=tmp_path)
    assert synod("user", "add", "shop").returncode == 0
    try:
        with connected(tmp_path / "shop.toml") as client:
            client.create("/a")
            assert (client.cell.chroot, client.children("/")) == ("/prod", ["a"])
    finally:
        assert synod("user", "remove", "shop").returncode == 0


def test_only_operators_can_add_users(cell, tmp_path):
    """Other users get an explanation, and no file is written."""
    config = login(tmp_path / "other", "other", cell.hosts)
    synod = partial(command, environment={"SYNOD_CONFIG": config}, cwd=tmp_path)
    refused = synod("user", "add", "eve")
    assert refused.returncode == 1
    assert "only an operator may do that" in sentence(refused.stderr)
    assert [path.name for path in tmp_path.iterdir()] == ["other"]


def _authority(directory) -> str:
    path = directory / "authority.pem"
    path.write_text(authority("ca").cert)
    return str(path)

"""`synod secret`, and the other commands with a secret as their login."""

import contextlib
import math
import time
from collections.abc import Iterator
from http.client import HTTPSConnection
from pathlib import Path
from subprocess import CompletedProcess

import pytest
from kazoo.client import KazooClient

from _cells import SYNOD, Replica, clean_environment, config_document, contents, sentence, synod
from _docs import example, page
from _forks import started
from _waiting import PATIENCE_S
from synod import BlockingCell
from synod.certs import OPERATOR_SUBJECT, Bundle, Keyring, Secret, write_file

SECRET = Secret.new(time.time())


class ReplicaWithSecret(Replica):
    def _serves(self) -> bool:
        assert self.process.poll() is None, self.output()
        address, context = ("127.0.0.1", self.http_port), Keyring((SECRET,)).context()
        with (
            contextlib.suppress(OSError),
            contextlib.closing(HTTPSConnection(*address, timeout=PATIENCE_S, context=context)) as connection,
        ):
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200
        return False


@pytest.fixture(scope="module")
def login(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The variables for a running cell of one replica, whose certificate is from the secret."""
    directory, keyring = tmp_path_factory.mktemp("secret"), Keyring((SECRET,))
    pair = keyring.issue_replica(SECRET.cell_id, 1, [])
    for name, text in (("ca", keyring.authorities), ("cert", pair.cert), ("key", pair.key)):
        write_file(directory / name, text)
    tls = {name: name for name in ("ca", "cert", "key")}
    more = {"cell_id": SECRET.cell_id, "tls": tls, "auth": {"operators": [OPERATOR_SUBJECT]}}
    with ReplicaWithSecret(directory, {**config_document(directory), **more}) as replica:
        yield {"SYNOD_SECRET": SECRET.reveal(), "SYNOD_JOIN": replica.hosts}


@pytest.mark.parametrize(
    ("options", "within", "said"),
    [
        ((), 7 * 86_400, "can create a new cell until"),
        (("--new-cell-within", "2h"), 7_200, "can create a new cell until"),
        (("--new-cell-within", "always"), math.inf, "can always create"),
        (("--new-cell-within", "never"), 0, "cannot create"),
    ],
)
def test_only_the_secret_goes_to_stdout(options: tuple[str, ...], within: float, said: str) -> None:
    made = synod("secret", *options)
    secret = Secret.parse(made.stdout.removesuffix("\n"))
    assert secret.deadline - secret.made == within
    assert made.stderr.startswith(f"fingerprint {secret.fingerprint}, ")
    assert said in made.stderr
    assert synod("secret", "--describe", environment={"SYNOD_SECRET": made.stdout}).stdout == made.stderr


def test_a_secret_for_a_restore_is_told_apart_from_its_parent() -> None:
    """They have one fingerprint, and may have been made in the same minute."""
    made = synod("secret", "--for-restore", environment={"SYNOD_SECRET": SECRET.reveal()})
    derived = Secret.parse(made.stdout.strip())
    assert derived.variant != SECRET.variant
    assert made.stderr.startswith(f"fingerprint {SECRET.fingerprint}, variant {derived.variant}, ")


@pytest.mark.parametrize("wrong", ["7", "soon", "-1d", "infd", "99999999d"])
def test_an_unclear_duration_makes_no_secret(wrong: str) -> None:
    done = synod("secret", f"--new-cell-within={wrong}")
    assert (done.returncode, done.stdout) == (2, "")
    assert "--new-cell-within" in sentence(done.stderr)


def test_a_file_that_every_user_can_read_is_reported(tmp_path: Path) -> None:
    for mode in (0o600, 0o644):
        write_file(tmp_path / "secret", "", mode=mode)
        with (tmp_path / "secret").open("wb") as out, (tmp_path / "said").open("wb") as err:
            assert started([*SYNOD, "secret"], stdout=out, stderr=err, env=clean_environment()).wait(PATIENCE_S) == 0
        assert ("chmod 600" in (tmp_path / "said").read_text()) == (mode == 0o644)


def test_the_secret_is_an_operators_login_that_leaves_no_file(
    login: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {**login, "HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path)}.items():
        monkeypatch.setenv(name, value)
    for command in ("create /greeting hello", "member list", "user list", "locks"):
        done = synod(*command.split(), cwd=tmp_path)
        assert done.returncode == 0, done.stderr
    assert "the certificates never expire" in synod("status").stdout
    with BlockingCell(timeout=PATIENCE_S) as cell:
        assert cell.get("/greeting")[0] == b"hello"
    assert contents(tmp_path) == {}


def test_a_backup_is_taken_and_recorded_with_the_secret(login: dict[str, str], tmp_path: Path) -> None:
    done = synod("backup", "backups", "--keep", "1", "--json", environment=login, cwd=tmp_path)
    assert (done.returncode, done.stderr, '"recorded": true' in done.stdout) == (0, "", True)


def test_another_secret_is_refused_with_the_cure(login: dict[str, str]) -> None:
    done = synod("status", environment={**login, "SYNOD_SECRET": Secret.new(0).reveal()})
    assert done.returncode != 0
    assert done.stdout.count("does not use your secret. Set SYNOD_SECRET") == 1
    assert "ca.pem" not in done.stdout + done.stderr


def test_a_user_for_prometheus_gets_advice_that_prometheus_can_follow(login: dict[str, str], tmp_path: Path) -> None:
    for command in (("add", "--metrics-only"), ("renew",)):
        done = synod("user", *command, "prometheus", "--out", "prometheus.toml", environment=login, cwd=tmp_path)
        assert done.returncode == 0, done
        assert "password_file" in done.stderr
        assert "SYNOD_CONFIG" not in done.stderr


@pytest.mark.parametrize(("command", "file"), [("user add shop", "shop.toml"), ("certs user app", "app/client.toml")])
def test_a_program_gets_a_login_with_fewer_rights(
    command: str, file: str, login: dict[str, str], tmp_path: Path
) -> None:
    """It keeps these rights even if it inherits the secret."""
    assert synod(*command.split(), environment=login, cwd=tmp_path).stdout == f"{file}\n"
    assert not any(SECRET.reveal().encode() in content for content in contents(tmp_path).values())
    for inherited in ({}, login):
        own = {**inherited, "SYNOD_CONFIG": str(tmp_path / file)}
        assert synod("ls", "/", environment=own).returncode == 0
        assert "only an operator" in synod("user", "add", "other", environment=own, cwd=tmp_path).stderr


def test_kazoo_logs_in_with_a_certificate_from_the_secret(
    login: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synod("certs", "user", "app", environment=login, cwd=tmp_path)
    monkeypatch.chdir(tmp_path / "app")
    names = {"KazooClient": KazooClient}
    exec(example(page("guide/zookeeper"), "kazoo-tls").replace("a:2181,b:2181,c:2181", login["SYNOD_JOIN"]), names)
    client = names["client"]
    client.start(timeout=PATIENCE_S)
    try:
        assert "zookeeper" in client.get_children("/")
    finally:
        client.stop()
        client.close()


def test_commands_that_do_not_apply_say_so(login: dict[str, str], tmp_path: Path) -> None:
    for command in (
        "certs renew",
        "certs new-ca",
        "certs shared",
        "certs replica 2 b",
        "member add 2 127.0.0.1:9",
        "member replace 1",
        "member move 1 127.0.0.1:9",
    ):
        done = synod(*command.split(), environment=login, cwd=tmp_path)
        assert (done.returncode, "cell that uses --join" in sentence(done.stderr)) == (2, True), command


def test_a_secret_does_not_take_the_place_of_a_ca_directory(login: dict[str, str], tmp_path: Path) -> None:
    Bundle.create(tmp_path / "prod", ["db1"])
    assert "--bundle prod" in sentence(synod("certs", "user", "app", environment=login, cwd=tmp_path).stderr)
    done = synod("certs", "user", "app", "--bundle", "prod", environment=login, cwd=tmp_path)
    assert done.stdout == "prod/app/client.toml\n"


def test_the_secret_limits_a_user_and_sets_acls(login: dict[str, str], tmp_path: Path) -> None:
    """The user keeps its limits even if it inherits the secret."""

    def run(words: str, **more: str) -> CompletedProcess[str]:
        return synod(*words.split(), environment={**login, **more}, cwd=tmp_path)

    deadline = time.monotonic() + PATIENCE_S
    while "Finish the upgrade" in (added := run("user add viewer --read-only")).stderr:  # a new cell begins at level 1
        assert time.monotonic() < deadline
    assert added.stderr.endswith("viewer may only read\n")
    assert run("create /viewed").returncode == run("acl set /viewed viewer=all").returncode == 0
    assert run("acl get /viewed").stdout.split() == ["/viewed", "viewer=all"]
    assert "may only read" in run("set /viewed new", SYNOD_CONFIG=str(tmp_path / "viewer.toml")).stderr

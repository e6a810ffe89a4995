"""The secret of a cell: its text, what is derived from it, and the certificates that it issues."""

import math
import ssl
import time
from pathlib import Path

import pytest
from cryptography import x509

from _docs import page
from synod.base import ConfigError
from synod.certs import (
    OPERATOR_SUBJECT,
    Files,
    Identity,
    Keyring,
    Pair,
    Pem,
    Secret,
    client_context,
    explain,
    find_keyring,
    fingerprint_in,
    is_superseded,
    load,
    names_of,
    parse_secrets,
    replica_uri,
    require_keyring,
    self_signed,
    subject_of,
    write_file,
)
from synod.certs import _keyring as keyring_module
from synod.certs._handshake import Refused, greet

TEXT = "synod1-abvutuqaabvvgdeaaaaqeayeaudaocajbifqydiob4ibceqtcqkrmfyydenbwha5dyptvdd2"
"""Made at `MADE`, with a deadline seven days later and the random bytes 0 to 31."""
MADE = 1_800_000_000
DAY = 86_400

OLD, NEW = Secret.parse(TEXT), Secret.new(MADE)


def machine(directory: Path, *secrets: Secret) -> tuple[Keyring, Identity]:
    """A machine with these secrets, which signs its own CA certificates as another process would."""
    keyring_module._authority.cache_clear()
    keyring = Keyring(secrets)
    pair = keyring.issue_replica(OLD.cell_id, 1, ["a"])
    files = Files(directory / "ca.pem", directory / "replica.pem", directory / "replica.key")
    for path, text in ((files.ca, keyring.authorities), (files.cert, pair.cert), (files.key, pair.key)):
        write_file(path, text)
    return keyring, load(files)


def login(keyring: Keyring, pair: Pair) -> ssl.SSLContext:
    return client_context(Pem(keyring.authorities, "ca"), (Pem(pair.cert, "cert"), Pem(pair.key, "key")))


def test_the_derivation_never_changes() -> None:
    """Machines of different versions must derive the same cell. The values were computed with `hmac` and `openssl ec`."""
    assert (OLD.reveal(), OLD.made, OLD.deadline) == (TEXT, MADE, MADE + 7 * DAY)
    assert (OLD.fingerprint, OLD.cell_id) == ("68925df6", "9c43b31cc246a53c006b49d200085a8c")
    authority = x509.load_pem_x509_certificate(Keyring((OLD,)).authorities.encode())
    assert authority.subject.rfc4514_string() == "CN=secret 68925df6,O=synod"
    assert (
        authority.public_key().public_numbers().x == 0xEF78936EDF691FF80B4B058F506869BF9DA61C1850ED3B8E3D1C5BA12312CC87
    )


def test_every_secret_is_another_cell() -> None:
    """A secret whose deadline was edited has the same CA, but cannot be used to restart a lost cell under its id."""
    body = OLD._body
    extended = Secret(body[:5] + (MADE + 99 * DAY).to_bytes(5) + body[10:])
    assert extended.cell_id != OLD.cell_id
    secrets = [OLD, NEW, Secret.new(MADE)]
    for derived in ("cell_id", "fingerprint", "ca_seed"):
        assert len({getattr(secret, derived) for secret in secrets}) == len(secrets)


@pytest.mark.parametrize("now", [MADE - DAY, MADE, MADE + 400 * DAY])
def test_the_secret_for_a_restore_keeps_the_ca_and_names_a_later_cell(now: int) -> None:
    """The order holds whatever the clock says, and no unrelated secret is taken for a successor."""
    later = Secret.parse(OLD.for_restore(now).reveal())
    assert (later.ca_seed, later.fingerprint) == (OLD.ca_seed, OLD.fingerprint)
    assert later.may_create_cell(max(now, MADE))
    assert is_superseded(OLD.cell_id, by=later.cell_id)
    assert not is_superseded(later.cell_id, by=OLD.cell_id)
    assert not is_superseded(OLD.cell_id, by=OLD.cell_id)
    assert not is_superseded(NEW.cell_id, by=later.cell_id)


def test_a_secret_creates_a_cell_only_before_its_deadline() -> None:
    """A lost cell must not restart empty. A clock that is a little behind is fine; one that is far behind proves nothing."""
    times = {-DAY: False, -600: True, 0: True, 7 * DAY - 1: True, 7 * DAY: False, 400 * DAY: False}
    assert {after: Keyring((OLD,)).may_create_cell(MADE + after) for after in times} == times
    always, never = (Secret.parse(Secret.new(MADE, new_cell_within_s=within).reveal()) for within in (math.inf, 0))
    assert all(always.may_create_cell(MADE + after) for after in times)
    assert not any(never.may_create_cell(MADE + after) for after in times)


def test_a_rotation_creates_no_cell() -> None:
    """The new secret is young, but the cell is not."""
    assert not Keyring((NEW, OLD)).may_create_cell(MADE)


@pytest.mark.parametrize("saved", ["{}\n", "{}\r\n", "\ufeff{}\r\n", '"{}"', "'{}'\n", "  {}\t\n\n", "{0},{0},"])
def test_a_secret_is_read_as_users_save_it(saved: str, tmp_path: Path) -> None:
    write_file(tmp_path / "secret", saved.format(TEXT))
    for variables in ({"SYNOD_SECRET": saved.format(TEXT)}, {"SYNOD_SECRET_FILE": str(tmp_path / "secret")}):
        assert find_keyring(variables) == Keyring((OLD,))


@pytest.mark.parametrize("saved", ["{},{}", '"{}, {}"', "{}\r\n{}\r\n"])
def test_several_secrets_keep_their_order(saved: str) -> None:
    assert parse_secrets(saved.format(NEW.reveal(), TEXT)) == (NEW, OLD)


def test_every_wrong_character_is_noticed() -> None:
    """A mistyped secret would otherwise be a valid secret of another cell."""
    for at in range(len("synod1-"), len(TEXT)):
        for wrong in {"a", "7", "0", "é", "="} - {TEXT[at]}:
            with pytest.raises(ConfigError, match="checksum"):
                Secret.parse(TEXT[:at] + wrong + TEXT[at + 1 :])


def test_errors_name_the_cure_and_never_the_secret(tmp_path: Path) -> None:
    def file(name: str, content: bytes, mode: int = 0o600) -> dict[str, str]:
        write_file(tmp_path / name, content, mode=mode)
        return {"SYNOD_SECRET_FILE": str(tmp_path / name)}

    for variables, cure in (
        ({}, "none is set.*`synod secret`"),
        ({"SYNOD_SECRET": ""}, "SYNOD_SECRET is empty"),
        ({"SYNOD_SECRET": '""'}, "SYNOD_SECRET is empty"),
        ({"SYNOD_SECRET": TEXT[7:]}, "a password is not accepted"),
        ({"SYNOD_SECRET": TEXT[:-1]}, "has 78 characters, but a secret has 79"),
        ({"SYNOD_SECRET": f"{TEXT[:40]}\n{TEXT[40:]}"}, "on one line"),
        ({"SYNOD_SECRET": f"{TEXT},{TEXT[:-1]}0"}, "entry 2 of SYNOD_SECRET has a wrong character"),
        ({"SYNOD_SECRET": TEXT.replace("synod1", "synod2")}, "later version"),
        ({"SYNOD_SECRET_FILE": TEXT}, "looks like a secret"),
        ({"SYNOD_SECRET_FILE": str(tmp_path / "missing")}, "missing cannot be read"),
        ({"SYNOD_SECRET": TEXT, **file("both", TEXT.encode())}, "Unset one"),
        (file("empty", b"\n"), "is empty"),
        (file("env", f"SYNOD_SECRET={TEXT}".encode()), "and nothing else"),
        (file("wide", TEXT.encode("utf-16")), "Save the file as UTF-8"),
        (file("public", TEXT.encode(), 0o644), "every user can read"),
    ):
        with pytest.raises(ConfigError, match=cure) as refused:
            require_keyring("--join", variables)
        assert not shows_secret(f"{refused.value} {refused.value.__cause__} {refused.value.__context__}")
    keyring = Keyring((OLD,))
    assert not shows_secret(f"{OLD} {keyring!r}")
    assert "PRIVATE" not in repr(keyring.operator)


def shows_secret(text: str) -> bool:
    return any(TEXT[at : at + 6] in text for at in range(len("synod1-"), len(TEXT) - 5))


def test_machines_with_one_secret_trust_each_other(tmp_path: Path) -> None:
    """Each signs its own CA certificate. The strict checks are those that Python 3.13 turns on by default."""
    (_, a), (keyring, b) = machine(tmp_path, OLD), machine(tmp_path, OLD)
    for context in (a.client, a.server, b.peers):
        context.verify_flags |= ssl.VERIFY_X509_STRICT
    assert [names_of(end) for end in greet(a.client, b.peers)] == [{replica_uri(OLD.cell_id, 1)}] * 2
    logins = {
        OPERATOR_SUBJECT: keyring.operator,
        "CN=instances,O=synod": keyring.issue_instances(),
        "CN=app,O=synod": keyring.issue_user("app", days=1),
    }
    for subject, pair in logins.items():
        write_file(tmp_path / "login.pem", pair.key + pair.cert)
        context = ssl.create_default_context(cadata=keyring.authorities)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.load_cert_chain(tmp_path / "login.pem")
        for host in ("a", "127.0.0.1"):
            assert subject_of(greet(context, a.server, host=host)[1]) == subject
        with pytest.raises(Refused):
            greet(context, a.server, host="b")


def test_the_advice_for_another_name_works_with_a_secret(tmp_path: Path) -> None:
    """The listed name is accepted, and so is the `server_name` of the manual's scrape job."""
    keyring, replica = machine(tmp_path, OLD)
    context = ssl.create_default_context(cadata=keyring.authorities)
    with pytest.raises(Refused) as refused:
        greet(context, replica.server, host="a.prod.svc")
    assert "exactly as --join lists them" in explain(refused.value.error, peer="the replica")
    assert "server_name: localhost" in page("operations/monitoring")
    for host in ("a", "localhost"):
        greet(context, replica.server, host=host)


def test_no_clock_invalidates_the_certificates_of_a_machine(tmp_path: Path) -> None:
    keyring, identity = machine(tmp_path, OLD)
    assert (identity.begins.year, identity.expires.year) == (1970, 9999)
    for text in (keyring.authorities, keyring.operator.cert, keyring.issue_instances().cert):
        certificate = x509.load_pem_x509_certificate(text.encode())
        assert (certificate.not_valid_before_utc.year, certificate.not_valid_after_utc.year) == (1970, 9999)
    user = x509.load_pem_x509_certificate(keyring.issue_user("app", days=2).cert.encode())
    assert user.not_valid_after_utc.timestamp() <= time.time() + 2 * DAY


def test_neighboring_steps_of_a_rotation_trust_each_other_and_others_do_not(tmp_path: Path) -> None:
    """So a rolling deploy of each step keeps the cell connected, and the last step revokes the old secret."""
    steps = [machine(tmp_path, *secrets) for secrets in ([OLD], [OLD, NEW], [NEW, OLD], [NEW])]
    for i, (keyring, caller) in enumerate(steps):
        for j, (_, called) in enumerate(steps):
            for client, server in ((caller.client, called.peers), (login(keyring, keyring.operator), called.server)):
                try:
                    greet(client, server, host="a")
                except Refused:
                    assert abs(i - j) > 1
                else:
                    assert abs(i - j) <= 1


def test_a_certificate_shows_the_fingerprint_of_its_secret() -> None:
    """A machine can then say which secret a peer has."""
    pair = Keyring((NEW, OLD)).issue_replica(OLD.cell_id, 1, ["a"])
    assert fingerprint_in(ssl.PEM_cert_to_DER_cert(pair.cert)) == NEW.fingerprint
    assert fingerprint_in(ssl.PEM_cert_to_DER_cert(self_signed("other").cert)) is None

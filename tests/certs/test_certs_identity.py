"""Certificate files that another machine would refuse are refused at home, with an error that says what to do."""

import contextlib
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509

from _certificates import CELL_ID, authority, replica_files
from synod.certs import CertError, Files, Identity, explain, load, names_of, replica_uri
from synod.certs._handshake import Refused, greet

NOW = datetime.now(UTC)


def meet(client: ssl.SSLContext, server: ssl.SSLContext) -> str:
    """Do a handshake. Returns the error text of the side that refuses."""
    with pytest.raises(Refused) as refused:
        greet(client, server)
    return explain(refused.value.error, peer="replica 2")


def test_two_replicas_know_each_other(tmp_path: Path) -> None:
    """Each side reads the name of the other one from its certificate."""
    one, two = (load(replica_files(tmp_path / str(id_), id_)) for id_ in (1, 2))
    dialler, accepter = greet(two.client, one.peers)
    assert names_of(dialler) == one.names == {replica_uri(CELL_ID, 1)} == {f"synod://{CELL_ID}/replica/1"}
    assert names_of(accepter) == two.names == {replica_uri(CELL_ID, 2)}
    assert dialler.version() == "TLSv1.3"
    assert timedelta(days=29) < one.expires - NOW < timedelta(days=31)


def test_a_client_needs_no_certificate_and_a_replica_does(tmp_path: Path) -> None:
    """Clients may log in by name. Replicas are identified only by their certificate."""
    identity = load(replica_files(tmp_path))
    stranger = ssl.create_default_context(cafile=str(tmp_path / "ca.pem"))
    stranger.check_hostname = False
    _, accepted = greet(stranger, identity.server)
    assert names_of(accepted) == frozenset()
    assert "presented no certificate" in meet(stranger, identity.peers)


def test_a_client_of_tls_1_2_is_served(tmp_path: Path) -> None:
    """Clients of ZooKeeper negotiate TLS 1.2; replicas do not."""
    identity = load(replica_files(tmp_path))
    old = ssl.create_default_context(cafile=str(tmp_path / "ca.pem"))
    old.check_hostname = False
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    greet(old, identity.server)
    assert "version of TLS that is too old" in meet(old, identity.peers)


@pytest.mark.parametrize(
    ("made", "sentence"),
    [
        ({"signer": "other"}, "ca.pem did not sign .*replica.pem. Copy the cell's ca.pem to every machine"),
        ({"usage": "user"}, "replica.pem cannot be used as a server certificate"),
        (
            {"days": -2, "begins": NOW - timedelta(days=9)},
            "replica.pem expired on {end:%Y-%m-%d}. Run `synod certs renew` on the machine with the CA",
        ),
        (
            {"begins": NOW + timedelta(days=2)},
            f"is valid from {NOW + timedelta(days=2):%Y-%m-%d %H:%M} UTC, but this machine's clock says .*. Correct the clock",
        ),
    ],
    ids=["wrong CA", "usage", "expired", "not yet valid"],
)
def test_files_that_others_would_refuse_are_refused_at_home(
    tmp_path: Path, made: dict[str, object], sentence: str
) -> None:
    files = replica_files(tmp_path, **made)
    end = x509.load_pem_x509_certificate(files.cert.read_bytes()).not_valid_after_utc
    with pytest.raises(CertError, match=sentence.format(end=end)):
        load(files)


def swapped(files: Files, other: Files) -> None:
    files.key.write_bytes(other.key.read_bytes())


def cut(files: Files, _: Files) -> None:
    files.cert.write_bytes(files.cert.read_bytes()[:300])


def gone(files: Files, _: Files) -> None:
    files.key.unlink()


def empty(files: Files, _: Files) -> None:
    files.ca.write_text("")


def open_to_all(files: Files, _: Files) -> None:
    files.key.chmod(0o644)


@pytest.mark.parametrize(
    ("damage", "sentence"),
    [
        (swapped, "replica.key does not belong to .*replica.pem"),
        (cut, "replica.pem has an incomplete certificate"),
        (gone, "replica.key cannot be read: No such file or directory"),
        (empty, "ca.pem has no certificate"),
        (open_to_all, "every user can read .*replica.key. Run `chmod 600 .*replica.key`"),
    ],
    ids=["wrong key", "half copied", "missing", "empty", "readable"],
)
def test_files_that_do_not_fit_are_refused(tmp_path: Path, damage: object, sentence: str) -> None:
    files = replica_files(tmp_path / "1", 1)
    damage(files, replica_files(tmp_path / "2", 2))
    with pytest.raises(CertError, match=sentence):
        load(files)


def test_a_group_may_read_the_key(tmp_path: Path) -> None:
    """Kubernetes gives secrets to a group."""
    files = replica_files(tmp_path)
    files.key.chmod(0o640)
    assert isinstance(load(files), Identity)


def test_an_old_and_a_new_ca_are_both_believed(tmp_path: Path) -> None:
    """A cell changes its CA this way. Other text in the file is ignored."""
    sets = [replica_files(tmp_path / signer, signer=signer, trusted=signer) for signer in ("ca", "new")]
    for files in sets:
        files.ca.write_text(f"the old one, für später\n{authority('ca').cert}\nthe new one\n{authority('new').cert}")
    old, new = map(load, sets)
    greet(old.client, new.peers)
    greet(new.client, old.peers)


def test_each_side_says_what_the_other_did_wrong(tmp_path: Path) -> None:
    """The log of either machine leads to the mistake."""
    ours, theirs = load(replica_files(tmp_path / "1")), load(replica_files(tmp_path / "2", signer="new", trusted="new"))
    assert meet(ours.client, theirs.peers) == (
        "replica 2 has a certificate that ca.pem did not sign. If the cell uses --join, give both sides the same "
        "SYNOD_SECRET. Otherwise, copy the cell's ca.pem to both"
    )


def unchecked(files: Files, *, dials: bool) -> ssl.SSLContext:
    """Make a context from files that `load` refuses."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT if dials else ssl.PROTOCOL_TLS_SERVER)
    context.check_hostname = False
    context.load_verify_locations(files.ca)
    context.load_cert_chain(files.cert, files.key)
    return context


def rejected(files: Files, peer: Identity, *, dials: bool) -> tuple[str, str]:
    """Let replica 3 reject the files of replica 1 in a handshake. Returns the sentences of replica 1 and of replica 3."""
    to_us, to_peer = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = {
        "replica 3": unchecked(files, dials=dials).wrap_bio(to_us, to_peer, server_side=not dials),
        "replica 1": (peer.peers if dials else peer.client).wrap_bio(to_peer, to_us, server_side=dials),
    }
    about: dict[str, str] = {}
    for other in 3 * list(ends):  # TLS 1.3 has three rounds
        if other not in about:
            try:
                with contextlib.suppress(ssl.SSLWantReadError):
                    ends[other].do_handshake()
                    ends[other].read()  # the side that dials gets the alert after its handshake has ended
            except ssl.SSLError as error:
                about[other] = explain(error, peer=other)
    return about["replica 3"], about["replica 1"]


@pytest.mark.parametrize("dials", [True, False], ids=["we dial", "we accept"])
@pytest.mark.parametrize(
    ("dates", "ours", "theirs"),
    [
        (
            {"days": -2, "begins": NOW - timedelta(days=9)},
            (
                "replica 3 rejects our certificate because of its dates, but it is valid here. Compare the two "
                "machines' clocks"
            ),
            (
                "replica 1 has a certificate that has expired. Run `synod certs renew` on the machine with the CA, "
                "and install the new file. If the cell uses --join, issue the new certificate with "
                "`synod certs user NAME`. If this machine's clock is wrong, correct the clock instead"
            ),
        ),
        (
            {"begins": NOW + timedelta(days=2)},
            (
                "replica 3 rejects our certificate, most likely because its clock is behind. Compare the two "
                "machines' clocks"
            ),
            "replica 1 has a certificate that is not valid yet. Compare the two machines' clocks",
        ),
    ],
    ids=["ahead", "behind"],
)
def test_both_sides_name_the_clock_if_a_peer_rejects_our_dates(
    tmp_path: Path, dates: dict[str, object], ours: str, theirs: str, dials: bool
) -> None:
    """The real clock stands for the peer's wrong one, because Python cannot give OpenSSL another time."""
    peer = load(replica_files(tmp_path / "3", 3))
    assert rejected(replica_files(tmp_path / "1", **dates), peer, dials=dials) == (ours, theirs)


def test_a_replica_needs_a_certificate_with_the_client_usage(tmp_path: Path) -> None:
    """Public CAs issue certificates for servers only. The replica refuses such a one, and so would its peers."""
    files = replica_files(tmp_path / "1", usage="server")
    with pytest.raises(CertError) as refused:
        load(files)
    assert str(refused.value) == (
        f"{files.cert} cannot be used as a client certificate. A replica needs a certificate for both server and "
        "client use, which public CAs no longer issue. Use `synod certs replica`"
    )
    advice = "Issue certificates for replicas with `synod certs replica`, and for clients with `synod certs user`"
    assert rejected(files, load(replica_files(tmp_path / "3", 3)), dials=True) == (
        f"replica 3 rejects our certificate, because it was issued for another purpose. {advice}",
        f"replica 1 has a certificate that was issued for another purpose. {advice}",
    )

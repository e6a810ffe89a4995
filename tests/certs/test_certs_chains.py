"""Files that synod did not issue: chains with an intermediate authority, and files that an editor has saved."""

import codecs
import re
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from _cells import synod
from _certificates import CELL_ID, authority, replica_files
from _chains import DAMAGED, MIDDLE, OWN, ROOT, UNTIDY, as_bytes, der, shake_hands
from synod.certs import (
    Bundle,
    CertError,
    Files,
    Request,
    client_context,
    issue,
    load,
    read_pem,
    replica_uri,
    validity_of_login,
)
from synod.server._security import contents

NOW = datetime.now(UTC)


def with_intermediate(directory: Path, days: int) -> Files:
    files = replica_files(directory)
    between = issue(Request("between", "prod", "ca"), signer=authority("ca"), days=days, begins=NOW - timedelta(days=9))
    own = issue(Request("replica-1", "prod", "replica", uris=[replica_uri(CELL_ID, 1)]), signer=between, days=365)
    files.cert.write_text(own.cert + between.cert)
    files.key.write_text(own.key)
    return files


def test_a_certificate_ends_with_its_intermediate_authority(tmp_path: Path) -> None:
    """Warnings, the metric and `synod certs check` go by this date."""
    files = with_intermediate(tmp_path, days=5)
    assert load(files).expires - NOW < timedelta(days=6)
    assert validity_of_login(read_pem(files.cert), read_pem(files.key), read_pem(files.ca))[1] - NOW < timedelta(days=6)


def test_an_expired_intermediate_authority_is_not_blamed_on_the_root_alone(tmp_path: Path) -> None:
    with pytest.raises(CertError, match=r"ca\.pem or .*replica\.pem has expired"):
        load(with_intermediate(tmp_path, days=-1))


def test_a_byte_order_mark_is_ignored(tmp_path: Path) -> None:
    files = replica_files(tmp_path)
    for path in (files.ca, files.cert, files.key):
        path.write_bytes(codecs.BOM_UTF8 + path.read_bytes())
    assert load(files).names == {replica_uri(CELL_ID, 1)}


def with_chain(directory: Path, chain: bytes | str) -> Files:
    files = replica_files(directory)
    files.cert.write_bytes(as_bytes(chain))
    files.key.write_text(OWN.key)
    return files


def login_of(files: Files) -> ssl.SSLContext:
    return client_context(read_pem(files.ca), (read_pem(files.cert), read_pem(files.key, is_secret=True)))


@pytest.mark.parametrize("name", UNTIDY)
def test_a_replica_and_a_client_present_an_untidy_chain_whole(tmp_path: Path, name: str) -> None:
    """Each side knows only the root, so it needs the other's intermediate authority."""
    files = with_chain(tmp_path, UNTIDY[name](OWN.cert, MIDDLE.cert))
    for presented in shake_hands(login_of(files), load(files).server):
        assert presented[:2] == [der(OWN.cert), der(MIDDLE.cert)]


@pytest.mark.parametrize("name", UNTIDY)
@pytest.mark.parametrize("order", [1, -1])
def test_each_authority_of_an_untidy_file_is_trusted(tmp_path: Path, name: str, order: int) -> None:
    files = with_chain(tmp_path, OWN.cert + MIDDLE.cert)
    files.ca.write_bytes(as_bytes(UNTIDY[name](*[authority("other").cert, ROOT.cert][::order])))
    assert all(shake_hands(login_of(files), load(files).server))


@pytest.mark.parametrize("name", DAMAGED)
@pytest.mark.parametrize("file", ["ca", "cert", "key"])
def test_a_file_that_cannot_be_read_whole_is_refused(tmp_path: Path, name: str, file: str) -> None:
    """The handshake would succeed without the damaged certificate. It may be needed later, or by another machine."""
    files = replica_files(tmp_path)
    path = getattr(files, file)
    key, first = (path.read_bytes(), files.cert) if file == "key" else (b"", path)
    path.write_bytes(key + as_bytes(DAMAGED[name](first.read_text(), authority("other").cert)))
    for use in (load, login_of):
        with pytest.raises(CertError, match=f"^{re.escape(str(path))} (has|cannot be read)"):
            use(files)


def test_a_change_of_the_ca_does_not_drop_a_damaged_authority(tmp_path: Path) -> None:
    assert synod("init", "prod", "a.example", "b.example", "c.example", cwd=tmp_path).returncode == 0
    path = tmp_path / "prod/ca/ca.pem"
    path.write_text(damaged := path.read_text() + ROOT.cert[1:])
    with pytest.raises(CertError, match=r"ca\.pem has an incomplete"):
        Bundle.open(tmp_path / "prod").change_authority()
    assert path.read_text() == damaged


def test_a_key_that_every_user_can_read_counts_as_a_change(tmp_path: Path) -> None:
    """So a replica that runs says what its next start would refuse."""
    files = replica_files(tmp_path)
    before = contents(files)
    files.key.chmod(0o644)
    assert contents(files) != before

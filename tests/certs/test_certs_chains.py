"""Files that synod did not issue: chains with an intermediate authority, and files that an editor has saved."""

from __future__ import annotations

import codecs
import textwrap
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from _certificates import CELL_ID, authority, replica_files
from synod.certs import CertError, Files, Request, issue, load, read_pem, replica_uri, validity_of_login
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


@pytest.mark.parametrize("separator", ["", "\n  "], ids=["joined", "indented"])
def test_an_untidy_intermediate_authority_stays_in_the_chain(tmp_path: Path, separator: str) -> None:
    """`load` shakes hands with itself, which fails without the intermediate authority."""
    files = with_intermediate(tmp_path, days=5)
    files.cert.write_text(files.cert.read_text().replace("-----\n-----", f"-----{separator}-----"))
    assert load(files).expires - NOW < timedelta(days=6)


def test_an_indented_authority_does_not_hide_the_next_one(tmp_path: Path) -> None:
    files = replica_files(tmp_path)
    files.ca.write_text(textwrap.indent(authority("other").cert, "  ") + files.ca.read_text())
    assert load(files).names == {replica_uri(CELL_ID, 1)}


def test_a_certificate_that_is_ignored_gets_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    files = replica_files(tmp_path)
    files.cert.write_text(files.cert.read_text() + "issuer: " + files.ca.read_text())
    files.ca.write_text(files.ca.read_text() + authority("other").cert[:200])
    load(files)
    assert "replica.pem has a certificate that is left out" in caplog.text
    assert "ca.pem has a certificate that is incomplete" in caplog.text


def test_a_key_that_every_user_can_read_counts_as_a_change(tmp_path: Path) -> None:
    """So a replica that runs says what its next start would refuse."""
    files = replica_files(tmp_path)
    before = contents(files)
    files.key.chmod(0o644)
    assert contents(files) != before

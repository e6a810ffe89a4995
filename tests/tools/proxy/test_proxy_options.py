"""The values of `--trust`, `--cert` and `--key`. Nothing here needs HAProxy."""

import pytest
from cryptography.hazmat.primitives import serialization

from _certificates import replica_files
from synod import UserError
from synod.tools.proxy import parse_fronts, read_certificate


def test_fronts_can_be_pasted_as_a_list(caplog):
    fronts = parse_fronts(["10.0.0.9", "10.1.0.0/16, 2001:db8::/32\n::1\n"])
    assert list(map(str, fronts)) == ["10.0.0.9/32", "10.1.0.0/16", "2001:db8::/32", "::1/128"]
    assert not caplog.text
    parse_fronts(["0.0.0.0/0"])
    assert "every visitor" in caplog.text


@pytest.mark.parametrize("value", ["", "*", "cdn.example", "10.0.0.9:80", "10.0.0.9/24", "10.0.0.0/33", "fe80::1%a#"])
def test_a_bad_front_is_named(value):
    with pytest.raises(UserError, match="--trust") as raised:
        parse_fronts([value])
    assert value in str(raised.value)


@pytest.mark.parametrize("name", ["replica.pem.key", "replica.key", "privkey.pem"])
def test_the_key_is_found_beside_the_chain(tmp_path, name):
    files = replica_files(tmp_path)
    key = files.key.rename(tmp_path / name)
    assert read_certificate(files.cert, None).split() == (files.cert.read_bytes() + key.read_bytes()).split()


def test_files_that_were_joined_without_newlines_keep_every_part(tmp_path):
    files = replica_files(tmp_path)
    parts = [file.read_bytes() for file in (files.cert, files.ca, files.key)]
    (tmp_path / "site.pem").write_bytes(b"".join(map(bytes.strip, parts)))
    assert read_certificate(tmp_path / "site.pem", None).split() == b"".join(parts).split()


def test_a_mistake_names_the_file_and_shows_no_key(tmp_path):
    files, other = replica_files(tmp_path), replica_files(tmp_path / "other", 2)
    encrypted, half = tmp_path / "encrypted", tmp_path / "half"
    encrypted.write_bytes(
        serialization.load_pem_private_key(files.key.read_bytes(), None).private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"x")
        )
    )
    half.write_text(files.cert.read_text() + files.ca.read_text()[:200])
    for chain, key, expected in (
        (files.cert, other.key, f"{other.key} does not match"),
        (files.key, files.cert, f"{files.key} has no certificate"),
        (files.ca, None, f"{files.ca} has no private key"),
        (files.cert, encrypted, f"{encrypted} has a passphrase"),
        (half, files.key, f"{half} has an incomplete"),
        (files.cert, tmp_path, "Check --key"),
    ):
        with pytest.raises(UserError) as raised:
            read_certificate(chain, key)
        assert expected in str(raised.value)
        assert "-----" not in str(raised.value)

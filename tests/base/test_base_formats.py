"""Addresses and config files have one syntax, which survives a round trip."""

import tomllib

import pytest

from synod.base import Address, Commented, InlineTable, format_toml, host_of, parse_address


@pytest.mark.parametrize("address", [Address("db1", 2181), Address("127.0.0.1", 1), Address("::1", 65_535)])
def test_an_address_is_parsed_as_it_is_printed(address: Address) -> None:
    assert parse_address(str(address)) == address
    assert host_of(str(address)) == address.host


@pytest.mark.parametrize("text", ["db1", "2181", ":2181", "db1:0", "db1:65536", "db1:x", "127.0.0:1", "a b:1"])
def test_a_malformed_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="HOST:PORT"):
        parse_address(text)


def test_toml_has_plain_keys_first_and_keeps_comments() -> None:
    text = format_toml(
        {
            "auth": Commented({"operators": ["CN=a"], "required": None}, "who"),
            "peers": [{"id": 1}, {"id": 2}],
            "id": Commented(1, "mine"),
            "tls": InlineTable(ca="ca.pem"),
            "log": None,
        }
    )
    assert text == (
        'id = 1  # mine\ntls = { ca = "ca.pem" }\n\n[auth]  # who\noperators = ["CN=a"]\n\n[[peers]]\nid = 1\n\n[[peers]]\nid = 2\n'
    )


def test_toml_escapes_any_string() -> None:
    document = {"data_dir": 'C:\\a "b"\n\x7f\N{GRINNING FACE}', "words": [], "insecure": False}
    assert tomllib.loads(format_toml(document)) == document

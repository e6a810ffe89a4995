"""Formats a certificate's subject as Java does, because ACLs written for ZooKeeper contain subjects in that form.

Python's `ssl` omits the types of the subject's values, and a replica should not load `cryptography`, so this module
parses the DER encoding itself.

Ref: RFC 2253, and `X500Principal.getName()` for the details that it leaves open.
"""

import ssl
from collections.abc import Iterator
from typing import Final

_KEYWORDS: Final = {
    "2.5.4.3": "CN",
    "2.5.4.6": "C",
    "2.5.4.7": "L",
    "2.5.4.8": "ST",
    "2.5.4.9": "STREET",
    "2.5.4.10": "O",
    "2.5.4.11": "OU",
    "0.9.2342.19200300.100.1.1": "UID",
    "0.9.2342.19200300.100.1.25": "DC",
}
"""The types that RFC 2253 names. The values of other types are written as hexadecimal bytes."""

_ENCODINGS: Final = {0x0C: "utf-8", 0x13: "ascii", 0x14: "latin-1", 0x16: "ascii", 0x1C: "utf-32-be", 0x1E: "utf-16-be"}
_ESCAPED: Final = ',=+<>#;"\\'
_VERSION: Final = 0xA0
_ISSUER: Final = 2
_SUBJECT: Final = 4
"""Positions among the fields that follow the version: serial number, algorithm, issuer, validity, subject."""


def subject_of(peer: ssl.SSLObject) -> str:
    """Return the subject of the other side's certificate, as in `CN=app,O=prod`; empty if it has presented none."""
    certificate = peer.getpeercert(binary_form=True)
    return "" if certificate is None else subject_in(certificate)


def subject_in(certificate: bytes) -> str:
    """Return the subject of a DER certificate that OpenSSL has accepted."""
    return _name_in(certificate, _SUBJECT)


def issuer_in(certificate: bytes) -> str:
    """Return the issuer of a DER certificate that OpenSSL has parsed."""
    return _name_in(certificate, _ISSUER)


def _name_in(certificate: bytes, position: int) -> str:
    whole = next(_values(certificate))[1]
    fields = [value for tag, value in _values(next(_values(whole))[1]) if tag != _VERSION]
    names = []
    for _, several in _values(fields[position]):
        parts = []
        for _, pair in _values(several):
            (_, kind), (tag, value) = _values(pair)
            parts.append(_written(_number(kind), tag, value, pair))
        names.append("+".join(parts))
    return ",".join(reversed(names))


def _values(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Decode each value as (tag, content)."""
    at = 0
    while at < len(data):
        tag, length = data[at], data[at + 1]
        at += 2
        if length & 0x80:
            size = length & 0x7F
            length = int.from_bytes(data[at : at + size])
            at += size
        yield tag, data[at : at + length]
        at += length


def _number(data: bytes) -> str:
    """Decode an object identifier, with dots."""
    numbers = [0]
    for byte in data:
        numbers[-1] = numbers[-1] << 7 | byte & 0x7F
        if not byte & 0x80:
            numbers.append(0)
    first = min(numbers[0] // 40, 2)
    return ".".join(map(str, [first, numbers[0] - 40 * first, *numbers[1:-1]]))


def _written(kind: str, tag: int, value: bytes, pair: bytes) -> str:
    keyword, encoding = _KEYWORDS.get(kind), _ENCODINGS.get(tag)
    if keyword is None or encoding is None:
        return f"{keyword or kind}=#{pair[2 + pair[1] :].hex()}"  # skips the identifier, which has under 128 bytes
    text = value.decode(encoding, "replace")
    escaped = "".join(f"\\{char}" if char in _ESCAPED else char for char in text)
    if escaped.startswith(" "):
        escaped = f"\\{escaped}"
    if len(text) > 1 and escaped.endswith(" "):
        escaped = f"{escaped[:-1]}\\ "
    return f"{keyword}={escaped}"

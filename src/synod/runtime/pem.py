"""Finds the certificates of a chain that OpenSSL would skip without an error, and repairs those whose meaning is clear.

OpenSSL reads a certificate only if `-----BEGIN CERTIFICATE-----` is a whole line, and takes all other text for a comment.
HAProxy 2.6 also ends a chain without an error at a damaged certificate.

    the certificate is                         result
    -----------------------------------------  ---------------------
    indented, or joined to the previous block  repaired
    commented out                              skipped
    damaged, or after a label                  skipped, and reported
    without its markers, or on one line        skipped, and reported
    in another format, such as PKCS #7         skipped, and reported

Damaged text is never removed, so that a program which refuses such a file still does.
"""

from __future__ import annotations

import re
import ssl
from typing import Final, NamedTuple

_JOINT: Final = re.compile(rb"(?<=[A-Z0-9]-----)[ \t]*(?=-----BEGIN )")
"""`cat` joins two lines if a file lacks its last newline."""

_BEGIN: Final = re.compile(rb"-----BEGIN (?:X509 |TRUSTED )?CERTIFICATE-----")
_MARKER: Final = re.compile(rb"(?:BEGIN|END) (?:(?:X509 |TRUSTED )?CERTIFICATE(?! REQUEST)|PKCS ?#?7|CMS)")
_BODY: Final = re.compile(rb"MII[A-Za-z0-9+/]{57}")
"""How the Base64 of a certificate begins, and that of a key."""

_DER: Final = re.compile(rb"\x30\x82..\x30\x82..\xa0\x03\x02\x01\x02", re.DOTALL)
"""How a binary certificate begins: two sequences with their lengths, and version 3."""

_COMMENT: Final = (b"#", b";", b"//")

_LINES_NAMED_MAX: Final = 5


class Chain(NamedTuple):
    """A repaired chain.

    Attributes:
        text: without blank lines, which OpenSSL refuses within a certificate.
        repaired: the numbers of the lines where a repaired certificate begins.
        skipped: the same for the certificates that OpenSSL still skips, except those that are commented out.
    """

    text: bytes
    repaired: list[int]
    skipped: list[int]


class _Section(NamedTuple):
    """The lines from a BEGIN to its END, or the lines between two such blocks."""

    line_number: int
    is_joined: bool
    lines: list[bytes]


def repair_chain(pem: bytes, *, repairs_first: bool = False) -> Chain:
    """Repair the certificates of a PEM file, and keep its other text.

    Args:
        pem: the file's contents.
        repairs_first: whether an indented certificate may become the first of the chain. It may be an old one, which
            would displace the certificate that OpenSSL presents otherwise.
    """
    output: list[bytes] = []
    repaired: list[int] = []
    skipped: list[int] = []
    is_first = True
    for section in _sections(pem):
        stripped = [line.strip() for line in section.lines]
        if is_first:  # OpenSSL reports the damage of this one
            is_read = bool(_BEGIN.fullmatch(stripped[0] if repairs_first else section.lines[0]))
        else:
            is_read = _is_intermediate(stripped)
        if is_read:
            is_first = False
            output += stripped
            if section.is_joined or section.lines[0] != stripped[0] or section.lines[-1] != stripped[-1]:
                repaired.append(section.line_number)
        else:
            output += section.lines
            if _is_meant_as_certificate(stripped):
                skipped.append(section.line_number)
    return Chain(b"".join(line + b"\n" for line in output), repaired, skipped)


def find_binary_certificate(contents: bytes) -> int | None:
    """Return the number of the line where the first certificate in DER format begins; None if there is none."""
    found = _DER.search(contents)
    return None if found is None else contents.count(b"\n", 0, found.start()) + 1


def describe_skipped(source: object, line_numbers: list[int]) -> str:
    """Return a warning about the skipped certificates of a file. It quotes no line, because the file may have a key."""
    lines = ", ".join(map(str, line_numbers[:_LINES_NAMED_MAX]))
    if len(line_numbers) > _LINES_NAMED_MAX:
        lines += " and others"
    return (
        f"{source} has a certificate that is left out of the chain, at line {lines}. Copy the certificate again, so that "
        '"-----BEGIN CERTIFICATE-----" is a line of its own, without indentation. If it is not needed, remove it.'
    )


def _sections(pem: bytes) -> list[_Section]:
    sections: list[_Section] = []
    is_open = False
    for number, whole_line in enumerate(pem.splitlines(), 1):
        for position, line in enumerate(_JOINT.split(whole_line.rstrip())):
            if not line:
                continue
            if b"BEGIN " in line or not is_open:
                sections.append(_Section(number, position > 0, []))
            sections[-1].lines.append(line)
            is_open = b"END " not in line
    return sections


def _is_meant_as_certificate(lines: list[bytes]) -> bool:
    """Whether unreadable lines look like a certificate. Commenting out its first marker disables a certificate on purpose."""
    marked = [line for line in lines if _MARKER.search(line)]
    if marked:
        return not marked[0].startswith(_COMMENT)
    is_other_block = b"BEGIN " in lines[0]  # such as a key
    return not is_other_block and any(_BODY.match(line) for line in lines)


def _is_intermediate(lines: list[bytes]) -> bool:
    """Whether OpenSSL reads these lines as a further certificate. Only the first may be a TRUSTED CERTIFICATE."""
    if not _BEGIN.fullmatch(lines[0]):
        return False
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=b"\n".join(lines).decode("ascii"))
    except ValueError, ssl.SSLError:
        return False
    return True

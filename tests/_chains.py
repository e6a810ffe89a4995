"""A chain with an intermediate authority, and what copying and editing do to its files."""

import base64
import contextlib
import ssl
import textwrap
from collections.abc import Callable

from _certificates import CELL_ID, authority
from synod.certs import Request, issue, replica_uri

ROOT = authority("ca")
MIDDLE = issue(Request("middle", "prod", "ca"), signer=ROOT, days=90)
OWN = issue(
    Request("shop", "prod", "replica", uris=[replica_uri(CELL_ID, 1)], hosts=["localhost"]), signer=MIDDLE, days=90
)

Spelling = Callable[[str, str], bytes | str]
"""Returns a file with two certificates."""


def der(cert: str) -> bytes:
    return base64.b64decode("".join(cert.splitlines()[1:-1]))


def without_a_line(cert: str) -> str:
    lines = cert.splitlines(keepends=True)
    return "".join(lines[:3] + lines[4:])


def as_bytes(content: bytes | str) -> bytes:
    return content if isinstance(content, bytes) else content.encode()


UNTIDY: dict[str, Spelling] = {
    "clean": lambda first, second: first + second,
    "CRLF": lambda first, second: (first + second).replace("\n", "\r\n"),
    "byte order marks": lambda first, second: f"\ufeff{first}\ufeff{second}",
    "indented": lambda first, second: first + textwrap.indent(second, "  "),
    "first indented": lambda first, second: textwrap.indent(first, "\t") + second,
    "no-break spaces": lambda first, second: first + textwrap.indent(second, "\u00a0 "),
    "joined": lambda first, second: first.strip() + second,
    "blank lines": lambda first, second: first + second.replace("\n", "\n\n"),
    "spaces for newlines": lambda first, second: first + second.replace("\n", " ") + "\n",
    "old label": lambda first, second: first + second.replace(" CERTIFICATE", " X509 CERTIFICATE"),
    "notes": lambda first, second: (
        f"{first}# ------\nBag Attributes\n  subject=CN = F\u0151tan\u00fas\u00edtv\u00e1ny\n{second}"
    ),
    "a name from openssl pkcs12": lambda first, second: f"{first}  friendlyName: Z\u00fcrich\n{second}".encode(
        "latin-1"
    ),
    "DH parameters": lambda first, second: (
        f"{first}{second}-----BEGIN X9.42 DH PARAMETERS-----\nMAkCARcCAQICAQs=\n-----END X9.42 DH PARAMETERS-----\n"
    ),
    "repeated": lambda first, second: first + second + second,
}
"""Both certificates are read."""

DAMAGED: dict[str, Spelling] = {
    "cut off": lambda first, second: first + second[:200],
    "cut off in the marker": lambda first, second: first + second[:20],
    "no beginning": lambda first, second: first + second[100:],
    "no markers": lambda first, second: first + "".join(second.splitlines(keepends=True)[1:-1]),
    "a dash is missing": lambda first, second: first + second[1:],
    "typographic dashes": lambda first, second: first + second.replace("-----", "\u2014\u2013"),
    "no-break spaces in the markers": lambda first, second: first + second.replace(" ", "\u00a0"),
    "after a label": lambda first, second: f"{first}intermediate: {second}",
    "quoted mail": lambda first, second: first + textwrap.indent(second, "> "),
    "commented out": lambda first, second: first + textwrap.indent(second, "# "),
    "marker commented out": lambda first, second: f"{first}#{second}",
    "escaped newlines": lambda first, second: first + second.replace("\n", "\\n") + "\n",
    "with trust settings": lambda first, second: first + second.replace(" CERTIFICATE", " TRUSTED CERTIFICATE"),
    "PKCS #7": lambda first, second: first + second.replace(" CERTIFICATE", " PKCS7"),
    "a line is missing": lambda first, second: first + without_a_line(second),
    "empty": lambda first, _: f"{first}{ssl.PEM_HEADER}\n{ssl.PEM_FOOTER}\n",
    "two in one block": lambda first, second: ssl.DER_cert_to_PEM_cert(der(first) + der(second)),
    "binary": lambda first, second: first.encode() + der(second),
    "UTF-16": lambda first, second: first.encode() + second.encode("utf-16"),
    "appended by PowerShell": lambda first, second: first.encode() + second.encode("utf-16-le"),
}
"""A library would leave out the second certificate, or fail without naming the file."""


def visitor() -> ssl.SSLContext:
    """Return the context of a client that knows only the root."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=ROOT.cert)
    return context


def shake_hands(client: ssl.SSLContext, server: ssl.SSLContext) -> tuple[list[bytes], list[bytes]]:
    """Return the certificates that the client has presented, and those of the server. Raises if one side refuses."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    caller = client.wrap_bio(down, up, server_hostname="localhost")
    called = server.wrap_bio(up, down, server_side=True)
    for end in (caller, called):
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    caller.do_handshake()
    called.do_handshake()
    return called.get_unverified_chain(), caller.get_unverified_chain()

"""Finds the certificates and the private key in PEM text, so that no certificate is dropped silently.

OpenSSL, HAProxy and `cryptography` take whatever they do not recognize for a comment, such as a certificate that is cut off,
or has a damaged marker. So they get only the blocks that are found here, and `whole_chain` refuses a text whose remainder
still has a part of a certificate.
"""

import base64
import re
import ssl
import textwrap
from dataclasses import dataclass, field
from typing import Final

from ._errors import CertError

# A certificate begins a line, or follows the previous block if `cat` has joined files that lack their last newline.
_CERTIFICATE: Final = re.compile(
    r"(?<![^\r\n-])[ \t\xa0\ufeff]*"
    r"-----BEGIN (?:X509 )?CERTIFICATE-----([A-Za-z0-9+/=\s]*)-----END (?:X509 )?CERTIFICATE-----"
)
# An attempt ends at the next marker. Otherwise, a file with many beginnings would take quadratic time.
_OTHER_BLOCK: Final = re.compile(
    r"-----BEGIN ([A-Z0-9. ]*(?:KEY|PARAMETERS|REQUEST|CRL))-----(?:(?!-----).)*-----END \1-----", re.DOTALL
)
_FRAGMENT: Final = re.compile(r"-----(?:BEGIN|END)|MI[G-I][A-Za-z0-9+/]{57}")
"""A marker, or the first line of a certificate's Base64."""

_LINE_LENGTH: Final = 64


@dataclass(frozen=True, slots=True)
class Pem:
    """PEM text and its source: a path, or the key of a configuration that contains it."""

    text: str = field(repr=False)
    source: str


def certificates_in(text: str) -> list[str]:
    """Return the complete certificates of a text, in one spelling, for comparisons. To load them, use `whole_chain`."""
    return [
        f"{ssl.PEM_HEADER}\n{textwrap.fill(''.join(body.split()), _LINE_LENGTH)}\n{ssl.PEM_FOOTER}\n"
        for body in _CERTIFICATE.findall(text)
    ]


def whole_chain(pem: Pem) -> list[str]:
    """Return all certificates of a chain or a CA file, as `certificates_in` does. There may be none.

    Raises:
        CertError: the text has a certificate that OpenSSL cannot read.
    """
    if _FRAGMENT.search(_OTHER_BLOCK.sub("", _CERTIFICATE.sub("", pem.text))):
        raise CertError(
            f"{pem.source} has an incomplete certificate or key, or one that is damaged, commented out or in another "
            "format. Copy the file again, or remove that part"
        )
    chain = certificates_in(pem.text)
    if chain and not _loads_whole(chain):
        raise CertError(f"{pem.source} has a corrupted certificate. Copy the file again")
    return chain


def _loads_whole(chain: list[str]) -> bool:
    """Count what OpenSSL loads. It gets DER, because it ignores whatever follows the first certificate of a PEM block."""
    store = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        distinct = {base64.b64decode("".join(one.splitlines()[1:-1]), validate=True) for one in chain}
        store.load_verify_locations(cadata=b"".join(distinct))
    except ValueError, ssl.SSLError:
        return False
    return store.cert_store_stats()["x509"] == len(distinct)


def private_key_in(text: str) -> str | None:
    """Return the first private key of a text, without indentation and blank lines; None if there is none."""
    for block in _OTHER_BLOCK.finditer(text):
        if block[1].endswith("PRIVATE KEY"):
            return "".join(f"{line.strip()}\n" for line in block[0].splitlines() if line.strip())
    return None

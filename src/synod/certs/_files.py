"""Reads certificates and keys, and loads them into TLS contexts, with a helpful error for each mistake."""

from __future__ import annotations

import codecs
import logging
import os
import re
import ssl
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from synod.runtime.files import read_stream
from synod.runtime.pem import describe_skipped, repair_chain
from synod.runtime.platform import group_name, is_world_readable, owns, secret_as_file

from ._errors import CertError

_log: Final = logging.getLogger("synod.certs")

_CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")
_BEGINNING: Final = re.compile(r"-----BEGIN [A-Z0-9 ]*CERTIFICATE-----")
_PRIVATE_KEY: Final = re.compile(r"-----BEGIN ([A-Z ]*)PRIVATE KEY-----")


@dataclass(frozen=True, slots=True)
class Pem:
    """PEM text and its source: a path, or the key of a configuration that contains it."""

    text: str = field(repr=False)
    source: str


def read_pem(path: Path, *, is_secret: bool = False) -> Pem:
    """Read a file. A file with a secret must not be readable by all users.

    It may be readable by a group, since Kubernetes gives secrets to a group.

    Raises:
        CertError: the file cannot be read, or every user can read the secret.
    """
    try:
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            data = read_stream(file).removeprefix(codecs.BOM_UTF8)
            text = data.decode("ascii", "replace")  # other characters appear only in comments
    except PermissionError as failure:
        how = f". Run `{_opening(path)}`" if group_name() and os.access(path.parent, os.X_OK) else ""
        raise CertError(f"{path} cannot be read: {failure.strerror}{how}") from failure
    except OSError as failure:
        raise CertError(f"{path} cannot be read: {failure.strerror}") from failure
    if is_secret and is_world_readable(status):
        raise CertError(
            f"every user can read {path}. Run `{closing(path, status)}`. For a Kubernetes Secret, set `defaultMode: "
            "0440` on its volume and `fsGroup` on the pod"
        )
    return Pem(text, str(path))


def closing(path: Path, status: os.stat_result) -> str:
    """Return the command that makes a file unreadable for other users.

    This process must still be able to read it, even if it is not the owner.
    """
    is_own, is_groups = owns(status)
    if is_own:
        return f"chmod {600 if is_groups else 640} {path}"
    return f"sudo chmod 640 {path}" if is_groups else _opening(path)


def _opening(path: Path) -> str:
    """The command that makes a file readable for the group of this process, but not for other users."""
    return f"sudo chgrp {group_name()} {path} && sudo chmod 640 {path}"


def certificates_in(text: str) -> list[str]:
    """Return each certificate of a PEM text, without other text in it."""
    return [f"{found}\n" for found in _CERTIFICATE.findall(text)]


def add_authorities(context: ssl.SSLContext, authorities: Pem) -> None:
    """Let a context trust these authorities.

    Raises:
        CertError: there is no certificate, or one is damaged.
    """
    found = certificates_in(authorities.text)
    if not found:
        raise CertError(f"{authorities.source} has no certificate. Copy the cell's ca.pem again")
    if len(_BEGINNING.findall(authorities.text)) > len(found):
        _log.warning(
            "%s has a certificate that is incomplete or in another format, and is ignored. Copy the file again.",
            authorities.source,
        )
    lines = "".join(found).splitlines()  # OpenSSL misses an indented END, and then drops the next certificate
    try:
        context.load_verify_locations(cadata="".join(f"{line.strip()}\n" for line in lines))
    except ssl.SSLError as broken:
        raise CertError(f"{authorities.source} has a corrupted certificate. Copy the cell's ca.pem again") from broken


def add_certificate(context: ssl.SSLContext, cert: Pem, key: Pem) -> None:
    """Let a context present a certificate.

    Raises:
        CertError: the certificate or the key is missing or damaged, or they do not belong together.
    """
    if not _CERTIFICATE.search(cert.text):
        raise CertError(f"{cert.source} has no complete certificate. Copy the file again")
    kind = _PRIVATE_KEY.search(key.text)
    if kind is None:
        raise CertError(f"{key.source} has no private key. Copy the file again")
    if "ENCRYPTED" in kind[1] or "Proc-Type: 4,ENCRYPTED" in key.text:
        raise CertError(
            f"{key.source} is encrypted, and synod cannot ask for a password. Store the key decrypted, with mode 600"
        )
    chain = repair_chain(cert.text.encode("ascii", "ignore"))
    if chain.skipped:
        _log.warning("%s", describe_skipped(cert.source, chain.skipped))
    try:
        with secret_as_file(f"{key.text}\n{chain.text.decode()}") as path:
            context.load_cert_chain(path)
    except ssl.SSLError as broken:
        if broken.reason == "KEY_VALUES_MISMATCH":
            raise CertError(
                f"{key.source} does not belong to {cert.source}. Copy both files from the same place"
            ) from broken
        raise CertError(f"{cert.source} or {key.source} is corrupted. Copy both files again") from broken

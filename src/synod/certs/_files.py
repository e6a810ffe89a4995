"""Reads certificates and keys, and loads them into TLS contexts, with a helpful error for each mistake."""

import os
import ssl
from pathlib import Path

from synod.base import text_of
from synod.runtime.files import read_stream
from synod.runtime.platform import group_name, is_world_readable, owns, secret_as_file

from ._errors import CertError
from ._pem import Pem, private_key_in, whole_chain


def read_pem(path: Path, *, is_secret: bool = False) -> Pem:
    """Read a PEM file. Its comments may have any encoding: `openssl pkcs12` writes names in Latin-1.

    Raises:
        CertError: the file cannot be read or is not text, or every user can read the secret.
    """
    return Pem(_read_text(path, is_secret=is_secret, errors="replace"), str(path))


def read_secret(path: Path) -> str:
    """Read a file with a secret. It may be readable by a group, since Kubernetes gives secrets to a group.

    Raises:
        CertError: the file cannot be read or is not UTF-8, or every user can read it.
    """
    return _read_text(path, is_secret=True, errors="strict")


def _read_text(path: Path, *, is_secret: bool, errors: str) -> str:
    try:
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            text = text_of(read_stream(file), errors)
    except PermissionError as failure:
        how = f". Run `{_opening(path)}`" if group_name() and os.access(path.parent, os.X_OK) else ""
        raise CertError(f"{path} cannot be read: {failure.strerror}{how}") from failure
    except OSError as failure:
        raise CertError(f"{path} cannot be read: {failure.strerror}") from failure
    except ValueError as wrong:
        binary = "" if is_secret else ". If it has a binary certificate, convert that with `openssl x509 -inform der`"
        raise CertError(f"{path} cannot be read: {wrong}{binary}") from None
    if is_secret and is_world_readable(status):
        raise CertError(
            f"every user can read {path}. Run `{closing(path, status)}`. For a Kubernetes Secret, set `defaultMode: "
            "0440` on its volume and `fsGroup` on the pod"
        )
    return text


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


def add_authorities(context: ssl.SSLContext, authorities: Pem) -> None:
    """Let a context trust these authorities.

    Raises:
        CertError: there is no certificate, or one is damaged.
    """
    found = whole_chain(authorities)
    if not found:
        raise CertError(f"{authorities.source} has no certificate. Copy the cell's ca.pem again")
    context.load_verify_locations(cadata="".join(found))


def add_certificate(context: ssl.SSLContext, cert: Pem, key: Pem) -> None:
    """Let a context present a certificate.

    Raises:
        CertError: the certificate or the key is missing or damaged, or they do not belong together.
    """
    chain = whole_chain(cert)
    if not chain:
        raise CertError(f"{cert.source} has no complete certificate. Copy the file again")
    private_key = private_key_in(key.text)
    if private_key is None:
        raise CertError(f"{key.source} has no private key. Copy the file again")
    if "ENCRYPTED" in private_key:
        raise CertError(
            f"{key.source} is encrypted, and synod cannot ask for a password. Store the key decrypted, with mode 600"
        )
    # A certificate in the key's file goes first, so that `synod install` can replace both with one rename.
    text = "".join([private_key, *whole_chain(key), *chain])
    try:
        with secret_as_file(text) as path:
            context.load_cert_chain(path)
    except ssl.SSLError as broken:
        if broken.reason == "KEY_VALUES_MISMATCH":
            raise CertError(
                f"{key.source} does not belong to {cert.source}. Copy both files from the same place"
            ) from broken
        raise CertError(f"{cert.source} or {key.source} is corrupted. Copy both files again") from broken

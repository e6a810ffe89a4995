"""Certificates: TLS contexts for replicas and clients, and issuing with `openssl`.

`load` reads the three files of a replica and returns its TLS contexts. It refuses files that the other side of a
connection would refuse, with an error that says what to do. `explain` turns a failed handshake into such an error text.

Issuing the certificates of a cell needs the `openssl` command; using certificates needs only Python's `ssl`. `self_signed`
makes the certificate of a service's instance inside the process.
"""

from __future__ import annotations

from ._bundle import BACKUP, DATA_DIR, MOVES, SHARED, Bundle, Machine, backup_in, unpacked
from ._explain import explain
from ._files import Pem, add_certificate, certificates_in, closing, read_pem
from ._greet import CertError
from ._identity import Files, Identity, demand_host, expires_soon, load, names_of, replica_uri
from ._issue import Pair, Request, checked_host, checked_name, inherit, issue, write_file
from ._login import client_context, validity_of_login
from ._self_signed import self_signed
from ._subject import subject_in, subject_of

__all__ = [
    "BACKUP",
    "DATA_DIR",
    "MOVES",
    "SHARED",
    "Bundle",
    "CertError",
    "Files",
    "Identity",
    "Machine",
    "Pair",
    "Pem",
    "Request",
    "add_certificate",
    "backup_in",
    "certificates_in",
    "checked_host",
    "checked_name",
    "client_context",
    "closing",
    "demand_host",
    "expires_soon",
    "explain",
    "inherit",
    "issue",
    "load",
    "names_of",
    "read_pem",
    "replica_uri",
    "self_signed",
    "subject_in",
    "subject_of",
    "unpacked",
    "validity_of_login",
    "write_file",
]

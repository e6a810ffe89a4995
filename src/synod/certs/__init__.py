"""TLS certificates: loading them into `ssl` contexts, diagnosing problems, and issuing them.

`load` reads a replica's three files (CA, certificate and key) and returns its TLS contexts. It rejects files that the other
side of a connection would reject, with an error that says what to do. `explain` does the same for a failed handshake. `Bundle`
is the directory that `synod init` creates, with a cell's certificate authority (CA) and a file for each machine.
`Keyring` issues the certificates of a cell that has a `Secret` instead of that directory.

Using certificates needs only Python's `ssl`. `issue` and `self_signed` import the `cryptography` package when they are called.
"""

lazy from synod.runtime.durable import inherit, write_file

lazy from ._bundle import (
    BACKUP,
    DATA_DIR,
    HTTP_PORT,
    MOVES,
    PEER_PORT,
    SHARED,
    Bundle,
    Machine,
    backup_in,
    unpacked,
    write_user,
)
lazy from ._errors import CertError
lazy from ._explain import explain
lazy from ._files import add_certificate, closing, read_pem, read_secret
lazy from ._identity import Files, Identity, demand_host, expires_soon, load, names_of, replica_uri
lazy from ._issue import Pair, Request, checked_host, checked_name, issue, self_signed
lazy from ._keyring import OPERATOR_SUBJECT, Keyring, find_keyring, fingerprint_in, require_keyring
lazy from ._login import client_context, validity_of_login
lazy from ._pem import Pem, certificates_in, private_key_in, whole_chain
lazy from ._secret import NEW_CELL_WITHIN_S, SECRET, SECRET_FILE, Secret, is_older, is_superseded, parse_secrets
lazy from ._site import SiteId, site_in
lazy from ._subject import subject_in, subject_of

__all__ = [
    "BACKUP",
    "DATA_DIR",
    "HTTP_PORT",
    "MOVES",
    "NEW_CELL_WITHIN_S",
    "OPERATOR_SUBJECT",
    "PEER_PORT",
    "SECRET",
    "SECRET_FILE",
    "SHARED",
    "Bundle",
    "CertError",
    "Files",
    "Identity",
    "Keyring",
    "Machine",
    "Pair",
    "Pem",
    "Request",
    "Secret",
    "SiteId",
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
    "find_keyring",
    "fingerprint_in",
    "inherit",
    "is_older",
    "is_superseded",
    "issue",
    "load",
    "names_of",
    "parse_secrets",
    "private_key_in",
    "read_pem",
    "read_secret",
    "replica_uri",
    "require_keyring",
    "self_signed",
    "site_in",
    "subject_in",
    "subject_of",
    "unpacked",
    "validity_of_login",
    "whole_chain",
    "write_file",
    "write_user",
]

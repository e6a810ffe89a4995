"""Issues the certificates of a cell from its secrets, in memory.

Every machine derives the same CA key from a secret, and signs a CA certificate with it. These certificates differ in their
bytes, but have one subject and one key, which is all that TLS compares. The subject contains the secret's fingerprint, so a
certificate shows which secret issued it. Every other key is random, and stays on the machine that drew it.

Certificates of machines are valid from 1970 and never expire, so no clock can stop a cell. An expiry date would protect
little, because these keys are stored next to the secret that can issue new ones. Rotating the secret revokes them.
"""

import os
import re
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Final

from synod.base import ConfigError
from synod.runtime.durable import sync_input

from ._errors import CertError
from ._files import read_pem
from ._identity import Files, demand_host, load, replica_uri
from ._issue import LOOPBACK_NAMES, Pair, Request, issue, issue_forever
from ._login import client_context
from ._pem import Pem, certificates_in
from ._secret import SECRET, SECRET_FILE, Secret, secrets_in
from ._site import SiteId
from ._subject import issuer_in

_ORGANIZATION: Final = "synod"
"""The same for every secret, so that subjects in ACLs stay valid when the secret is rotated."""
_OPERATOR: Final = "admin"
_INSTANCES: Final = "instances"

OPERATOR_SUBJECT: Final = f"CN={_OPERATOR},O={_ORGANIZATION}"
"""The entry for `auth.operators` in a replica's config."""

_CA_NAME: Final = "secret {fingerprint}"
_CA_SUBJECT: Final = re.compile(f"CN={_CA_NAME.format(fingerprint='([0-9a-f]{8})')},O={_ORGANIZATION}")
_CACHED_MAX: Final = 8
"""Secrets whose CA and operator's login a process keeps. A process has two secrets during a rotation, and otherwise one."""


@dataclass(frozen=True, slots=True)
class Keyring:
    """The secrets of a machine. The first one signs, and all are trusted, which lets a cell rotate its secret.

    Args:
        secrets: at least one.
    """

    secrets: tuple[Secret, ...]

    @property
    def signer(self) -> Secret:
        """The secret that signs. It has the `fingerprint` for messages, and the `cell_id` of a new cell."""
        return self.secrets[0]

    @property
    def rotates_to(self) -> str:
        """The fingerprint of the newest secret during a rotation; empty if all secrets have one CA."""
        if len({secret.fingerprint for secret in self.secrets}) == 1:
            return ""
        return max(self.secrets, key=lambda secret: secret.made).fingerprint

    def may_create_cell(self, now: float) -> bool:
        """Whether empty machines may create a cell. Several secrets never may: they mean that a cell is rotating its secret."""
        return len(self.secrets) == 1 and self.signer.may_create_cell(now)

    @property
    def authorities(self) -> str:
        """The CA certificates of all secrets, as the content of `ca.pem`."""
        return "".join(_authority(secret).cert for secret in self.secrets)

    def issue_replica(self, cell_id: str, replica_id: int, hosts: Sequence[str]) -> Pair:
        """Issue a replica's certificate, for these names of its machine and for loopback.

        Raises:
            UserError: a host is neither a host name nor an IP address.
        """
        names = list(dict.fromkeys([*hosts, *LOOPBACK_NAMES]))
        request = Request(f"replica-{replica_id}", _ORGANIZATION, "replica", [replica_uri(cell_id, replica_id)], names)
        return issue_forever(request, signer=_authority(self.signer))

    def has_issued_replica(self, files: Files, cell_id: str, replica_id: int, host: str) -> bool:
        """Whether a machine's own files are as good as new ones from `authorities` and `issue_replica`."""
        try:
            names = load(files).names
            demand_host(files, host)
            own = certificates_in(read_pem(files.cert).text)
            trusted = certificates_in(read_pem(files.ca).text)
        except CertError:
            return False
        issuers = [fingerprint_in(ssl.PEM_cert_to_DER_cert(cert)) for cert in (*own, *trusted)]
        expected = [secret.fingerprint for secret in (self.signer, *self.secrets)]
        return issuers == expected and names == {replica_uri(cell_id, replica_id)}

    def issue_site(self, site: SiteId) -> Pair:
        """Issue the certificate of an edge site's replica, which listens on loopback. The site's instances log in with it.

        It has the subject of `issue_instances`, so that an application's ACLs hold at the site too.
        """
        request = Request(_INSTANCES, _ORGANIZATION, "replica", [site.uri], LOOPBACK_NAMES)
        return issue_forever(request, signer=_authority(self.signer))

    def issue_instances(self) -> Pair:
        """Issue the login of a machine's instances, which is not an operator's."""
        return issue_forever(Request(_INSTANCES, _ORGANIZATION, "user"), signer=_authority(self.signer))

    def issue_user(self, name: str, *, days: int) -> Pair:
        """Issue a certificate for a person or a program that does not get the secret.

        Raises:
            UserError: the name is not allowed in a certificate.
        """
        return issue(Request(name, _ORGANIZATION, "user"), signer=_authority(self.signer), days=days)

    @property
    def operator(self) -> Pair:
        """An operator's login. It is issued once in each process."""
        return _operator(self.signer)

    def context(self) -> ssl.SSLContext:
        """Return a client's TLS context with the operator's login. It is shared, so do not change it."""
        login = self.operator
        return client_context(Pem(self.authorities, SECRET), (Pem(login.cert, SECRET), Pem(login.key, SECRET)))


def find_keyring(variables: Mapping[str, str] = os.environ) -> Keyring | None:
    """Return the secrets of `SYNOD_SECRET` or `SYNOD_SECRET_FILE`; None if both variables are unset or empty.

    Raises:
        ConfigError: both variables are set, the file cannot be used, or a secret is not complete.
    """
    found = secrets_in(variables)
    return Keyring(found) if found else None


def require_keyring(needed_by: str, variables: Mapping[str, str] = os.environ, *, sync: bool = False) -> Keyring:
    """Like `find_keyring`, for something that cannot work without a secret, such as `--join`.

    A machine with data passes `sync`. Its secret's file may have been copied a moment ago, and a power failure must not
    leave the data without the secret.

    Raises:
        ConfigError: there is no secret, or it cannot be used.
    """
    keyring = find_keyring(variables)
    if keyring is None:
        state = next((f"{name} is empty" for name in (SECRET, SECRET_FILE) if name in variables), "none is set")
        raise ConfigError(
            f"{needed_by} needs the cell's secret, but {state}. Set {SECRET} or {SECRET_FILE}, with the same secret "
            "on every machine. For a new cell, make the secret once with `synod secret`."
        )
    if sync and (file := variables.get(SECRET_FILE)):
        sync_input(Path(file))
    return keyring


def fingerprint_in(certificate: bytes) -> str | None:
    """Return the fingerprint of the secret that issued a DER certificate; None if no secret did.

    Anyone can write any issuer into a certificate, so never authenticate a peer by the result.
    """
    found = _CA_SUBJECT.fullmatch(issuer_in(certificate))
    return None if found is None else found[1]


@lru_cache(maxsize=_CACHED_MAX)
def _authority(secret: Secret) -> Pair:
    request = Request(_CA_NAME.format(fingerprint=secret.fingerprint), _ORGANIZATION, "ca")
    return issue_forever(request, signer=None, key_seed=secret.ca_seed)


@lru_cache(maxsize=_CACHED_MAX)
def _operator(secret: Secret) -> Pair:
    return issue_forever(Request(_OPERATOR, _ORGANIZATION, "user"), signer=_authority(secret))

"""`Login`: where a client connects and as whom, from its arguments and the user's `Credentials`."""

import ssl
from collections.abc import Iterable
from pathlib import Path
from typing import Literal

from synod.base import ConfigError
from synod.client._arguments import credential_pairs
from synod.client.protocol._hosts import LOCAL, is_local, parse_one_host
from synod.client.protocol._session import Session

from . import _in_process
from ._clock import is_simulated
from ._credentials import Credentials, find_credentials
from ._driver import Context


class Login:
    """The login of one client. The arguments are those of `Cell`, and each one overrides the user's credentials.

    Attributes:
        first_hosts: the addresses with which the client starts.
        preferred: the address to try first.
        auth: the schemes and credentials to send on each connection.
        tls: None for plaintext.
        credentials: from `client.toml` and the environment, unless the client ignores them.
        token_file: if set, the client outlives the revocation of its token, and waits for a new one in this file.

    Raises:
        ConfigError: no cell is configured, or the user's credentials cannot be used.
    """

    def __init__(
        self,
        hosts: str | None,
        *,
        auth: Iterable[tuple[str, str | bytes]],
        tls: ssl.SSLContext | Literal[False] | None,
        prefer: str | None,
    ) -> None:
        self.auth = credential_pairs(auth)
        self.tls: Context = tls or None
        self.preferred = None if prefer is None else parse_one_host(prefer, "prefer")
        self.credentials: Credentials | None = None
        self.token_file: Path | None = None
        self._has_token = False  # `auth` comes from the credentials
        if tls is not False and not is_simulated():
            self.credentials = credentials = find_credentials(hosts)
            hosts, self.preferred = credentials.named, self.preferred or credentials.preferred
            if tls is None and credentials.has_tls:
                self.tls = credentials.tls
            if not self.auth:
                self.auth = credential_pairs(credentials.auth(has_tls=self.tls is not None))
                self._has_token = bool(self.auth)
                self.token_file = credentials.replaceable_token_file
        if hosts is None and _in_process.is_replaced():
            hosts = LOCAL
        if hosts is None:
            raise ConfigError(
                "no cell is configured. Set SYNOD_CELL or SYNOD_CONFIG, or pass the addresses, as in "
                "connect('127.0.0.1:2181'). For development in a single process, set SYNOD_CELL=local."
            )
        self.first_hosts = hosts
        if is_local(hosts):
            self.credentials, self.tls = None, None

    def renew_token(self, session: Session) -> None:
        """Give a session the token that the credentials have now, unless the program has passed its own `auth`."""
        if self.credentials is not None and self._has_token:
            renewed = credential_pairs(self.credentials.auth(has_tls=self.tls is not None))
            for (scheme, before), (_, now) in zip(self.auth, renewed, strict=True):
                session.renew_auth(scheme, before, now)
            self.auth = renewed

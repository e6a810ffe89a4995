"""Finds the default cell and the credentials of an application in `client.toml` and in environment variables.

    cell = "db1.example.com:2181,db2.example.com:2181"
    ca = "ca.pem"           # a path relative to this file, or PEM text; enables TLS
    cert = "app.pem"        # likewise, with its key
    key = "app.key"
    user = "app"            # or a name with a token
    token = "..."
    prefer = "db1.example.com:2181"     # the replica to try first
    edge = "store-17"       # written by `synod run --edge`; see `is_at_edge`

Arguments override variables, and variables override the file. The cell's secret, in `SYNOD_SECRET` or
`SYNOD_SECRET_FILE`, is an operator's login. It replaces the credentials of the user's default `client.toml`. It yields to
credentials that `SYNOD_CONFIG` or other variables select, so a program that was given fewer rights never gets more from a
secret that it has inherited.

Without a file or variables, the client uses neither credentials nor TLS. A file or variable that exists but specifies no
cell is an error, because the cause is usually a failed template or a missing secret.

If no cell is configured at all, `manage.py synod_jobs` and Celery beat exit with `ConfigError`. APScheduler's `Once`
runs no jobs, and logs the error for each run. `migrate_once` fails only if a migration is pending, because it does not
contact the cell otherwise. `KeyedRequests`, `Registration`, `Transport` and the recipes are passed a client, so they
have no fallback.

`Service` falls back to the private cell of its directory, or to an in-process cell, and logs that at startup. The other
clients of a process follow its service into the private cell: see `_in_process`. `DistributedSystem` and
`AsyncDistributedSystem` use an in-process cell, and warn at the first use of a lock. Named nodes form that cell themselves, and warn
unless the program runs in a terminal.
"""

import contextlib
import logging
import os
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache
from pathlib import Path
from typing import Final

from synod.base import Address, ConfigError, is_loopback, parse_toml, shortened, text_of
from synod.client.protocol._hosts import is_local, parse_hosts, parse_one_host, split_chroot
from synod.runtime.files import read_stream
from synod.runtime.platform import is_world_readable
lazy from synod.certs import (
    Pem,
    client_context,
    closing,
    read_pem,
    read_secret,
    require_keyring,
    validity_of_login,
    whole_chain,
)

_log = logging.getLogger("synod.client")

_NO_FILE: Final = (Path(os.devnull), Path("/dev/null"))
"""The values of SYNOD_CONFIG that only turn off the user's own file."""

CONFIG: Final = "SYNOD_CONFIG"
TOKEN_FILE: Final = "SYNOD_TOKEN_FILE"  # noqa: S105 -- the name of a variable
_VARIABLES: Final = {
    "cell": "SYNOD_CELL",
    "ca": "SYNOD_CA",
    "cert": "SYNOD_CERT",
    "key": "SYNOD_KEY",
    "user": "SYNOD_USER",
    "prefer": "SYNOD_PREFER",
}
_JOIN: Final = "SYNOD_JOIN"
"""The list of `synod run --join`, which names the cell if `SYNOD_CELL` does not."""
_SYSTEMD_COPIES: Final = "CREDENTIALS_DIRECTORY"
"""Names the directory into which `LoadCredential=` copies files when a unit starts."""
_SECRETS: Final = ("SYNOD_SECRET", "SYNOD_SECRET_FILE")
"""As in `synod.certs`, which most clients need not import."""
_LOGIN_KEYS: Final = frozenset({"ca", "cert", "key", "user", "token"})
_KEYS: Final = ("cell", "ca", "cert", "key", "user", "token", "prefer", "edge")
_PEM: Final = "-----BEGIN "


@dataclass(frozen=True, slots=True)
class _Setting:
    """One value, the directory for relative paths, the name of its source for messages, and the file that holds it."""

    value: str = field(repr=False)
    base: Path
    source: str
    file: Path | None = None

    @property
    def is_pem(self) -> bool:
        """Whether the value is the text of a certificate or key, and not the path of a file."""
        return _PEM in self.value

    @property
    def path(self) -> Path:
        """The file that the value names."""
        return self.base / Path(self.value).expanduser()


class Credentials:
    """The credentials for a cell. Their files are read immediately, and `tls` reloads them when they change.

    Args:
        hosts: the cell's addresses; None uses those of the settings, if they have any.
        path: of `client.toml`, if there is one.
        read: returns the present settings.

    Attributes:
        hosts: the cell's addresses; None if none are named.
        is_local: whether the cell is `local`, the cell inside this process. `hosts` is None then.
        named: the cell as it was named, which may be `local`; None if none is named.
        preferred: the replica that a client tries first, if it is among the cell's addresses; None for any.

    Raises:
        ConfigError: something is missing or cannot be used.
    """

    def __init__(self, hosts: str | None, path: Path | None, read: Callable[[], Mapping[str, _Setting]]) -> None:
        self._path = path
        self._read = read
        self._settings = settings = read()
        self._names_hosts = hosts is None
        named = settings.get("cell")
        self.named = hosts if hosts is not None or named is None else named.value
        self.is_local = is_local(self.named)
        self.hosts = None if self.is_local else self.named
        prefer = settings.get("prefer")
        self.preferred = None if prefer is None else parse_one_host(prefer.value, prefer.source)
        self._context: ssl.SSLContext | None = None
        self._read_from: object = None
        for one, other in (("cert", "key"), ("key", "cert"), ("cert", "ca"), ("user", "token"), ("token", "user")):
            if one in settings and other not in settings:
                raise ConfigError(
                    f"{settings[one].source} is set, but `{other}` is missing. The credentials need both."
                )
        self.tls()

    @property
    def has_tls(self) -> bool:
        """Whether connections use TLS."""
        return "ca" in self._settings

    @property
    def is_from_secret(self) -> bool:
        """Whether this is the operator's login that the cell's secret gives."""
        return self.has_tls and self._settings["ca"].source in _SECRETS

    def tls(self) -> ssl.SSLContext | None:
        """Return the context for the next connection, or None for plain text.

        Raises:
            ConfigError: a file cannot be used, and no earlier version of it could.
        """
        if not self.has_tls:
            return None
        state = self._state()
        if self._context is None or state != self._read_from:
            if self._context is not None:
                self.renew()
            try:
                self._context, self._read_from = self._make_context(), state
            except ConfigError:
                if self._context is None:
                    raise  # else the files may be in the middle of a copy: use their earlier content
        return self._context

    def renew(self) -> None:
        """Read the settings again, for the next connection: the file may have another token, or other addresses.

        The earlier ones stay while it cannot be read, as in the middle of a copy, and where the program has changed its
        variables since. No setting is ever dropped, so that a client with TLS never goes on without.
        Another chroot is another environment, which a running client never moves to.
        """
        with contextlib.suppress(ConfigError):
            self.reload()

    def reload(self) -> None:
        """Do as `renew`, but raise `ConfigError` with the reason if the earlier settings stay."""
        before, settings = self._settings, self._read()
        for key, old in before.items():
            if key not in settings or settings[key].source != old.source:
                raise ConfigError(f"{old.source} is missing or overridden now. Restore it, or restart the program.")
        if self._names_hosts and "cell" in before and before["cell"].source not in (_VARIABLES["cell"], _JOIN):
            renewed = settings["cell"].value
            parse_hosts(renewed)
            if is_local(renewed) or split_chroot(renewed)[1] != split_chroot(before["cell"].value)[1]:
                raise ConfigError(
                    f"{before['cell'].source} names another chroot or `local` now. Correct it, or restart the program."
                )
            self.hosts = self.named = renewed
        self._settings = settings

    @property
    def replaceable_token_file(self) -> Path | None:
        """The token's file, if it can get another token while the program runs. A pipe or systemd's copy cannot."""
        token = self._settings.get("token")
        path = None if token is None else token.file
        if path is None or not os.path.isfile(path):  # noqa: PTH113 -- `Path.is_file` can raise
            return None
        copies = os.environ.get(_SYSTEMD_COPIES)
        return None if copies and path.is_relative_to(copies) else path

    def _state(self) -> object:
        """Return a value that changes whenever a file does, also when it is replaced, or gets another mode or owner."""
        named = [self._settings[key] for key in ("ca", "cert", "key") if key in self._settings]
        paths = [setting.path for setting in named if not setting.is_pem]
        if self._path is not None:
            paths.append(self._path)
        return named, [_stat(path) for path in paths]  # a rotated secret changes the settings themselves

    def _make_context(self) -> ssl.SSLContext:
        ca, cert, key = (self._pem(name) for name in ("ca", "cert", "key"))
        assert ca is not None
        return client_context(ca, None if cert is None or key is None else (cert, key))

    @property
    def authorities(self) -> str | None:
        """The trusted CA certificates as PEM, without whatever else their file holds, such as a key; None without TLS."""
        known = self._pem("ca")
        return None if known is None else "".join(whole_chain(known))

    @property
    def validity(self) -> tuple[datetime, datetime] | None:
        """When the user's certificate begins to be valid, and when it expires; None without one."""
        ca, cert, key = (self._pem(name) for name in ("ca", "cert", "key"))
        return None if ca is None or cert is None or key is None else validity_of_login(cert, key, ca)

    def _pem(self, key: str) -> Pem | None:
        setting = self._settings.get(key)
        if setting is None:
            return None
        if setting.is_pem:
            return Pem(setting.value, setting.source)
        return read_pem(setting.path, is_secret=key == "key")

    def auth(self, *, has_tls: bool) -> list[tuple[str, str]]:
        """Return the name and token as pairs for `Cell`, if there are any.

        Raises:
            ConfigError: the token would be sent to another machine without encryption.
        """
        if "user" not in self._settings:
            return []
        user, token = self._settings["user"].value, self._settings["token"].value
        if not has_tls and self.hosts is not None and not all(is_loopback(at.host) for at in parse_hosts(self.hosts)):
            raise ConfigError(
                f"refusing to send the token of {user} over an unencrypted connection. Set `ca` in client.toml, or "
                "SYNOD_CA, to enable TLS."
            )
        return [("digest", f"{user}:{token}")]


def find_credentials(hosts: str | None = None, *, ignore_secret: bool = False) -> Credentials:
    """Return the login from the variables and `client.toml`.

    If `hosts` is on this machine and is not the cell that they name, it is another cell, such as one for tests. Then
    the login does not apply.

    Args:
        hosts: the cell that the program names; None uses the cell of the variables or the file.
        ignore_secret: behave as if no secret were set.

    Raises:
        ConfigError: a value cannot be used, or a file or variable is there and names no cell. The message says which.
    """
    cell = os.environ.get(_VARIABLES["cell"]) if hosts is None else hosts
    if is_local(cell):
        return Credentials(cell, None, dict)
    secret = None if ignore_secret else secret_variable()
    path = credentials_file()
    if path in _NO_FILE:
        path = None

    def read() -> dict[str, _Setting]:
        found, variables = {} if path is None else _settings_in(path), _variables()
        named = {**found, **variables}.get("cell")
        asked = hosts if hosts is not None or named is None else named.value
        for settings in (found, variables):
            own = settings.get("cell")
            if own is not None and asked is not None and _is_other_cell_here(asked, own.value):
                settings.clear()
        chosen = {**found, **variables} if os.environ.get(CONFIG) else variables
        is_other_cell = named is not None and asked is not None and _is_other_cell_here(asked, named.value)
        if secret is None or is_other_cell or is_local(asked) or not _LOGIN_KEYS.isdisjoint(chosen):
            return {**found, **variables}
        return {key: found[key] for key in found.keys() - _LOGIN_KEYS} | variables | _login_from_secret()

    login = Credentials(hosts, path, read)
    if login.named is None:
        _refuse_empty_sources(path, secret)
    elif path is not None and os.environ.get(CONFIG) and hosts is None and not _settings_in(path):
        _warn_of_empty_file(path)
    return login


def _refuse_empty_sources(path: Path | None, secret: str | None) -> None:
    """Refuse a file or variable that was meant to name the cell: a default cell would split the processes silently."""
    if path is not None:
        raise ConfigError(
            f'the client config file {path} specifies no cell. Add `cell = "host:port,..."` to the file, or set '
            "SYNOD_CELL. If a template or a secret should have filled the file, check that it did."
        )
    if secret is not None:
        raise ConfigError(
            f"{secret} is set, but no cell is named. Set SYNOD_CELL to the cell's machines, as in SYNOD_CELL=a,b,c, or "
            f"pass them to `synod run` with --join. To work without that cell, unset {secret}."
        )
    for name in (_VARIABLES["cell"], _JOIN, CONFIG):
        if os.environ.get(name) == "":
            what = (
                "the path of a client config file"
                if name == CONFIG
                else "the cell's addresses, or to `local` for development"
            )
            raise ConfigError(f"{name} is set, but empty, so no cell is configured. Set it to {what}.")


def secret_variable() -> str | None:
    """Return the name of the variable that holds the cell's secret or its path; None if there is no secret."""
    return next((name for name in _SECRETS if os.environ.get(name)), None)


def _login_from_secret() -> dict[str, _Setting]:
    """Return an operator's login, which is issued in memory."""
    keyring = require_keyring("this login")
    texts = {"ca": keyring.authorities, "cert": keyring.operator.cert, "key": keyring.operator.key}
    return {key: _Setting(text, Path(), _SECRETS[0]) for key, text in texts.items()}


@cache  # once for each file
def _warn_of_empty_file(path: Path) -> None:
    _log.warning(
        "the client config file %s is empty, so only the SYNOD_ variables apply. Fill the file, or unset %s.",
        path,
        CONFIG,
    )


def credentials_in(path: Path) -> Credentials:
    """Return the login from one file, and ignore the variables.

    Raises:
        ConfigError: it cannot be used.
    """
    if not _settings_in(path):
        raise ConfigError(
            f"the client config file {path} is empty. Copy it again, or create a new one with `synod user renew`."
        )
    return Credentials(None, path, lambda: _settings_in(path))


def credentials_file() -> Path | None:
    """Return the file that SYNOD_CONFIG names, else the user's `client.toml` if there is one."""
    if named := os.environ.get(CONFIG):
        return Path(named)
    try:
        path = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "synod" / "client.toml"
    except RuntimeError:  # this user has no home
        return None
    return path if os.access(path, os.F_OK) else None


def is_login_file_named() -> bool:
    """Return whether SYNOD_CONFIG names a real file."""
    return bool(os.environ.get(CONFIG)) and credentials_file() not in _NO_FILE


def is_at_edge() -> bool:
    """Return whether this process has the login of an edge site. It then reads the site's replica, and runs no jobs."""
    try:
        return (path := credentials_file()) is not None and _names_site(path)
    except ConfigError:  # a client that needs the file reports this
        return False


@cache  # schedulers ask before every job
def _names_site(path: Path) -> bool:
    return "edge" in _settings_in(path)


def _is_other_cell_here(hosts: str, own: str) -> bool:
    if is_local(hosts) or is_local(own):
        return hosts != own
    asked = parse_hosts(hosts)
    return all(is_loopback(at.host) for at in asked) and not {_usual(a) for a in asked} & {
        _usual(a) for a in parse_hosts(own)
    }


def _usual(address: Address) -> Address:
    return Address("127.0.0.1", address.port) if address.host in ("localhost", "::1") else address


def _settings_in(path: Path) -> dict[str, _Setting]:
    try:
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            document = parse_toml(text_of(read_stream(file)))
    except OSError as failure:
        raise ConfigError(f"the client config file {path} cannot be read: {failure.strerror}") from failure
    except ValueError as broken:
        raise ConfigError(f"the client config file {path} is not valid TOML: {broken}") from broken
    for key, value in document.items():
        if key not in _KEYS:
            raise ConfigError(f"{path}: unknown key {shortened(key)}. Valid keys are {', '.join(_KEYS)}.")
        if not isinstance(value, str) or not value:
            what = (
                "is empty. Fill it in, or delete the line."
                if value == ""
                else f"must be a string, got {shortened(repr(value))}"
            )
            raise ConfigError(f"{path}: {key} {what}")
    if is_world_readable(status) and ("token" in document or _PEM in document.get("key", "")):
        raise ConfigError(
            f"every user can read {path}, which contains a secret. Run `{closing(path, status)}`. For a Kubernetes "
            "Secret, set `defaultMode: 0440` on its volume and `fsGroup` on the pod."
        )
    return {key: _Setting(value, path.parent, f"`{key}` in {path}", path) for key, value in document.items()}


def _variables() -> dict[str, _Setting]:
    found = {key: _Setting(value, Path(), name) for key, name in _VARIABLES.items() if (value := os.environ.get(name))}
    if "cell" not in found and (listed := os.environ.get(_JOIN)):
        found["cell"] = _Setting(listed, Path(), _JOIN)
    if named := os.environ.get(TOKEN_FILE):
        if not {"/", "."} & {*named} and not os.access(named, os.F_OK):  # it may be the token, which must not be shown
            raise ConfigError(
                f"{TOKEN_FILE} must be the path of an existing file. Write the token to a file, and set the variable "
                "to its path."
            )
        token = read_secret(Path(named)).strip()
        if not token:
            raise ConfigError(f"the token file {named} ({TOKEN_FILE}) is empty. Write the token to it.")
        found["token"] = _Setting(token, Path(), TOKEN_FILE, Path(named))
    return found


def _stat(path: Path) -> object:
    try:
        stat = path.stat()
    except OSError:
        return None
    return stat.st_dev, stat.st_ino, stat.st_mtime_ns, stat.st_ctime_ns, stat.st_mode, stat.st_size

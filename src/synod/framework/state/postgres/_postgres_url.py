"""Translates the database URLs of libpq, hosted services and ORMs for asyncpg.

asyncpg knows only some of libpq's parameters, and sends every other one to the server as a setting. Here a parameter is

    passed on    if the driver knows it
    translated   if it is another spelling of something that the driver can do
    ignored      if it only tunes a client. The pool has its own time limits, which also detect a dead connection
    refused      if it asks for a protection that the driver lacks
    a setting    otherwise. The server rejects the names that it does not know

The spellings include SQLAlchemy's `postgresql+psycopg://` and Prisma's `schema=`. `sslrootcert=system`, `ssl=true` and
`sslaccept=strict` mean `sslmode=verify-full`, by default with the system's root certificates, or with `SSL_CERT_FILE`.
The driver has no channel binding, so `channel_binding=require` also becomes `verify-full`, with a warning. A `service`
file is not checked for refused parameters.

`target_session_attrs` is ignored, because only the primary has the current state: see `_postgres_hosts`.

A `+` in a parameter is a space, as for SQLAlchemy and JDBC. libpq keeps the plus sign, so a password is tried both ways.
"""

import configparser
import os
import re
import ssl
from typing import Final, NamedTuple
from urllib.parse import parse_qs, unquote, urlencode, urlsplit

from synod.base import UserError

SCHEME: Final = re.compile(r"(?:jdbc:)?postgres(?:ql)?(?:\+\w+)?://", re.IGNORECASE)

_INVALID: Final = (
    "the database URL is not valid. Write it as postgresql://USER@HOST:PORT/DATABASE?NAME=VALUE, and percent-encode "
    "characters such as @, /, ?, & and # in a user name or password."
)

_SECRETS: Final = ("password", "sslpassword", "oauth_client_secret", "scram_client_key", "scram_server_key")
_FILES: Final = ("sslrootcert", "sslcert", "sslkey", "sslcrl")

_PASSED_ON: Final = frozenset({
    "host", "port", "dbname", "database", "user", "password", "passfile", "service", "application_name", "options",
    "sslmode", *_FILES, "sslpassword", "sslnegotiation", "ssl_min_protocol_version", "ssl_max_protocol_version",
    "krbsrvname", "gsslib",
})  # fmt: skip

_IGNORED: Final = frozenset({
    # libpq
    "tcp_user_timeout", "keepalives", "keepalives_idle", "keepalives_interval", "keepalives_count",
    "client_encoding", "target_session_attrs", "load_balance_hosts", "sslcompression", "sslkeylogfile", "gssdelegation",
    "max_protocol_version",
    # Prisma, SQLAlchemy, JDBC, node-postgres, Rails and Supabase
    "pool_timeout", "socket_timeout", "max_connection_lifetime", "max_idle_connection_lifetime", "statement_cache_size",
    "prepared_statement_cache_size", "async_fallback", "prepareThreshold", "uselibpqcompat", "pool", "supa", "workaround",
})  # fmt: skip

_ALIASES: Final = {
    "ssl": "sslmode",
    "unix_sock": "host",
    "channelBinding": "channel_binding",
    "currentSchema": "search_path",
}
_SSL_MODES: Final = {"true": "verify-full", "1": "verify-full", "false": "disable", "no-verify": "require"}

_UNSUPPORTED: Final[dict[str, tuple[str, ...]]] = {
    "channel_binding": ("disable", "prefer"),
    "gssencmode": ("disable", "prefer"),
    "sslaccept": ("accept_invalid_certs",),
    "sslcertmode": ("allow",),
    "sslsni": ("1",),
    "requiressl": ("0",),
    "min_protocol_version": ("3.0",),
    "replication": ("0", "false", "off", "no"),
    **dict.fromkeys(("require_auth", "requirepeer", "sslcrldir", "sslidentity"), ()),
    **dict.fromkeys(("scram_client_key", "scram_server_key"), ()),
    **dict.fromkeys(("oauth_issuer", "oauth_client_id", "oauth_client_secret", "oauth_scope"), ()),
}
"""Parameters that the driver lacks, each with the values that demand nothing of it."""

_OPTION: Final = re.compile(r"(?<!\S)(?:-c\s*|--)([\w.-]+)=((?:\\.|\S)*)")
"""A setting in the parameter `options`, where a backslash escapes the next character."""


class Address(NamedTuple):
    """One of several hosts."""

    host: str
    port: int


def split_url(url: str) -> tuple[str, list[str]]:
    """Return the host and database of a URL, for messages, and the passwords in it.

    Raises:
        UserError: the URL is malformed, or asks for something that the driver cannot do.
    """
    parsed = DatabaseUrl(url)
    return parsed.address, parsed.passwords


class DatabaseUrl:
    """A parsed URL.

    Attributes:
        address: the host and the database, without credentials.
        passwords: the texts that no message may contain.
        libpq_password: the parameter `password` with its plus signs, or None if it has none.
        settings: for the server.
        warnings: the protections that differ from what the user has asked for.
        is_pooled: whether the URL says that it leads to a connection pooler.
        connections_max: the limit that the URL sets, or None.
        connect_s: `connect_timeout`, or 0.
        addresses: the hosts if there are several, and otherwise none.

    Raises:
        UserError: the URL is malformed, or asks for something that the driver cannot do.
    """

    def __init__(self, url: str) -> None:
        self._login, self._hosts, self._path, query = _split(url)
        secrets = [unquote(self._login.partition(":")[2]), *(text for name in _SECRETS for text in query.get(name, ()))]
        literal = _split(re.sub(r"\?.*", lambda found: found[0].replace("+", "%2B"), url))[3].get("password")
        self.libpq_password = literal[-1] if literal and literal != query["password"] else None
        self.passwords = sorted(filter(None, [*secrets, self.libpq_password]), key=len, reverse=True)
        self.warnings: list[str] = []
        given = {name: ",".join(values) if name == "host" else values[-1] for name, values in query.items()}
        for alias, name in _ALIASES.items():
            if alias in given:
                value = given.pop(alias)
                if given.setdefault(name, value) != value:
                    self.warnings.append(f"the URL has both {alias} and {name}, and only {name} applies.")
        self._translate_tls(given)
        self._translate_hosts(given)
        self._remove_unsupported(given)
        self.address = f"{unquote(self._hosts) or given.get('host', '')}{self._path}" or "the default address"
        self.is_pooled = given.pop("pgbouncer", "") == "true"
        limit = given.pop("connection_limit", None)
        if limit is not None and not re.fullmatch("[1-9][0-9]{0,5}", limit):
            raise UserError("connection_limit in the database URL must be a positive integer.")
        self.connections_max = None if limit is None else int(limit)
        timeout = _effective(given, "connect_timeout").strip()
        given.pop("connect_timeout", None)
        self.connect_s = int(timeout) if timeout.isdecimal() else 0
        self.addresses = self._addresses(given)
        if name := given.pop("fallback_application_name", ""):
            given.setdefault("application_name", name)
        if schema := given.pop("schema", "").replace('"', '""'):
            given.setdefault("search_path", f'"{schema}"')
        options = given.pop("options", "")
        self.settings = {
            name.replace("-", "_"): re.sub(r"\\(.)", r"\1", value) for name, value in _OPTION.findall(options)
        }
        if routing := _OPTION.sub("", options).strip():  # such as Neon's endpoint=ID
            given["options"] = routing
        self.settings |= {name: value for name, value in given.items() if name not in _PASSED_ON | _IGNORED}
        self._parameters = {name: value for name, value in given.items() if name in _PASSED_ON}

    def for_driver(self) -> str:
        """Return the URL for asyncpg. It contains the password, and neither the settings nor `addresses`."""
        hosts = "" if self.addresses else self._hosts
        return f"postgresql://{self._login}@{hosts}{self._path}?{urlencode(self._parameters)}"

    def only_prefers_tls(self) -> bool:
        """Return whether the driver tries TLS first, and then plaintext."""
        return _effective(self._parameters, "sslmode") in ("", "prefer")

    def tls_files(self) -> dict[str, str]:
        """Return the paths of the TLS files, by their parameters. The errors of `ssl` do not name them."""
        return {name: path for name in _FILES if (path := _effective(self._parameters, name))}

    def _translate_tls(self, given: dict[str, str]) -> None:
        if _take(given, "requiressl", "1") and not _requires_tls(given):
            given["sslmode"] = "require"
        if mode := _SSL_MODES.get(given.get("sslmode", "").lower()):
            given["sslmode"] = mode
            if mode == "verify-full":
                _verify_server(given, "ssl=true")
        if _take(given, "sslaccept", "strict"):
            if "sslcert" in given and not given.keys() & {"sslkey", "sslrootcert"}:  # Prisma's name for the root
                given["sslrootcert"] = given.pop("sslcert")
            _verify_server(given, "sslaccept=strict")
        if _take(given, "channel_binding", "require"):
            _verify_server(given, "channel_binding=require")
            self.warnings.append(
                "channel_binding=require is not supported, so sslmode=verify-full protects against interception "
                "instead. Write sslmode=verify-full&sslrootcert=system in its place, or name your own root certificate."
            )
        if _effective(given, "sslrootcert") == "system":
            _verify_server(given, "sslrootcert=system")
        if "sslrootcert" in given and not _effective(_service(given.get("service", "")) | given, "sslmode"):
            given["sslmode"] = "verify-ca"  # the default mode would accept any server, and also plaintext
        if given.keys() & {"sslrootcert", "sslcrl"} and not _requires_tls(given):
            self.warnings.append("sslrootcert and sslcrl have no effect in this sslmode. Set sslmode=verify-full.")

    def _translate_hosts(self, given: dict[str, str]) -> None:
        """Let parameters override the host and the port before the path, as libpq does. asyncpg would ignore them."""
        if addresses := given.pop("hostaddr", ""):
            if _effective(given, "sslmode") == "verify-full" and (self._hosts or "host" in given):
                raise UserError("hostaddr is not supported with sslmode=verify-full. Remove it from the database URL.")
            given["host"] = addresses
        if self._hosts and given.keys() & {"host", "port"}:
            hosts = self._hosts.split(",")
            given.setdefault("host", ",".join(unquote(host.removesuffix(f":{_port(host)}")) for host in hosts))
            if any(map(_port, hosts)):
                given.setdefault("port", ",".join(_port(host) or "5432" for host in hosts))
            self._hosts = ""
        if "host" in given:  # asyncpg needs brackets around an IPv6 address
            hosts = given["host"].split(",")
            given["host"] = ",".join(f"[{host}]" if re.match(r"\w*:\w*:", host) else host for host in hosts)

    def _addresses(self, given: dict[str, str]) -> list[Address]:
        """Pair the hosts with their ports. Both may also come from a service file, or from the environment."""
        given = _service(given.get("service", "")) | given
        hosts = (self._hosts or _effective(given, "host")).split(",")
        if len(hosts) == 1:
            return []
        ports = _effective(given, "port").split(",")
        if len(ports) == 1:
            ports *= len(hosts)
        addresses = []
        try:
            for host, port in zip(hosts, ports, strict=True):
                own = "" if re.match(r"/|\w*:\w*:", host) else _port(host)
                name = host.removesuffix(f":{own}").strip("[]") or "localhost"
                addresses.append(Address(unquote(name) if self._hosts else name, int(own or port or 5432)))
        except ValueError:
            raise UserError("the database URL, or PGPORT, must have one port for all hosts, or one for each.") from None
        return addresses

    def _remove_unsupported(self, given: dict[str, str]) -> None:
        for name, harmless in _UNSUPPORTED.items():
            if name in given:
                if given.pop(name) not in harmless:
                    choices = f", or set it to {' or '.join(harmless)}" if harmless else ""
                    raise UserError(
                        f"the driver, asyncpg, does not support what {name} in the database URL demands. Remove the "
                        f"parameter{choices}. To authenticate the server, use sslmode=verify-full with sslrootcert."
                    )
            elif os.environ.get(_variable(name), "") not in ("", *harmless):  # it may be meant for another program
                self.warnings.append(f"{_variable(name)} is not supported, and has no effect. Use sslmode=verify-full.")


def _split(url: str) -> tuple[str, str, str, dict[str, list[str]]]:
    """Return the login, the hosts, the path and the query. In a malformed URL, any part could belong to a password."""
    if (scheme := SCHEME.match(url)) is None:
        raise UserError(_INVALID)
    rest = url[scheme.end() :]
    several = re.match(r"(?:[^/?#]*@)?([^/?#@]*,[^/?#@]*)(?![^/?#])", rest)  # urlsplit rejects IPv6 addresses in a list
    try:
        parts = urlsplit("//" + (rest[: several.start(1)] + rest[several.end(1) :] if several else rest))
        query = parse_qs(parts.query.strip("&"), strict_parsing=True)
    except ValueError:
        raise UserError(_INVALID) from None
    login, _, hosts = parts.netloc.rpartition("@")
    hosts = several[1] if several else hosts
    # Only a user name may contain an @, as those of Azure and Google do.
    rest = login.partition(":")[2] + parts.path + re.sub("(?:^|&)user=[^&/:]*", "", parts.query) + parts.fragment
    if "@" in rest or "=" in parts.fragment or not all(port.isdigit() for port in map(_port, hosts.split(",")) if port):
        raise UserError(_INVALID)
    return login.replace("@", "%40"), hosts, parts.path, query


def _service(name: str) -> dict[str, str]:
    """Return a section of the service file. The driver reports a file that is malformed."""
    services = configparser.ConfigParser(interpolation=None)
    try:
        if name:
            services.read(os.environ.get("PGSERVICEFILE") or os.path.expanduser("~/.pg_service.conf"))  # noqa: PTH111 -- Path raises without a home
        return dict(services[name])
    except KeyError, configparser.Error:
        return {}


def _port(host: str) -> str:
    return host.rpartition("]")[2].partition(":")[2]


def _variable(name: str) -> str:
    return "PGCONNECT_TIMEOUT" if name == "connect_timeout" else f"PG{name.replace('_', '').upper()}"


def _effective(given: dict[str, str], name: str) -> str:
    """Return a parameter, or else libpq's environment variable for it."""
    return given.get(name) or os.environ.get(_variable(name), "")


def _requires_tls(given: dict[str, str]) -> bool:
    return _effective(given, "sslmode") not in ("", "disable", "allow", "prefer")


def _take(given: dict[str, str], name: str, value: str) -> bool:
    """Remove a parameter if it has this value, and return whether it had."""
    return given.get(name) == value and bool(given.pop(name))


def _verify_server(given: dict[str, str], reason: str) -> None:
    """Demand a certificate for the host's name, by default from an authority that the operating system trusts."""
    if given.get("sslmode") == "disable":
        raise UserError(f"{reason} contradicts sslmode=disable in the database URL. Remove one of them.")
    given["sslmode"] = "verify-full"
    root = _effective(given, "sslrootcert")
    if root == "system" or not (root or os.path.exists(os.path.expanduser("~/.postgresql/root.crt"))):  # noqa: PTH110, PTH111 -- Path raises without a home
        if not (bundle := ssl.get_default_verify_paths().cafile):
            raise UserError(
                f"{reason} needs the system's file of root certificates, and there is none. Install ca-certificates, "
                "or name a file in SSL_CERT_FILE or sslrootcert."
            )
        given["sslrootcert"] = bundle

"""The options that limit a user, and the checks that a cell will enforce the limits."""

import asyncio
import functools
import ssl
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import click

from synod.base import UserError
from synod.client._internal import parse_hosts, split_chroot
lazy from synod.core.replica import BACKUP, METRICS, READ, WRITE, Rights

from ._interrupts import run
from ._options import flag, option
from ._output import print_error, report_errors
from ._survey import StatusCredentials, ask, probe_cell

PROBE_S: Final = 2.0
"""How long to wait for a replica to say whether it requires a login."""


class Asked(NamedTuple):
    """The options of `rights_options`."""

    read_only: bool = False
    below: tuple[str, ...] = ()
    backup_only: bool = False
    metrics_only: bool = False
    unlimited: bool = False
    read_write: bool = False
    everywhere: bool = False

    @property
    def is_given(self) -> bool:
        """Whether any of them was used."""
        return any(self)

    def rights(self, hosts: str, before: Rights | None = None) -> Rights | None:
        """Return a user's rights after these options; None for no limits. A limit stays unless an option replaces it.

        Args:
            hosts: of the cell.
            before: the user's rights so far.

        Raises:
            UserError: the options contradict each other or leave the rights open, or a path is unusable.
        """
        self._check(hosts)
        if not self.is_given:
            return before
        if self.unlimited:
            return None
        if self.backup_only or self.metrics_only:
            return Rights(BACKUP if self.backup_only else METRICS)
        if before is not None and before.kind in (BACKUP, METRICS) and not (self._names_kind and self._names_paths):
            raise UserError(
                f"this user {before.describe()}, so these options would widen its rights. Nothing was changed. To give "
                "it access to znodes, pass --read-only or --read-write, and also --below PATH or --everywhere."
            )
        is_reader = self.read_only if self._names_kind or before is None else before.kind == READ
        below = self.below if self._names_paths or before is None else before.below
        try:
            return Rights(READ if is_reader else WRITE, below) if is_reader or below else None
        except ValueError as wrong:
            raise UserError(f"{wrong}. Nothing was changed.") from None

    @property
    def _names_kind(self) -> bool:
        return self.read_only or self.read_write

    @property
    def _names_paths(self) -> bool:
        return bool(self.below) or self.everywhere

    def _check(self, hosts: str) -> None:
        if sum((self._names_kind or self._names_paths, self.backup_only, self.metrics_only, self.unlimited)) > 1:
            raise UserError(
                "--backup-only, --metrics-only and --unlimited cannot be combined with other rights. Nothing was "
                "changed. Create one user for each purpose."
            )
        if (self.read_only and self.read_write) or (self.below and self.everywhere):
            raise UserError(
                "--read-only contradicts --read-write, and --below contradicts --everywhere. Nothing was changed. Pass "
                "at most one option of each pair."
            )
        chroot = split_chroot(hosts)[1]
        for path in self.below:
            if chroot and not f"{path}/".startswith(f"{chroot}/"):
                raise UserError(
                    f"--below takes a path of the whole cell, and {path} is outside the chroot {chroot}. Nothing was "
                    f"changed. Use --below {chroot}{path}, or remove the chroot from the cell's addresses."
                )


def rights_options(command: Callable[..., None]) -> Callable[..., None]:
    """Declare the options that limit a user. The command receives them as `asked`."""

    @flag("--read-only", about="the user may read and watch znodes, but not change them")
    @option("--below", metavar="PATH", multiple=True, about="the user may use only this subtree; can be repeated")
    @flag("--read-write", about="lift --read-only")
    @flag("--everywhere", about="lift --below")
    @flag("--backup-only", about="the user may run `synod backup`, and nothing else")
    @flag("--metrics-only", about="the user may read the replicas' metrics and status, but no znodes")
    @flag("--unlimited", about="the user is restricted only by ACLs")
    @functools.wraps(command)
    def gathered(**given: Any) -> None:  # noqa: ANN401 -- click's
        asked = Asked(*(given.pop(name) for name in Asked._fields))
        command(**given, asked=asked)

    return gathered


def no_rights_options(command: Callable[..., None]) -> Callable[..., None]:
    """Refuse the options that limit a user with a better message than "no such option", for a client certificate."""

    def refuse(_context: click.Context, parameter: click.Parameter, value: object) -> None:
        if value:
            with report_errors():
                raise UserError(
                    "a client certificate cannot be limited. Nothing was changed. Issue a token instead, with `synod "
                    f"user add NAME {parameter.opts[0]}`."
                )

    for name in ("--read-only", "--below", "--backup-only", "--metrics-only"):
        command = option(name, is_flag=name != "--below", hidden=True, expose_value=False, callback=refuse)(command)
    return command


def describe(rights: Rights | None) -> str:
    """Return a phrase that follows the user's name."""
    return "has no limits" if rights is None else rights.describe()


def document(rights: Rights | None) -> dict[str, object]:
    """Return the rights for JSON."""
    return {"kind": "unlimited", "below": []} if rights is None else {"kind": rights.kind, "below": rights.below}


def warn_unless_login_is_required(hosts: str, authorities: str) -> None:
    """Warn if a replica serves clients without a login, because a limited user could then leave out its token."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # nothing secret is sent
    context.load_verify_locations(cadata=authorities)
    addresses = parse_hosts(hosts)

    async def probe() -> list[str | None]:
        return await asyncio.gather(*(ask(*one, b"synd", PROBE_S, StatusCredentials(context)) for one in addresses))

    answers = zip(addresses, run(probe()), strict=True)
    if open_ones := [str(address) for address, answer in answers if answer and answer.startswith("{")]:
        print_error(
            f"warning: {', '.join(open_ones)} also serves clients without a login, and those clients have no limits. "
            "Remove `required = false` from the [auth] section of each replica's config."
        )
    plain = [
        str(one.address)
        for one in run(probe_cell(hosts, PROBE_S))
        if one.status and (tls := one.status["tls"]) and "clients" in tls["accept_plain"]
    ]
    if plain:
        print_error(
            f"warning: {', '.join(plain)} also serves plaintext clients without a login, and those clients have no "
            'limits. Remove "clients" from `accept_plain` in each replica\'s config.'
        )

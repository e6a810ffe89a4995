"""`synod secret`: create the secret of a cell that uses `--join`, or describe the secret that is set.

Only the secret goes to stdout. No command has an option for a secret, because other users of a machine can read command
lines. A password of the user's own is not accepted, because anyone who has seen a certificate could guess it offline.
"""

import math
import os
import stat
import sys
import time
from typing import Any, Final

import click

from synod.base import UserError
from synod.certs import NEW_CELL_WITHIN_S, Secret, require_keyring
from synod.runtime.platform import is_world_readable

from ._options import Command, Seconds, flag, option

_WORDS: Final = {"always": math.inf, "never": 0.0}
_WITHIN_S_MAX: Final = 100 * 365 * 86_400
"""The longest duration, so that the deadline is a date that every platform can print."""


class _Window(Seconds):
    """A duration with a unit, `always` or `never`. A bare `7` is refused, because its user may mean days."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:  # noqa: ANN401 -- click's
        """Return seconds, or end with a usage error."""
        if value in _WORDS:
            return _WORDS[value]
        seconds = super().convert(value, param, ctx)
        if not str(value).endswith(tuple("smhd")) or seconds > _WITHIN_S_MAX:
            self.fail(f"expected a duration such as 12h or 7d, `always` or `never`, got {value!r}", param, ctx)
        return seconds


@click.command(cls=Command)
@option(
    "--new-cell-within",
    "within_s",
    type=_Window(),
    metavar="DURATION",
    about="how long empty machines may create a cell with this secret, so that a cell that loses all its disks later "
    "does not restart empty; defaults to 7d. Use `always` for a test environment that is wiped on purpose, and `never` "
    "to rotate the secret of an existing cell",
)
@flag("--describe", about="create nothing; print the fingerprint and the deadline of the secret that is set")
@flag(
    "--for-restore",
    about="derive the secret from the one that is set, to restore a backup: the new cell keeps the CA, so the "
    "credentials of all clients stay valid",
)
def secret(within_s: float | None, describe: bool, for_restore: bool) -> None:
    """Create the secret that the machines of a cell share.

    Give it to every machine in SYNOD_SECRET, or in a file that SYNOD_SECRET_FILE names. Keep it as you keep a database's
    password: whoever has it is an operator of the cell. To rotate it, deploy three times: with OLD,NEW, with NEW,OLD, and
    with NEW alone.

    Example: synod secret
    """
    if describe:
        if within_s is not None or for_restore:
            raise UserError("the deadline of an existing secret cannot be changed. Leave out one of the two options.")
        signer, *others = require_keyring("--describe").secrets
        print(_described(signer))
        for other in others:
            print(f"{_described(other)}; trusted, but does not sign")
        return
    present = require_keyring("--for-restore").secrets if for_restore else ()
    make = present[0].for_restore if present else Secret.new
    made = make(time.time(), new_cell_within_s=NEW_CELL_WITHIN_S if within_s is None else within_s)
    print(made.reveal(), flush=True)
    sys.stderr.write(f"{_described(made)}\n")
    if present:
        sys.stderr.write(
            f"it replaces variant {present[0].variant}, which has the same fingerprint. Each run makes another variant, "
            "so give this one to all machines\n"
        )
    if present[1:]:
        sys.stderr.write(
            "it keeps the CA of the first secret only. To finish the rotation, add the others again after the restore\n"
        )
    if _is_output_public():
        sys.stderr.write(
            "every user can read the file with the secret, so synod will refuse it. Run `chmod 600` on it\n"
        )


def _described(one: Secret) -> str:
    if one.deadline == math.inf:
        creates = "can always create a new cell, even after a cell has lost all its disks"
    elif one.deadline == one.made:
        creates = "cannot create a new cell"
    else:
        creates = f"{'can' if time.time() < one.deadline else 'could'} create a new cell until {_utc(one.deadline)}"
    return f"fingerprint {one.fingerprint}, variant {one.variant}, made {_utc(one.made)}; {creates}"


def _utc(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds))


def _is_output_public() -> bool:
    """Whether stdout is redirected to a file that every user can read."""
    try:
        status = os.fstat(sys.stdout.fileno())
    except OSError, ValueError:  # it has no descriptor
        return False
    return stat.S_ISREG(status.st_mode) and is_world_readable(status)

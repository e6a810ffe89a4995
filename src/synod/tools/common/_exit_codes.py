"""The exit codes of the commands.

0      success
1      rejected by the cell
2      usage error
3      the cell is unavailable, or the outcome is unknown
130    interrupted
"""

from typing import Final

from synod.base import (
    BadArguments,
    LocalProtocolError,
    NotApplied,
    OutcomeUnknown,
    UserError,
)

DONE: Final = 0
REFUSED: Final = 1
USER: Final = 2
UNAVAILABLE: Final = 3
INTERRUPTED: Final = 130


def exit_code(error: BaseException) -> int:
    """Return the exit code for an error."""
    if isinstance(error, KeyboardInterrupt):
        return INTERRUPTED
    if isinstance(error, (UserError, BadArguments, LocalProtocolError)):
        # An invalid path or value is a usage error, whether the client or the cell has found it.
        return USER
    if isinstance(error, OutcomeUnknown):
        return UNAVAILABLE
    if isinstance(error, NotApplied):
        # Code -1: no replica was reached.
        return UNAVAILABLE if error.code == -1 else REFUSED
    return UNAVAILABLE

"""The phases of an attempt.

phase         begins when                                 code that runs now
------------  ------------------------------------------  --------------------------------------------------
OPEN          the attempt starts                          joins
SEALED        the response begins, or it is dropped       is outside. A function first waits for the outcome
COMMITTED     the commit has succeeded                    is outside. A function is a transaction of its own
ROLLED_BACK   the attempt fails, is rejected or restarts  is outside. A function fails, so that a leftover
task applies no half
"""

from enum import Enum


class Phase(Enum):
    """An attempt only moves down the table."""

    OPEN = "open"
    SEALED = "sealed"
    COMMITTED = "committed"
    ROLLED_BACK = "rolled back"

    def __init__(self, value: str) -> None:
        self.has_ended = value in ("committed", "rolled back")

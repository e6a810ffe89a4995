"""Detect crontab lines that parse, but do not mean what their author intended.

Any text after five fields is a valid shell command, so a sixth field or a user column would otherwise fail only when the job is
due. A definite mistake raises `UserError`; a probable mistake is returned as a warning.
"""

import os
import re
import shutil
from collections.abc import Mapping
from typing import Final

from synod.base import UserError

_WEEKDAY: Final = r"(?:(?:sun|mon|tue|tues|wed|wednes|thu|thurs|fri|sat|satur)(?:day)?)"
_FIELD: Final = re.compile(rf"(?:[*?]|[0-9]+L?|{_WEEKDAY})(?:[-,/#](?:\*|[0-9]+|{_WEEKDAY}))*|L", re.IGNORECASE)
_SCHEDULED: Final = re.compile(r"[^\s\"']+\s+(?:(?:[0-9*][0-9*,/-]*\s+){2}(?:[\w*?,/#-]+\s+){3}|@[a-z]+\s+)[^\s0-9*?]")
"""A variable's value that continues with a schedule and a command."""

_NAME: Final = re.compile(r"[A-Za-z_][\w.-]*")
_QUOTED: Final = re.compile(r"'[^']*'|\"[^\"]*\"|\s#.*")
_LOOKALIKE: Final = re.compile(
    "[\u00a0\u2000-\u200b\u202f\u2060\u3000\ufeff\u2018\u2019\u201c\u201d]|(?<= )[\u2013\u2014\u2212]"
)
"""What word processors and web pages put in place of spaces, quotes and the dash of an option."""

_USUAL_USERS: Final = frozenset({"root", "www-data", "apache", "daemon", "ubuntu", "ec2-user"})
"""Users of the host that a crontab may come from; a container may not have them."""

_SHELL_WORDS: Final = frozenset(
    "alias builtin case cd command declare echo eval exec exit export false for function if kill let printf pushd pwd read "  # noqa: SIM905 -- more readable than a list
    "readonly set shopt source test time trap true type ulimit umask unset until wait while".split()
)


def check_variable(name: str, value: str) -> list[str]:
    """Return the warnings about a line that sets a variable.

    Raises:
        UserError: the line also has a schedule and a command, which would never run.
    """
    if _SCHEDULED.match(value):
        raise UserError(
            f"everything after {name}= would become the value of that variable; put the variable on a line of its own "
            "before the schedule, or quote its value"
        )
    warnings = _lookalikes(value)
    if name == "MAILTO" and value.strip("\"'"):
        warnings.append(
            "MAILTO has no effect, because `synod cron` sends no mail; the commands write to its own output"
        )
    if name == "PATH" and re.search(r"\$|(?:^|:)~", value):
        warnings.append("a crontab does not expand $ or ~ in PATH; write the full directories")
    return warnings


def check_command(command: str, variables: Mapping[str, str], *, is_system: bool) -> list[str]:
    """Return the warnings about the text after a schedule.

    Args:
        command: that text.
        variables: those that earlier lines have set.
        is_system: whether the file is in a place where cron expects a column with the user.

    Raises:
        UserError: the text starts with something other than the command.
    """
    first, second, *_ = [*command.split(None, 2), ""]
    is_command = first in _SHELL_WORDS or shutil.which(first, path=variables.get("PATH")) is not None
    if _FIELD.fullmatch(first) and not is_command:
        raise UserError(
            f"{first!r} looks like a sixth schedule field, but a crontab has five: minute, hour, day, month and weekday. "
            'Remove the seconds or the year, or run this job with `synod cron "*/2 * * * * *" -- COMMAND`, which takes '
            "the seconds first"
        )
    if re.fullmatch("-[nqs]+", first):
        raise UserError(f"`synod cron` has no options such as {first} before a command; remove it")
    warnings = _lookalikes(command)
    if _NAME.fullmatch(first):
        cure = "remove that column, and start `synod cron` as that user"
        is_user = bool(second) and (first in _USUAL_USERS or os.path.expanduser(f"~{first}") != f"~{first}")  # noqa: PTH111 -- Path raises for unknown users
        if is_user and not is_command:
            raise UserError(f"{first!r} is a user, as in /etc/cron.d, and would be run as the command; {cure}")
        if not is_command:
            warnings.append(
                f"the command {first!r} is not in PATH on this host. If it is a user, as in /etc/cron.d, {cure}"
            )
        elif is_user and (is_system or (second.startswith("/") and shutil.which(second))):
            warnings.append(f"{first!r} is run as the command. If it is meant as the user, as in /etc/cron.d, {cure}")
    if (len(command) - len(command.rstrip("\\"))) % 2:
        warnings.append("a backslash does not continue a line in a crontab; write the command on one line")
    return warnings


def _lookalikes(text: str) -> list[str]:
    found = _LOOKALIKE.search(_QUOTED.sub("", text))
    if found is None:
        return []
    return [
        f"U+{ord(found[0]):04X} is not a plain space, quote or dash, and the shell does not treat it as one; retype it"
    ]

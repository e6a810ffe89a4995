"""Parse a crontab in the format that `crontab -l` prints.

    # comment
    PATH=/usr/local/bin:/usr/bin
    CRON_TZ=Europe/Berlin
    0 3 * * *    ./nightly.sh --full
    @hourly      ./tidy.sh

A line that would run at the wrong time, or run the wrong command, is rejected with its line number. A line that is merely
suspicious gets a warning. Start with `read_crontab`. Ref: crontab(5) of Debian's cron and of cronie, which has CRON_TZ.
"""

import os
import re
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Final

import click

from synod.base import BadArguments, UserError, text_of
from synod.framework.jobs import NeverDue, cron_schedule, is_utc
from synod.runtime.files import FileTooLarge, read_file
from synod.tools.guarded import Entry, time_limit_of

from ._crontab_checks import check_command, check_variable
from ._options import Seconds

BYTES_MAX: Final = 4 * 1024 * 1024
"""Maximum size of a crontab."""

COMMANDS_MAX: Final = 10_000
"""Maximum number of lines with a schedule."""

ASSIGNMENTS_MAX: Final = 1_000
"""Maximum number of lines that set a variable. Each command keeps the variables that apply to it."""

LINE_LENGTH_MAX: Final = 128 * 1024
"""Linux cannot pass a longer argument or variable to a command."""

TIME_LIMIT: Final = "SYNOD_TIME_LIMIT"
"""The variable that sets the time limit for the lines after it."""

_VARIABLE: Final = re.compile(r"([A-Za-z_]\w*)\s*=\s*(.*)")
_FIELDS: Final = 5

type Warn = Callable[[str], object]


def load_crontab(file: str, tz: str | None, *, time_limit: float | None, warn: Warn) -> list[Entry]:
    """Return the commands of a crontab file; see `read_crontab` for the arguments.

    Raises:
        UserError: the file or one of its lines cannot be read, or it has no command.
    """
    path = Path(file)
    try:
        # Like cron, pass the bytes on to the shell whatever the locale is. Job names are UTF-8 on every host.
        text = text_of(read_file(path, BYTES_MAX), "surrogateescape")
    except FileTooLarge:
        raise UserError(
            f"{file} is larger than {BYTES_MAX >> 20} MiB, the limit for a crontab: check that it is the right file"
        ) from None
    except (OSError, ValueError) as failure:
        raise UserError(f"{file} cannot be read: {getattr(failure, 'strerror', None) or failure}") from failure
    is_system = path.absolute().parent.name == "cron.d" or path.absolute() == Path("/etc/crontab")
    try:
        entries = read_crontab(
            text, tz, time_limit=time_limit, is_system=is_system, warn=lambda said: warn(f"{file}: {said}")
        )
    except UserError as mistake:
        raise UserError(f"{file}: {mistake}") from None
    if not entries:
        raise UserError(f"{file} has no command to run: add a line such as `0 3 * * * ./nightly.sh`")
    return entries


def read_crontab(
    text: str,
    tz: str | None,
    *,
    time_limit: float | None = None,
    is_system: bool = False,
    warn: Warn = lambda _: None,
) -> list[Entry]:
    """Return the commands of a crontab.

    The name of a job is its command. A repeated command also gets its schedule, and then a number.

    Args:
        text: of the crontab.
        tz: the time zone where no CRON_TZ applies; None for UTC, with a warning if the host has another zone.
        time_limit: in seconds, where no SYNOD_TIME_LIMIT applies.
        is_system: whether the file is in a place where cron expects a column with the user.
        warn: receives each warning.

    Raises:
        UserError: a line cannot be read.
    """
    reader = _Reader(tz, time_limit, is_system=is_system)
    for number, full in enumerate(re.split(r"\r\n|\r|\n", text), 1):
        line = full.lstrip("\ufeff").strip()  # concatenated files may each start with a byte order mark
        if line and not line.startswith("#"):
            try:
                warnings = reader.read(line, number)
            except (UserError, BadArguments) as mistake:
                raise UserError(f"line {number} cannot be used: {mistake}") from None
            for warning in warnings:
                warn(f"line {number}: {warning}")
    return reader.entries


def zone_warning(schedule: str, local: str | None) -> str | None:
    """Return a warning if a schedule in the default zone, UTC, was probably meant in local time.

    Args:
        schedule: a valid schedule.
        local: the value of `TZ`; None if it is not set.
    """
    if not cron_schedule(schedule).depends_on_zone:
        return None
    if local and not is_utc(local):
        why = f"TZ is {local}"
    elif not local and (time.timezone or time.altzone):
        why = f"this host's time zone is {time.tzname[0]}"
    else:
        return None
    return (
        f"{why}, but schedules are in UTC by default: choose their zone with --tz or CRON_TZ, or confirm with --tz UTC"
    )


class _Reader:
    """Parses a crontab line by line, and keeps the settings that apply to later lines."""

    def __init__(self, tz: str | None, time_limit: float | None, *, is_system: bool) -> None:
        self.entries: list[Entry] = []
        self._default_tz = self._tz = tz
        self._default_limit = self._limit = time_limit
        self._is_system = is_system
        self._variables: dict[str, str] = {}
        self._names: set[str] = set()
        self._repeats: Counter[tuple[str, str]] = Counter()
        self._lines: Counter[str] = Counter()
        self._has_warned_of_zone = False

    def read(self, line: str, number: int) -> list[str]:
        """Read a line that is neither empty nor a comment, and return its warnings."""
        if len(line) > LINE_LENGTH_MAX:
            raise UserError(f"it has more than {LINE_LENGTH_MAX:,} characters; put the command into a script")
        variable = _VARIABLE.fullmatch(line)
        kind, limit = ("variables", ASSIGNMENTS_MAX) if variable else ("commands", COMMANDS_MAX)
        self._lines[kind] += 1
        if self._lines[kind] > limit:
            raise UserError(f"a crontab can have at most {limit:,} lines with {kind}; split the file")
        if variable:
            warnings = check_variable(variable[1], variable[2])
            self._set(variable[1], _unquoted(variable[2]))
            return warnings
        if re.match(r"export\s", line):
            raise UserError("a crontab is not a shell script; write NAME=value without `export`")
        return self._add(line, number)

    def _set(self, name: str, value: str) -> None:
        if name == "CRON_TZ":
            self._tz = value or self._default_tz
            cron_schedule("@daily", self._tz or "UTC")  # report a wrong zone at this line
            return
        if name == TIME_LIMIT:
            try:
                self._limit = time_limit_of(Seconds().convert(value, None, None)) if value else self._default_limit
            except click.BadParameter:
                raise UserError(
                    f"{TIME_LIMIT} must be a duration such as 30m, or 0 for no limit, got {value!r}"
                ) from None
        self._variables = {**self._variables, name: _for_the_system(value)}  # earlier entries share the old one

    def _add(self, line: str, number: int) -> list[str]:
        count = 1 if line.startswith("@") else _FIELDS
        words = line.split(None, count)
        if len(words) <= count:
            raise UserError(f"it has no command after five schedule fields or a name such as @daily: {line[:100]!r}")
        schedule, command = " ".join(words[:count]), _without_escapes(words[count])
        name = self._name(command, schedule)
        try:
            cron_schedule(schedule)
        except NeverDue:  # the usual way to disable a line
            return [f"{schedule!r} is never due, so the line is skipped; comment it out if that is intended"]
        warnings = check_command(command, self._variables, is_system=self._is_system)
        if self._tz is None and not self._has_warned_of_zone:
            about_zone = zone_warning(schedule, self._variables.get("TZ", os.environ.get("TZ")))
            self._has_warned_of_zone = about_zone is not None
            warnings += filter(None, [about_zone])
        self.entries.append(
            Entry(
                name=name,
                schedule=schedule,
                tz=self._tz or "UTC",
                words=(self._variables.get("SHELL") or "/bin/sh", "-c", _for_the_system(command)),
                environment=self._variables,
                time_limit=self._limit,
                line=number,
            )
        )
        return warnings

    def _name(self, command: str, schedule: str) -> str:
        name = command
        while name in self._names:
            repeats = self._repeats[command, schedule] = self._repeats[command, schedule] + 1
            name = f"{command} ({schedule})" if repeats == 1 else f"{command} ({schedule}, {repeats})"
        self._names.add(name)
        return name


def _for_the_system(text: str) -> str:
    """Return the string that the operating system receives as the bytes of the file, in any locale."""
    return os.fsdecode(text.encode(errors="surrogateescape"))


def _unquoted(value: str) -> str:
    return value[1:-1] if len(value) > 1 and value[0] == value[-1] and value[0] in "\"'" else value


def _without_escapes(command: str) -> str:
    r"""Return a command with `%` for `\%`. A plain `%` begins the standard input there, which is refused."""
    if re.search(r"(?<!\\)%", command):
        raise UserError(
            "it has a %, which cron treats as the start of standard input; `synod cron` does not support that. "
            "Write \\% for a percent sign, or put the command into a script"
        )
    return command.replace("\\%", "%")

"""One scheduled command of `synod cron`."""

from dataclasses import dataclass, field


@dataclass(frozen=True, kw_only=True)
class Entry:
    """A command with its schedule.

    Attributes:
        name: the job's name.
        schedule: five fields, or a name such as `@daily`.
        tz: the time zone of the schedule.
        words: the command and its arguments.
        environment: additional variables for the command.
        time_limit: seconds after which a run is stopped; None for no limit.
        line: the line number in the crontab; 0 if the entry comes from the command line.
    """

    name: str
    schedule: str
    tz: str
    words: tuple[str, ...]
    environment: dict[str, str] = field(default_factory=dict)
    time_limit: float | None = None
    line: int = 0

"""Checks the types of the arguments from which users make a schedule. `synod.formats.jobs` computes the ticks."""

from datetime import timedelta

from synod.client._internal import arguments
from synod.formats.jobs import Cron, Every, cron_of, every_of


def cron_schedule(expression: str, tz: str = "UTC") -> Cron:
    """Return the schedule for an expression of a crontab.

    Raises:
        BadArguments: the expression or the time zone is none, or is never due.
    """
    return cron_of(arguments.text(expression, "a schedule"), arguments.text(tz, "a time zone"))


def every_schedule(period: float | timedelta, name: str) -> Every:
    """Return the schedule for a period, in seconds or as a timedelta.

    Raises:
        BadArguments: the period is none, or too short.
    """
    return every_of(period if isinstance(period, timedelta) else arguments.seconds(period, "a period"), name)

"""Converts timestamps without the C library, which on Windows accepts only the years 1970 to 3000."""

from datetime import UTC, datetime, timedelta


def utc_time(seconds: float) -> datetime:
    """Return the time that lies this many seconds after the start of 1970."""
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds)

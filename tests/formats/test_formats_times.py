"""A time is read as its writer meant it, or refused, on every version of Python."""

import time
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from synod import UserError
from synod.formats import UnclearTime, parse_time
from synod.framework.state.admin._lines import _seconds_of
from synod.tools.cli.state._moments import moment_of

NOW = datetime(2027, 1, 31, 12, tzinfo=UTC)


@pytest.fixture(autouse=True)
def in_berlin() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "Europe/Berlin")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "in_utc"),
    [
        ("2027-01-31 14:30", "2027-01-31 13:30"),
        ("2027-01-31 9:30", "2027-01-31 08:30"),
        ("2027-01-31 14", "2027-01-31 13:00"),
        ("2027-01-31 1430", "2027-01-31 13:30"),
        ("20270131T143015.25Z", "2027-01-31 14:30:15.250"),
        ("2027-01-31t14:30:15,123456789z", "2027-01-31 14:30:15.123456"),
        ("2027-W04-7T14:30", "2027-01-31 13:30"),
        ("2027-01-31 24:00", "2027-01-31 23:00"),
        ("2027-01-31", "2027-01-30 23:00"),
        ("2027-01-31 UTC", "2027-01-31 00:00"),
        ("2027-01-31 14:30 -0330", "2027-01-31 18:00"),
        ("2027-01-31 14:30+08", "2027-01-31 06:30"),
        ("2027-01-31 14:30:00 +0100 CET", "2027-01-31 13:30"),
        ("2027-01-31 14:30 EST", "2027-01-31 19:30"),
        ("2026-10-25 02:30+01:00 Europe/Berlin", "2026-10-25 01:30"),
        ("2026-10-25 03:00", "2026-10-25 02:00"),
        ("2027-01-31 14:30:00-05", "2027-01-31 19:30"),
        ("2027-01-31_14:30-05:00", "2027-01-31 19:30"),
        ("2027-01-31T14+02:00", "2027-01-31 12:00"),
        ("2027-01-31T14Z", "2027-01-31 14:00"),
        ("12:30", "2027-01-31 11:30"),
        ("today 23:00", "2027-01-31 22:00"),
        ("today 01:00+14:00", "2027-01-31 11:00"),
        ("yesterday 14:00 Asia/Tokyo", "2027-01-30 05:00"),
    ],
)
def test_a_clear_time_is_read(text: str, in_utc: str) -> None:
    assert parse_time(text, now=NOW).timestamp() == datetime.fromisoformat(f"{in_utc}Z").timestamp()


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        *((f"2027-01-31 {clock}", "colons") for clock in ("14.30", "14,5", "14:30.5", "14.30.15", "9.30 UTC")),
        *((f"2027-01-31{rest}", "") for rest in ("T1430.5", "+02:00", "-14:00", " 14:3", " 930", " 14:30:15:20")),
        *((text, "") for text in ("1430", "14", "yesterday", "UTC", "2027-W04", "01/02/2027 14:30", "2027-01")),
        *(
            (f"2027-01-31_{clock}", "colons")
            for clock in ("14-00", "14-30", "14-00-00", "14_00", "1400-05", "140000-01")
        ),
        *((f"2027-01-31 {clock}", "colons") for clock in ("14-05", "14-0500", "14-05:00", "14-00 UTC", "14:30-00")),
        ("yesterday 09-10", "colons"),
        ("2027-01-31 14:30+05.30", ""),
        ("2027-01-31 14:30+01:75", ""),
        ("2027-01-31 14:00-15:00", "No time zone"),
        ("2027-01-31 24:01", "no such time"),
        ("2027-01-31 14:60", "no such time"),
        ("2027-02-30 14:00", "no such time"),
        ("0001-01-01 00:00+01:00", "no such time"),
        ("2027-01-31 2:30 PM", "24-hour clock"),
        ("2027-01-31 14:30+02:00 UTC", "contradicts"),
        ("2027-01-31 14:30 Etc/GMT+2", "sign"),
        ("2027-07-01 14:30 EST", "daylight saving"),
        ("2027-07-01 14:30 CET", "daylight saving"),
        ("2026-10-25 02:30", "twice"),
        ("2027-03-28 02:30", "skip"),
        ("2026-11-01 01:30 America/New_York", "twice"),
        ("2027-03-14 02:30 America/New_York", "skip"),
        ("23:00", "still to come"),
    ],
)
def test_an_unclear_time_is_refused(text: str, reason: str) -> None:
    with pytest.raises(UnclearTime) as refusal:
        parse_time(text, now=NOW)
    assert reason in str(refusal.value)


@pytest.mark.parametrize(
    "text", ["2027-01-31T14.30Z", "2027-01-31T14-05", "2027-01-31T14:30", "today 14:30Z", "14:30Z", 5, None]
)
def test_an_import_takes_only_a_time_that_is_the_same_everywhere(text: object) -> None:
    with pytest.raises(ValueError, match="due_at must be a time with a zone"):
        _seconds_of({"due_at": text}, "due_at")


def test_the_option_says_how_to_write_the_time() -> None:
    with pytest.raises(UserError, match=r"--at must be a time.*as in 14:30\. Nothing was changed"):
        moment_of("2027-01-31 14.30", NOW)


def test_the_option_warns_that_a_date_alone_is_the_start_of_the_day(capsys: pytest.CaptureFixture[str]) -> None:
    moment_of("2027-01-31", NOW)
    assert "For its end, write '2027-01-31 24:00'" in capsys.readouterr().err

"""`celery beat -S synod` on several hosts: one sends, and another one takes over without sending anything twice."""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import IO, Any

import pytest
from celery import Celery
from celery.exceptions import OperationalError
from celery.schedules import crontab

from _waiting import PATIENCE_S, wait_for, wait_until
from synod.celery import Scheduler
from synod.client import WrongEnvironment
from synod.testing import CellFixture

TESTS = Path(__file__).parents[1]


def messages(directory: Path) -> list[dict[str, Any]]:
    """The headers of all messages that the broker has, in the order of their sending."""
    found = []
    for path in sorted(directory.glob("*.celery.msg"), key=lambda path: path.stat().st_mtime_ns):
        try:
            found.append(json.loads(path.read_bytes())["headers"])
        except ValueError:
            continue  # it is being written
    return found


def senders(directory: Path) -> list[int]:
    return [int(headers["origin"].partition("@")[0].removeprefix("gen")) for headers in messages(directory)]


def start_beat(broker: Path, log: IO[str]) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "celery", "-A", "integrations.celery_app", "beat", "-S", "synod", "--pidfile="]
    return subprocess.Popen(command, cwd=TESTS, env={**os.environ, "BROKER": str(broker)}, stdout=log, stderr=log)


@pytest.mark.slow
async def test_another_beat_takes_over_when_the_leader_dies(tmp_path: Path, synod_cell: CellFixture) -> None:
    """As a user starts it, by the name `synod`. Each message has an id of its own."""
    broker = tmp_path / "broker"
    broker.mkdir()
    with (tmp_path / "log").open("w") as log:
        beats = [start_beat(broker, log) for _ in range(2)]
    try:
        await wait_until(
            lambda: len(messages(broker)) >= 3 or any(beat.poll() is not None for beat in beats),
            "messages of the first leader",
        )
        [leader] = [beat for beat in beats if beat.pid == senders(broker)[0]]
        [other] = [beat for beat in beats if beat is not leader]
        leader.kill()
        leader.wait()
        synod_cell.expire()
        await wait_until(lambda: senders(broker).count(other.pid) >= 3, "messages of the next leader")
        other.terminate()
        assert other.wait(PATIENCE_S) == 0
    finally:
        for beat in beats:
            beat.kill()
            beat.wait()
    of_beats = senders(broker)
    assert of_beats == sorted(of_beats, key=of_beats.index), "one after the other"
    ids = [headers["id"] for headers in messages(broker)]
    assert len(set(ids)) == len(ids)


class Beat(Scheduler):
    """A beat of this process, which notes what it sends and what the cell shows at that moment."""

    def __init__(self, cell: CellFixture) -> None:
        self.sent: list[tuple[str, float]] = []
        self.reader = cell.connect_blocking()
        app = Celery("shop", broker="memory://")
        app.conf.update(beat_schedule={"report": {"task": "report", "schedule": timedelta(milliseconds=1)}})
        super().__init__(app, max_interval=0.01)

    def send_task(self, *_: object, task_id: str, **__: object) -> None:
        record = json.loads(self.reader.get("/jobs/shop/report")[0])
        self.sent.append((task_id, record["due"]))

    def leads(self) -> bool:
        return self._election is not None and self._election.held

    def send(self) -> None:
        """Run until a message goes out."""
        before = len(self.sent)
        while len(self.sent) == before:
            self.tick()


def test_the_cell_knows_of_a_message_before_it_goes_out(synod_cell: CellFixture) -> None:
    """Else a leader that dies right after sending it would make the next one send it again."""
    beat = Beat(synod_cell)
    beat.send()
    beat.send()
    assert beat.sent[1][1] == round(beat.schedule["report"].last_run_at.timestamp(), 3)
    assert beat.sent[0][1] < beat.sent[1][1]
    beat.close()


def test_a_leader_that_was_paused_sends_nothing_twice(
    synod_cell: CellFixture, caplog: pytest.LogCaptureFixture
) -> None:
    """It was about to send when it stopped, and goes on when another one has sent that message."""
    paused, other = Beat(synod_cell), Beat(synod_cell)
    paused.send()
    due = paused.schedule["report"]
    synod_cell.expire(paused._cell)
    other.send()
    before = len(paused.sent)
    paused.reserve(due)
    paused.apply_entry(due)
    assert len(paused.sent) == before
    assert "report was not sent: another beat already sent it" in caplog.text
    other.close()
    paused.send()
    assert paused.sent[-1][1] > other.sent[-1][1]
    paused.close()


def test_a_beat_leads_only_while_it_reaches_the_broker(
    synod_cell: CellFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another host may reach it: at the start, and after a message that could not be sent."""

    def refuse(*_: object, **__: object) -> None:
        raise OperationalError("connection refused")

    cut_off, other = Beat(synod_cell), Beat(synod_cell)
    with monkeypatch.context() as patch:
        patch.setattr(cut_off, "_ensure_connected", refuse)
        with pytest.raises(OperationalError):
            cut_off.tick()
        assert not cut_off.leads()
        other.send()
    monkeypatch.setattr(other, "send_task", refuse)
    for _ in range(100):
        other.tick()
        if not other.leads():
            break
    assert not other.leads()
    cut_off.send()
    other.close()
    cut_off.close()


def test_a_beat_whose_clock_is_ahead_lets_another_one_lead(
    synod_cell: CellFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a message of the future, no beat would send that entry until then."""
    ahead, other = Beat(synod_cell), Beat(synod_cell)
    ahead.send()
    now = ahead.app.now
    monkeypatch.setattr(ahead.app, "now", lambda: now() + timedelta(hours=2))
    assert ahead.tick() > 0
    assert not ahead.leads()
    other.send()
    other.close()
    ahead.close()


def test_a_beat_whose_clock_is_behind_leads_only_until_another_waits(synod_cell: CellFixture, monkeypatch) -> None:
    """It would send nothing until its clock has caught up. But a single beat must keep working."""
    beat = Beat(synod_cell)
    monkeypatch.setattr("synod.client.connection._agreed_time.agreed_time.error_ms", lambda: -7_200_000)
    for _ in range(2):
        beat.send()
    other = synod_cell.connect_blocking().elect("/jobs/shop/.beat")
    with ThreadPoolExecutor() as pool:
        elected = pool.submit(other.acquire, timeout=PATIENCE_S)
        wait_for(lambda: len(other.contenders()) == 2)
        beat.tick()
        assert not beat.leads()
        assert elected.result()
    beat.close()


def test_an_entry_that_was_never_sent_counts_from_the_first_beat(synod_cell: CellFixture) -> None:
    """A daily task is also sent where all beats are restarted twice a day."""
    beats = []
    for _ in range(2):
        beat = Beat(synod_cell)
        beat.app.conf.beat_schedule = {"daily": {"task": "report", "schedule": timedelta(days=1)}}
        beat.schedule = {}
        beat.setup_schedule()
        assert beat.tick() > 0
        beat.close()
        beats.append(beat)
    assert beats[0].schedule["daily"].last_run_at == beats[1].schedule["daily"].last_run_at


def test_an_entry_with_a_new_schedule_begins_with_its_next_time(synod_cell: CellFixture) -> None:
    """If 'at nine' replaces 'at three' at noon, nothing is sent at noon; and a restart forgets no time."""
    now = datetime.now(UTC)
    cell = synod_cell.connect_blocking()

    def deploy(schedule: crontab) -> int:
        beat = Beat(synod_cell)
        beat.app.conf.beat_schedule = {"report": {"task": "report", "schedule": schedule}}
        beat.schedule = {}
        beat.setup_schedule()
        for _ in range(3):
            beat.tick()
        beat.close()
        return len(beat.sent)

    def change(field: str, hours: float) -> None:
        record = json.loads(cell.get("/jobs/shop/report")[0])
        cell.set(
            "/jobs/shop/report", json.dumps({**record, field: (now - timedelta(hours=hours)).timestamp()}).encode()
        )

    earlier, later = now - timedelta(hours=3), now - timedelta(hours=1)
    three, nine = (crontab(minute=at.minute, hour=at.hour) for at in (earlier, later))
    assert deploy(three) == 0
    change("due", 3)
    assert deploy(three) == 0
    assert deploy(nine) == 0
    assert deploy(nine) == 0
    change("since", 2)
    assert deploy(nine) == 1


def sent_by_a_new_beat(cell: CellFixture, entries: dict[str, Any]) -> int:
    """Start a beat with a schedule for each of these names, and count what it sends at once."""
    beat = Beat(cell)
    beat.app.conf.beat_schedule = {name: {"task": "report", "schedule": when} for name, when in entries.items()}
    beat.schedule = {}
    beat.setup_schedule()
    for _ in range(5):
        beat.tick()
    beat.close()
    return len(beat.sent)


def test_the_name_of_an_entry_may_be_any_text(synod_cell: CellFixture) -> None:
    """One name that no path may have would stop all entries."""
    synod_cell.connect_blocking().create("/jobs/shop/report", b'{"due":1,"schedule":"<freq: 1.00 day>"}', makepath=True)
    assert sent_by_a_new_beat(synod_cell, dict.fromkeys(("report", "\N{E-MAIL SYMBOL} mail"), timedelta(days=1))) == 1


@pytest.fixture
def in_tokyo() -> Iterator[None]:
    """The zone of this machine is nine hours ahead of UTC."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "JST-9")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("in_tokyo")
def test_a_time_without_a_zone_is_read_as_celery_reads_it(synod_cell: CellFixture) -> None:
    """With `nowfun=datetime.utcnow` each new leader would send again what was due in the last nine hours."""
    hourly = crontab(minute=(datetime.now(UTC).minute + 30) % 60, nowfun=lambda: datetime.now(UTC).replace(tzinfo=None))
    synod_cell.connect_blocking().create("/jobs/shop/report", b'{"due":1}', makepath=True)
    assert [sent_by_a_new_beat(synod_cell, {"hourly": hourly}) for _ in range(2)] == [0, 0]


def test_an_entry_keeps_the_zone_of_its_nowfun(synod_cell: CellFixture) -> None:
    """Celery 5.4 reads the hours of a crontab in the zone of `last_run_at`: it would send the entry nine hours late."""
    tokyo = timezone(timedelta(hours=9))
    beat = Beat(synod_cell)
    beat.update_from_dict({"report": {"task": "report", "schedule": crontab(0, 3, nowfun=lambda: datetime.now(tokyo))}})
    beat.tick()
    beat.close()
    assert beat.schedule["report"].last_run_at.utcoffset() == timedelta(hours=9)


def test_a_beat_of_another_environment_exits(synod_cell: CellFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    """It would otherwise wait behind staging's beat forever, and send nothing."""
    monkeypatch.setenv("SYNOD_ENV", "staging")
    with contextlib.closing(Beat(synod_cell)) as staging, contextlib.closing(Beat(synod_cell)) as production:
        staging.tick()
        monkeypatch.setenv("SYNOD_ENV", "production")
        with pytest.raises(WrongEnvironment, match="chroot"):
            production.tick()


@pytest.mark.parametrize("chosen", [None, "shop"])
def test_a_common_application_name_gets_a_warning(caplog: pytest.LogCaptureFixture, chosen: str | None) -> None:
    """Many Django projects are called `config`; a setting names this one."""
    app = Celery("config", broker="memory://")
    app.config_from_object({"CELERY_SYNOD_APP": chosen}, namespace="CELERY")
    Scheduler(app).close()
    assert ("Set synod_app" in caplog.text) == (chosen is None)

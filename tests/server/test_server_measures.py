"""Metrics and status tables: each is documented, and reports what has happened."""

import itertools
import json
import re

import pytest
from bench.peers import four_letter_word
from prometheus_client.parser import text_string_to_metric_families
from website import tables

from _cells import STEADY, RealCell, http, paused, synod
from _statuses import peer_with, status_with
from _waiting import wait_for
from synod.admin import silent_members
from synod.base import Ballot
from synod.client import BlockingCell
from synod.core.replica import Note
from synod.server._metrics import FAMILIES, LABELS, Histogram, Measures
from synod.tools.cli._member import show_members
from synod.tools.cli._status import details_table, table

# -- the document ----------------------------------------------------------------------------------------------


def test_the_table_of_metrics_is_that_of_the_code() -> None:
    """The documented metrics have the same names, types, help texts and order as those of the code."""
    rows = re.findall(r"^\| `(synod_\w+?)(?:_total)?` \| (\w+) \| (.*) \|$", tables.metrics(), flags=re.MULTILINE)
    assert [row[:2] for row in rows] == [(name, kind) for name, (kind, _) in FAMILIES.items()]
    assert all(text.startswith(FAMILIES[name][1]) for name, _, text in rows)
    assert set(LABELS) <= set(FAMILIES)


def test_names_follow_the_rules_of_prometheus() -> None:
    """Names use base units, letters and underscores; Prometheus itself adds `_total` to counters."""
    for name, (kind, _) in FAMILIES.items():
        assert re.fullmatch(r"synod(_[a-z]+)+", name), name
        assert not re.search(r"_(total|ms|micros|us|kb|mb|percent)$", name), name
        if kind == "histogram":
            assert name.endswith(("_seconds", "_bytes", "_writes")), name


# -- elections and their reasons -------------------------------------------------------------------------------


def test_an_election_is_reported_with_its_reason() -> None:
    """An election is reported with its reason and duration. The reason is not used again for the next one."""
    measures = Measures(0)
    measures.follows(None, Ballot(0, 0), 5, lambda: 1)
    measures.follows(1, Ballot(1, 1), 1_000, lambda: 2)
    assert measures.elections["start"] == 1
    measures.noted(Note("election", "replica 1 was silent", "silence"), 500_000)
    measures.noted(Note("election", "ballot 2.2 is raised", "raised"), 510_000)
    measures.follows(None, Ballot(2, 2), 520_000, lambda: 3)
    measures.noted(Note("election", "replica 2 leads", "leads"), 530_000)
    measures.follows(2, Ballot(2, 2), 540_000, lambda: 4)
    assert measures.last_election == {
        "leader": 2,
        "ballot": [2, 2],
        "reason": "silence",
        "text": "replica 1 was silent",
        "at_ms": 4,
        "took_ms": 40,
    }
    assert (measures.elections["silence"], measures.ballots["raised"], measures.ballots["leads"]) == (1, 1, 1)
    measures.follows(2, Ballot(2, 2), 600_000, lambda: 5)
    assert measures.leader_changes == 2
    measures.follows(3, Ballot(3, 3), 700_000, lambda: 6)
    assert measures.last_election is not None
    assert measures.last_election["reason"] == "called"


def test_a_histogram_in_few_numbers() -> None:
    """The 99th percentile is the bound of a bucket, but at most the largest value."""
    histogram = Histogram((1, 10, 100))
    assert histogram.summary() == {"count": 0, "mean": 0.0, "p99": 0.0, "max": 0.0}
    for _ in range(99):
        histogram.observe(0.5)
    histogram.observe(50)
    assert histogram.summary() == {"count": 100, "mean": 0.995, "p99": 1, "max": 50}
    histogram.observe(500)
    histogram.observe(500)
    assert histogram.summary()["p99"] == 500


# -- the table -------------------------------------------------------------------------------------------------


def row(id_: int, **more: object) -> dict[str, object]:
    peers = [
        peer_with()
        | {"id": peer, "address": f"127.0.0.1:710{peer}", "connected": peer != 3, "lag": 7 if id_ == 1 else None}
        for peer in (1, 2, 3)
        if peer != id_
    ]
    election = {"text": "replica 3 was silent", "at_ms": 40_000}
    return status_with() | {
        "address": f"127.0.0.1:218{id_}",
        "id": id_,
        "state": "leader" if id_ == 1 else "follower",
        "role": "leader" if id_ == 1 else "follower",
        "applied_slot": 12_345,
        "sessions": 4,
        "connections": 2,
        "version": "1.2.3",
        "compiled": True,
        "feature_level": 1,
        "supported_level": 2,
        "last_election": election,
        "peers": peers,
        **more,
    }


REPLICAS = [row(1), row(2), {"address": "127.0.0.1:2183", "state": "unreachable"}]


def test_the_table_has_a_row_per_replica_and_names_the_silent_one() -> None:
    """The table shows the lag, both feature levels and the last election, and names the silent replica."""
    lines = table(REPLICAS, 200, now=100.0)
    assert lines[0].split() == [
        *[
            "id",
            "address",
            "state",
            "applied",
            "slot",
            "lag",
            "sessions",
            "connections",
            "version",
            "feature",
            "level",
            "staleness",
            "last",
            "election",
        ]
    ]
    assert lines[1].split()[:7] == ["1", "127.0.0.1:2181", "leader", "12345", "0", "4", "2"]
    assert lines[1].endswith("1.2.3    1 of 2         -          1 min ago: replica 3 was silent")
    assert lines[2].split()[4] == "7"
    assert lines[3].split() == ["-", "127.0.0.1:2183", "unreachable"]
    assert lines[4] == "replica 3 (peer address 127.0.0.1:7103) did not respond; no replica is connected to it"
    assert silent_members(REPLICAS[:2]) == [
        {"id": 3, "peer_address": "127.0.0.1:7103", "connected_to": [], "silent_ms": None}
    ]


@pytest.mark.parametrize(
    ("silent_ms", "said"),
    [
        (None, "replica 1 is connected to it"),
        (80, "replica 1 is connected to it"),
        (500, "replica 1 is connected to it"),
        (501, "it is connected to replica 1, but has been unresponsive for 1 s"),
        (8_300, "it is connected to replica 1, but has been unresponsive for 8 s"),
        (130_000, "it is connected to replica 1, but has been unresponsive for 2 min"),
    ],
)
def test_a_connected_member_that_does_not_answer_is_reported_as_silent(silent_ms: int | None, said: str) -> None:
    """A process that hangs stays connected, so the leader's measured silence decides."""
    peer = {"id": 2, "address": "127.0.0.1:7102", "connected": True, "lag": 0, "silent_ms": silent_ms}
    lines = table([row(1, peers=[peer], election_timeout_ms=500)], 200, now=100.0)
    assert lines[-1] == f"replica 2 (peer address 127.0.0.1:7102) did not respond; {said}"


def test_several_connected_replicas_are_named_in_the_plural() -> None:
    peers = [{"id": 2, "address": "127.0.0.1:7102", "connected": True, "lag": 0, "silent_ms": None}]
    lines = table([row(1, peers=peers), row(3, peers=peers)], 200, now=100.0)
    assert lines[-1].endswith("replicas 1, 3 are connected to it")


def test_the_list_of_members_shows_silence(capsys: pytest.CaptureFixture[str]) -> None:
    """`member list` shows the silence of a hung member instead of its open connection."""
    shown = (("yes", True, None), ("yes", True, 90), ("unresponsive for 8 s", True, 8_300), ("no", False, None))
    members = [
        {
            "id": id_,
            "role": "voter",
            "incarnation": 1,
            "address": f"127.0.0.1:710{id_}",
            "connected": connected,
            "lag": 0,
            "silent_ms": silent_ms,
        }
        for id_, (_, connected, silent_ms) in enumerate(shown, 1)
    ]
    show_members({"leader": 1, "election_timeout_ms": 500, "members": members, "sites": []}, as_json=False)
    lines = [re.split(r"  +", line) for line in capsys.readouterr().out.splitlines()]
    assert lines[0] == ["id", "role", "incarnation", "address", "connected", "slots behind"]
    assert [line[4] for line in lines[1:]] == [text for text, _, _ in shown]


def test_the_details_tell_how_much_is_written_at_once() -> None:
    """The details show batch sizes and writes per sync as mean, 99th percentile and maximum."""
    measures = Measures(0)
    for size in (*[200] * 99, 5_000):
        measures.batch_bytes.observe(size)
    for writes in (1, 1, 1, 3):
        measures.sync_writes.observe(writes)
    told = row(1, digest_slot=4_096, snapshot_slot=0, log_bytes=16_800_000, measures=measures.summary())
    title, line = (re.split(r"  +", text) for text in details_table([told]))
    shown = dict(zip(title, line, strict=False))  # no election was counted
    assert shown["batch bytes mean/p99/max"] == "248 / 256 / 5000"
    assert shown["writes per sync mean/p99/max"] == "1.5 / 3 / 3"
    assert shown["log"] == "16.8 MB"


@pytest.mark.parametrize("width", [60, 80])
def test_a_narrow_terminal_gets_everything_in_more_lines(width: int) -> None:
    """The narrow table has all values of the wide one, and no line is too long."""
    wide, narrow = table(REPLICAS[:2], 300, now=100.0), table(REPLICAS[:2], width + 20, now=100.0)
    assert max(len(line) for line in narrow[:-1]) <= width + 20
    assert {word for line in wide[1:] for word in line.split()} <= {word for line in narrow for word in line.split()}
    assert sum("last election" in line for line in narrow) == 2


SILENT_S = STEADY["timing.election_timeout_ms"] / 1000 + 0.5
"""A replica that has not answered for longer than an election timeout counts as silent."""


# -- a real cell -----------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def cell(tmp_path_factory):
    with RealCell(tmp_path_factory.mktemp("cell"), settings=STEADY) as running:
        try:
            yield running
        finally:
            running.resume_all()


def scrape(cell: RealCell, number: int) -> dict[str, float]:
    """All samples of a replica, by name and labels."""
    found = {}
    for family in text_string_to_metric_families(http(cell.http_ports[number], "/metrics")[1]):
        for sample in family.samples:
            labels = ",".join(sample.labels[key] for key in sorted(sample.labels))
            found[f"{sample.name}{{{labels}}}" if labels else sample.name] = sample.value
    return found


@pytest.mark.slow
def test_a_replica_exposes_exactly_these_families(cell) -> None:
    """Prometheus parses exactly the documented metrics with their types, besides those of the process."""
    cell.wait_settled()
    for port in cell.http_ports:
        families = {f.name: f.type for f in text_string_to_metric_families(http(port, "/metrics")[1])}
        ours = {name: kind for name, kind in families.items() if not name.startswith("process_")}
        assert ours == {name: kind for name, (kind, _) in FAMILIES.items()}


@pytest.mark.slow
def test_the_word_and_the_page_say_the_same(cell) -> None:
    """The word `synd` and `/status` return the same document, also on a replica without a quorum."""
    leader = cell.wait_settled()
    for number, port in enumerate(cell.ports):
        said = json.loads(four_letter_word(port, b"synd"))
        page = cell.status(number)
        assert set(said) == set(page)
        assert said["id"] == page["id"] == number + 1
    other = (leader + 1) % 3
    with paused(cell, *(n for n in range(3) if n != other)):
        wait_for(lambda: not json.loads(four_letter_word(cell.ports[other], b"synd"))["readable"], "no majority")
        done = synod("status", "--json", "--timeout", "5", cell=cell.hosts)
        assert done.returncode == 3
        report = json.loads(done.stdout)
        assert (report["serving"], report["leader"]) == (False, None)
        states = [entry["state"] for entry in report["replicas"]]
        assert [state == "unreachable" for state in states] == [n != other for n in range(3)]
        assert [member["id"] for member in report["silent"]] == [n + 1 for n in range(3) if n != other]
    cell.wait_settled()


@pytest.mark.slow
def test_a_follower_that_hangs_is_reported_as_silent(cell) -> None:
    """A follower that hangs stays connected and lags no slot, so its silence must be shown."""
    leader = cell.wait_settled()
    hung = (leader + 1) % 3
    name = f"synod_peer_silence_seconds{{{hung + 1}}}"
    wait_for(lambda: scrape(cell, leader)[name] < 0.5, "an answer")
    with paused(cell, hung):
        wait_for(lambda: scrape(cell, leader)[name] > SILENT_S, "a silence")
        found = scrape(cell, leader)
        assert found[f"synod_peer_connected{{{hung + 1}}}"] == 1
        hosts = f"127.0.0.1:{cell.ports[leader]}"
        said = synod("member", "list", cell=hosts).stdout.splitlines()[1 + hung]
        assert re.search(r"  unresponsive for \d+ s  ", said), said
        answer = json.loads(synod("member", "list", "--json", cell=hosts).stdout)
        assert {m["id"]: m["silent_ms"] is not None for m in answer["members"]} == {
            n + 1: n != leader for n in range(3)
        }
        assert "but has been unresponsive for" in synod("status", cell=hosts).stdout
    wait_for(lambda: scrape(cell, leader).get(name, 9) < 0.5, "an answer")
    cell.wait_settled()


@pytest.mark.slow
def test_the_time_as_leader_is_no_gap_between_heartbeats(cell) -> None:
    """Else each hand-over would raise the alert for late heartbeats."""
    leader = cell.wait_settled()
    first = scrape(cell, leader)
    led_since = cell.status(leader)["uptime_ms"]
    wait_for(lambda: cell.status(leader)["uptime_ms"] > led_since + 5_000, "a long time as leader")
    assert synod("transfer-leader", cell=cell.hosts).returncode == 0
    count, short = "synod_heartbeat_gap_seconds_count", "synod_heartbeat_gap_seconds_bucket{5.0}"
    wait_for(lambda: scrape(cell, leader)[count] > first[count], "a heartbeat of the next leader")
    last = scrape(cell, leader)
    assert last[count] - last[short] == first[count] - first[short]


@pytest.mark.slow
def test_reasons_stalls_and_gaps_are_counted(cell) -> None:
    """Elections after a kill, a pause and a transfer are counted by their reason, and a paused process counts a stall."""
    counted = itertools.chain.from_iterable

    def reasons() -> dict[str, float]:
        total: dict[str, float] = {}
        for name, value in counted(scrape(cell, n).items() for n in range(3) if n != away):
            if name.startswith("synod_elections_total"):
                total[name[22:-1]] = total.get(name[22:-1], 0) + value
        return total

    away = cell.wait_settled()
    before = reasons()
    cell.processes.kill(away)
    wait_for(lambda: reasons()["connection closed"] > before["connection closed"], "a closed connection")
    cell.wait_settled()
    away = 3
    before = reasons()
    assert synod("transfer-leader", cell=cell.hosts).returncode == 0
    wait_for(lambda: reasons()["hand-over"] > before["hand-over"], "a hand-over")
    leader = cell.wait_settled()
    with BlockingCell(cell.hosts) as client:
        client.create("/written")
    stalls = scrape(cell, leader)["synod_stalls_total{loop}"]
    away = leader
    before = reasons()
    with paused(cell, leader):
        wait_for(lambda: reasons()["silence"] > before["silence"], "a silence")
    wait_for(lambda: scrape(cell, leader)["synod_stalls_total{loop}"] > stalls, "a stall")
    now = cell.wait_settled()
    found = scrape(cell, now)
    assert found["synod_leader"] == 1
    assert found["synod_heartbeat_gap_seconds_count"] > 0
    assert found["synod_sync_seconds_count"] > 0
    done = synod("status", "--details", cell=cell.hosts)
    assert done.returncode == 0
    title, *details = done.stdout.split("\n\n")[1].splitlines()
    assert title.startswith("id  digest slot  snapshot slot  log")
    assert len(details) == 3
    assert "silence " in done.stdout
    last = cell.status(now)["last_election"]
    assert last["leader"] == now + 1
    assert last["text"]

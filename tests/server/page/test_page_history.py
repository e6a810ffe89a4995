"""The graphs' history is there before anyone looks, stays small, and invents nothing."""

from page_world import replica

import synod
from synod.server.page import Counters, Durations
from synod.server.page._history import SAMPLES_MAX, History

IDLE = Counters(0, 0.0, zxid=0, leader=1, leader_changes=1, requests=Durations(0, 0.0), syncs=Durations(0, 0.0))


def history_of(*changes: dict[str, object]) -> History:
    """Return a history with one reading every two seconds."""
    history = History()
    for number, change in enumerate(changes):
        history.add(IDLE._replace(**{"wall_ms": 2_000 * number, "clock_s": 2.0 * number, **change}))
    return history


def test_a_sample_describes_only_its_own_interval():
    """Not the time since the start. An interval without requests has no latency, rather than one of zero."""
    busy = {"zxid": 700, "requests": Durations(14, 1.02), "leader": 2, "leader_changes": 2}
    first, second = history_of({"zxid": 100, "requests": Durations(10, 1.0)}, busy, busy).after(0)
    assert first == {"at_ms": 2_000, "writes_per_s": 300, "request_ms": 5, "sync_ms": None, "leader": 2, "elections": 1}
    assert (second["writes_per_s"], second["request_ms"], second["elections"]) == (0, None, 0)


def test_a_replica_that_starts_sees_no_burst_and_no_election():
    """It catches up on old writes, and learns of a leader that was elected long ago."""
    [sample] = history_of({"zxid": None, "leader": None, "leader_changes": 0}, {"zxid": 10**9}).after(0)
    assert (sample["writes_per_s"], sample["elections"]) == (None, 0)


def test_the_ring_is_bounded_and_a_viewer_gets_only_what_it_lacks():
    history = history_of(*[{}] * (2 * SAMPLES_MAX))
    samples = history.after(0)
    assert len(samples) == SAMPLES_MAX
    assert history.after(samples[-3]["at_ms"]) == samples[-2:]
    assert history.after(samples[-1]["at_ms"]) == []


def test_the_graphs_continue_when_the_clock_is_set_back():
    history = history_of({}, {}, {}, {"wall_ms": 1_000})
    assert [one["at_ms"] for one in history.after(4_000)] == [1_000]


async def test_a_running_replica_records_its_writes(tmp_path, monkeypatch):
    """Only a request that asks for the history gets it."""
    monkeypatch.setattr("synod.server.page._history.INTERVAL_S", 0.05)
    monkeypatch.setattr("synod.server.page._history.SAMPLES_MAX", 10_000)
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await running.until("now?after=0", lambda now: any(one["writes_per_s"] is not None for one in now["history"]))
        await cell.create("/written")
        await running.until("now?after=x", lambda now: any(one["writes_per_s"] for one in now["history"]))
        assert "history" not in await running.page("now")

"""The report tells a gap that the faults forced from a gap in which the cell could have responded."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from synod.tools.torment._history import Record, Recorded
from synod.tools.torment._majority import Outages
from synod.tools.torment._nemesis import Nemesis
from synod.tools.torment._network import Link
from synod.tools.torment._plan import Planned
from synod.tools.torment._report import figures, report


@pytest.mark.parametrize(
    ("voters", "running", "unusable", "available"),
    [
        ({1, 2, 3}, {1, 2}, [], True),
        ({1, 2, 3}, {1, 2}, [2], False),
        ({1, 2, 3}, {1, 2}, [(1, 2)], False),
        ({1, 2, 3}, {1, 2, 3}, [(1, 2), (1, 3)], True),
        ({1, 2}, {1, 3}, [], False),
        ({1, 2, 3, 4, 5}, {1, 2, 3}, [(2, 3), (3, 2)], True),
    ],
)
def test_a_majority_needs_usable_voters_and_links_in_both_directions(
    voters: set[int], running: set[int], unusable: list[int | Link], available: bool
) -> None:
    """The end of an overlapping fault does not end an outage."""
    outages = Outages()
    with outages.of(*unusable):
        with outages.of(*unusable):
            pass
        assert outages.leave_majority(voters=voters, running=running) == available


@pytest.mark.parametrize("fault", ["pause", "isolate", "disk-full"])
def test_the_history_records_the_loss_and_return_of_the_majority(fault: str) -> None:
    """One of three replicas is already down when the fault hits the leader."""
    replicas = Mock(ids=[1, 2, 3], small_disks=[1], running=lambda i: i != 3, ended=dict)
    replicas.leader = AsyncMock(return_value=1)
    replicas.status = AsyncMock(return_value={"abstaining": True})
    history = Mock()
    plan = [Planned(at=0, fault=fault, lasts=0.2, target="leader", pick=0, strength=0, drop=False)]
    asyncio.run(Nemesis(replicas, Mock(), history, plan, Path()).run())
    recorded = [call.kwargs["available"] for call in history.event.call_args_list if call.args == ("majority",)]
    assert recorded == [True, False, True]


@pytest.mark.parametrize("responds", [True, False])
def test_a_restarted_replica_counts_once_it_responds(responds: bool) -> None:
    """On a busy machine, a process can take longer to start than the next fault takes to arrive."""
    pids = {1: 101, 2: 102}
    replicas = Mock(ids=[1, 2, 3], running=pids.__contains__, pid=pids.get, ended=dict)
    replicas.status = AsyncMock(return_value={} if responds else None)
    history = Mock()
    plan = [Planned(at=0, fault="answers", lasts=0.2, target="any", pick=0, strength=0, drop=False)]
    nemesis = Nemesis(replicas, Mock(), history, plan, Path())
    pids[2] = 103
    asyncio.run(nemesis.run())
    recorded = [call.kwargs["available"] for call in history.event.call_args_list if call.args == ("majority",)]
    assert recorded == ([False, True] if responds else [False])


def history_with_a_gap(changes: dict[int, bool]) -> list[Record]:
    """Return a history without a response from second 10 to second 53."""
    about = {"seed": 1, "seconds": 60, "replicas": 3, "network": "proxy", "faults": [], "missing": {}}
    records: list[Record] = [
        {"at": 0, "event": "torment", **about},
        {"at": 10_000_000, "id": 1, "call": "read"},
        {"at": 53_000_000, "id": 1, "ok": {}},
        *({"at": at * 1_000_000, "event": "majority", "available": value} for at, value in changes.items()),
    ]
    return sorted(records, key=lambda record: record["at"])


@pytest.mark.parametrize(
    ("changes", "periods_ms", "text"),
    [
        ({1: True}, [43_000], "a majority for 43000 ms"),
        ({1: True, 9: False, 55: True}, [], "a majority for 0 ms"),
        ({1: True, 11: False, 51: True, 58: False}, [1_000, 2_000], "3000 ms of that gap, and for at most 2000 ms"),
        ({}, None, "from 10.000 s\nseed"),
    ],
)
def test_the_report_counts_the_majority_within_the_longest_gap(
    changes: dict[int, bool], periods_ms: list[int] | None, text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The report makes no claim about a history without such records."""
    records = history_with_a_gap(changes)
    assert figures(records)["longest_gap_majority_ms"] == periods_ms
    report(Recorded(records, ended=True), Mock(findings=[], examined={}), as_json=False, path=None)
    assert text in capsys.readouterr().out

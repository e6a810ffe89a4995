"""The benchmark of round trips counts in the unit that it names, and its audit notices wrong tables."""

import asyncio

import pytest
from bench._round_trips_app import POPULAR, Workload
from bench.figures._pages import render
from bench.figures._results import Part, load, store
from bench.figures._rounds import Result
from bench.round_trips import ROWS, Row, simulated

from bench import round_trips


def test_callers_that_only_wait_are_counted_per_round_trip():
    """Each of the four callers takes two round trips for a call. A simulated timer fires a microsecond late."""

    async def wait(shop, number):
        await asyncio.sleep(2 * round_trips.SIMULATED_TRIP_S)
        done.append(number)

    async def traces(shop):
        return [len(done)]

    done = []
    figures = simulated(Row(Workload(wait, traces), warm_trips=1, trips=20), 1, seed=0)
    assert figures == pytest.approx({"per_round_trip": 2, "runs": 1, "failures": 0}, rel=0.001)


def test_the_table_has_a_column_for_each_number_of_instances(tmp_path):
    parts = load()
    turns = {f"{title}: {count}": [{"per_round_trip": count / 100}] for title in ROWS for count in round_trips.COUNTS}
    conditions = {name: parts["cell"].conditions[name] for name in ("machine", "is_smoke")}
    store(tmp_path / "roundtrips.json", Result(turns, parts["cell"].conditions["versions"]), conditions)
    pages = render(parts | {"roundtrips": Part(tmp_path / "roundtrips.json")})
    assert pages["bench/README.md"].count("| 0.030 | 0.060 | 0.12 |") == len(ROWS)


@pytest.mark.slow
@pytest.mark.parametrize(("paid", "received"), [(0, 0), (2, 2), (1, 0)], ids=["lost", "repeated", "partial"])
def test_the_audit_finds_a_wrong_transaction(paid, received):
    async def pay(shop, number):
        account = await shop.accounts.get(0)
        account.paid += paid
        account.received += received

    with pytest.raises(RuntimeError, match="the tables show"):
        simulated(Row(POPULAR._replace(handler=pay), warm_trips=0, trips=1), 1, seed=0)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "row", ["sign-up", "borrow", "transfer", "popular", pytest.param("booking", marks=pytest.mark.requires("postgres"))]
)
def test_one_row_runs_with_one_number_of_instances(row, capsys):
    round_trips.main(["--smoke", "--rows", row, "--instances", "2"])
    _head, _line, only = capsys.readouterr().out.splitlines()
    title, instances, *_ = only.strip("| ").split(" | ")
    assert (title in ROWS, row in title.lower(), instances) == (True, True, "2")

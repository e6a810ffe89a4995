"""Each cost that a plan assumes is at least the published benchmark result, and less than twice that."""

import re
from collections.abc import Callable

import pytest
from bench.figures._pages import ROOT
from bench.figures._plan_costs import PLAN_COSTS, plan_costs
from bench.figures._results import Part, load

from synod.core.paxos import PaxosOptions
from synod.tools.plan import Requirements, as_text, make_plan

MIB = 1 << 20

LEADER_SHARE = 0.4
"""The leader's part of the CPU time that three replicas spend on a write."""


def results(name: str) -> Part:
    part = load()[name]
    assert not part.conditions["is_smoke"], "the stored results are those of a smoke test: run `make figures`"
    return part


@pytest.fixture
def published_us() -> Callable[[str], float]:
    """The CPU time that three compiled replicas spend on a request of a benchmark, with TLS."""
    return lambda title: results("cell").median(f"{title}: synod", "cost_us")


def planned_us(**needs: int) -> float:
    """Return the leader's CPU time per second."""
    return make_plan(Requirements(**needs)).load.core_share * 1e6


def planned_mib(*, znodes: int = 1, sessions: int = 1) -> float:
    return make_plan(Requirements(znodes=znodes, sessions=sessions)).memory_bytes / MIB


def assert_safe(planned: float, measured: float) -> None:
    """A plan errs on the safe side, by less than a factor of two. After new results, run `make figures-render`."""
    assert measured <= planned < measured * 2


def test_the_costs_are_generated_from_the_stored_results() -> None:
    assert (ROOT / PLAN_COSTS).read_text() == plan_costs(load()), "run `make figures-render`"


def test_a_plan_names_the_release_and_the_processor_of_the_results() -> None:
    conditions, text = results("cell").conditions, as_text(make_plan(Requirements()))
    assert conditions["versions"]["synod"] in text
    assert conditions["machine"]["cpu"] in text


def test_the_cost_of_a_slot(published_us: Callable[[str], float]) -> None:
    """A lone write has a slot to itself."""
    assert_safe(planned_us(writes_per_s=1), LEADER_SHARE * published_us("Writes, 1 client"))


def test_the_cost_of_a_batched_write(published_us: Callable[[str], float]) -> None:
    """In a busy cell, one more write needs no more slots."""
    planned = planned_us(writes_per_s=10_001) - planned_us(writes_per_s=10_000)
    assert_safe(planned, LEADER_SHARE * published_us("Writes, 64 clients"))


def test_the_cost_of_a_large_value(published_us: Callable[[str], float]) -> None:
    """Only the size of the value differs between the two rows."""
    planned = planned_us(writes_per_s=1, value_bytes=10_000) - planned_us(writes_per_s=1)
    assert_safe(
        planned, LEADER_SHARE * (published_us("Writes of 10 KB, 64 clients") - published_us("Writes, 64 clients"))
    )


def test_the_cost_of_a_read(published_us: Callable[[str], float]) -> None:
    """The leader serves one of three reads."""
    assert_safe(planned_us(reads_per_s=3), published_us("Linearizable reads, 64 clients"))


def test_the_latency_of_a_write() -> None:
    """It limits the throughput of a single client."""
    measured_ms = 1_000 / results("cell").median("Writes, 1 client: Without TLS", "rate")
    assert_safe(Requirements().own_ms, measured_ms)
    assert_safe(1_000 / make_plan(Requirements(open_requests=1)).load.writes_per_s_max, measured_ms)


def test_the_memory_without_data() -> None:
    """The tolerance is narrow because the process and the cached log are each about half of the sum."""
    measured = load()["memory"].median("empty: synod", "mib") + PaxosOptions().cache_bytes_max / MIB
    assert measured <= planned_mib() < 1.25 * measured


def test_the_memory_of_znodes_and_sessions() -> None:
    """A million znodes fill the cached log, which the plan always includes."""
    memory = results("memory")
    measured = memory.median("large: synod", "mib")
    assert measured <= planned_mib(znodes=1_000_000) < 1.15 * measured
    assert_safe((planned_mib(sessions=2) - planned_mib()) * MIB, memory.median("plaintext session", "bytes"))


@pytest.mark.parametrize(("value_bytes", "peak_mib"), [(160, 250), (530, 370)])
def test_the_memory_of_records(value_bytes: int, peak_mib: int) -> None:
    """The peaks are those of a replica with a full quota, in docs/operations/grow.md."""
    text = as_text(make_plan(Requirements(znodes=250_000, value_bytes=value_bytes)))
    (planned,) = re.findall(r"records of a service, allow (\d+) MiB", text)
    assert_safe(int(planned), peak_mib)

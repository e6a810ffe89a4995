"""Each cost that a plan assumes agrees with the published benchmark results."""

from __future__ import annotations

import pytest
from bench.figures._results import Part, load

from synod.core.paxos import PaxosOptions
from synod.tools.plan import Requirements, make_plan

MIB = 1 << 20

LEADER_SHARE = 0.4
"""The leader's part of the CPU time that three replicas spend on a write."""


def results(name: str) -> Part:
    part = load()[name]
    assert not part.conditions["is_smoke"], "the stored results are those of a smoke test: run `make figures`"
    return part


def published(title: str, figure: str = "rate") -> float:
    """Return a figure of three compiled replicas without TLS."""
    return results("cell").median(f"{title}: Without TLS", figure)


def published_us(title: str) -> float:
    return published(title, "cost_us")


def planned_us(**needs: int) -> float:
    """Return the leader's CPU time per second."""
    return make_plan(Requirements(**needs)).load.core_share * 1e6


def planned_mib(*, znodes: int = 1, sessions: int = 1) -> float:
    return make_plan(Requirements(znodes=znodes, sessions=sessions)).memory_bytes / MIB


def assert_similar(planned: float, measured: float) -> None:
    """A factor of four allows for results from another machine, and excludes a factor of ten."""
    assert measured / 4 < planned < measured * 4


def test_the_cost_of_a_slot() -> None:
    """A lone write has a slot to itself."""
    assert_similar(planned_us(writes_per_s=1), LEADER_SHARE * published_us("Writes, 1 client"))


def test_the_cost_of_a_batched_write() -> None:
    """In a busy cell, one more write needs no more slots."""
    planned = planned_us(writes_per_s=10_001) - planned_us(writes_per_s=10_000)
    assert_similar(planned, LEADER_SHARE * published_us("Writes, 64 clients"))


def test_the_cost_of_a_large_value() -> None:
    """Only the size of the value differs between the two rows."""
    planned = planned_us(writes_per_s=1, value_bytes=10_000) - planned_us(writes_per_s=1)
    assert_similar(
        planned, LEADER_SHARE * (published_us("Writes of 10 KB, 64 clients") - published_us("Writes, 64 clients"))
    )


def test_the_cost_of_a_read() -> None:
    """The leader serves one of three reads."""
    assert_similar(planned_us(reads_per_s=3), published_us("Linearizable reads, 64 clients"))


def test_the_latency_of_a_write() -> None:
    """It limits the throughput of a single client."""
    assert_similar(Requirements().own_ms, 1_000 / published("Writes, 1 client"))
    assert_similar(make_plan(Requirements(open_requests=1)).load.writes_per_s_max, published("Writes, 1 client"))


def test_the_memory_without_data() -> None:
    """The tolerance is narrow because the process and the cached log are each about half of the sum."""
    measured = load()["memory"].median("empty: synod", "mib") + PaxosOptions().cache_bytes_max / MIB
    assert planned_mib() == pytest.approx(measured, rel=0.25)


def test_the_memory_of_znodes_and_sessions() -> None:
    """A million znodes fill the cached log, which the plan always includes."""
    memory = results("memory")
    assert planned_mib(znodes=1_000_000) == pytest.approx(memory.median("large: synod", "mib"), rel=0.15)
    assert_similar((planned_mib(sessions=2) - planned_mib()) * MIB, memory.median("plaintext session", "bytes"))

"""The benchmark of concurrent requests runs, compares within rounds, and notices lost writes."""

from __future__ import annotations

import pytest
from bench._requests_app import Turn
from bench._rounds import ratio
from bench.concurrency import main


def test_a_ratio_is_taken_within_each_round():
    """The ratio of the medians would be 3."""
    assert ratio([110, 3702, 10800], [100, 1234, 9000]) == "1.2 (1.1 to 3.0)"


async def test_a_lost_write_fails_the_turn():
    stored = {}

    def keep_first(key, value):
        stored.setdefault(key, value)
        return stored[key] if value is None else value

    with pytest.raises(RuntimeError, match="but its last write was"):
        await Turn(is_write=True, callers=2, keys=1, seconds=0).in_threads(keep_first)


async def test_a_repeated_token_fails_the_turn():
    with pytest.raises(RuntimeError, match="the same token"):
        await Turn(is_write=True, callers=2, keys=1, seconds=0).in_threads(lambda key, value: 7)


@pytest.mark.thorough
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("part", "expected"),
    [
        pytest.param("key", "| `pipelined=True`, with an `Idempotency-Key` |", marks=pytest.mark.requires("postgres")),
        ("requests", "synod 0.3.0 (pure Python)"),
        pytest.param("balancing", "| `least_in_flight` |", marks=pytest.mark.requires("haproxy")),
    ],
    ids=["key", "requests", "balancing"],
)
def test_each_part_runs_and_passes_its_audit(capsys, part, expected):
    """The data is not in `tmp_path`, which PostgreSQL cannot enter if it runs as another user."""
    main(["--smoke", "--parts", part])
    assert expected in capsys.readouterr().out

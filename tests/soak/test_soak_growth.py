"""The soak test fails for a figure that keeps growing, and only for that."""

import pytest
from soak_growth import ALLOWANCES, allowance, grows

ROUNDS = 50
FIFTH = ROUNDS // 5


@pytest.mark.parametrize("figure", ALLOWANCES)
@pytest.mark.parametrize("process", ["replica1", "proxy", "handler1"])
def test_a_steady_leak_is_found_beneath_larger_peaks(figure, process):
    step = allowance(figure, process=process) + 1
    values = [step * (number // FIFTH) + 10 * step * (number % 3) for number in range(ROUNDS)]
    assert grows(values, figure, process=process)


@pytest.mark.parametrize(
    "value_of",
    [
        pytest.param(lambda number: min(number, 2 * FIFTH), id="a cache that fills"),
        pytest.param(lambda number: number >= 3 * FIFTH, id="one early step"),
        pytest.param(lambda number: number >= 4 * FIFTH, id="one late step"),
        pytest.param(lambda number: number % 7, id="garbage that is collected"),
    ],
)
def test_a_figure_that_levels_off_is_accepted(value_of):
    assert not grows([1_000_000 * value_of(number) for number in range(ROUNDS)], "memory KiB", process="proxy")

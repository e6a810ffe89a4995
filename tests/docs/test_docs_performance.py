"""The headline figures agree with the generated tables of the benchmarks."""

from __future__ import annotations

import re

from _docs import page


def test_every_headline_figure_is_from_the_current_tables() -> None:
    """After `python -m bench --report`, docs/reference/performance.md must be updated too."""
    generated = page("internals/benchmarks").partition("<!-- table: written")[2].partition("<!-- end of table -->")[0]
    measured = set(re.findall(r"\d[\d,.]*\d", generated))
    by_hand = re.sub(r"(?s)<!-- state: written.*<!-- end of state -->", "", page("reference/performance"))
    quoted = re.findall(r"\| (\d[\d,.]*\d)(?: s| MiB)? (?=\|)", by_hand)
    assert quoted
    assert set(quoted) <= measured

"""The published figures agree with the stored results of the benchmarks."""

from bench.figures._pages import ROOT, render
from bench.figures._parts import PARTS
from bench.figures._results import load


def test_every_published_figure_is_from_the_stored_results() -> None:
    """The performance pages, the READMEs and the chart are written by `make figures-render`, and not edited by hand."""
    parts = load()
    assert set(parts) == set(PARTS)
    for name, content in render(parts).items():
        assert (ROOT / name).read_text() == content, name

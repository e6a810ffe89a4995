"""Measured figures reach every page and the chart, rounded, and a part that fails loses no other result."""

import sys
import xml.etree.ElementTree as ET

import pytest
from bench._report import two_digits
from bench._state_systems import SyncedRedis
from bench.figures import __main__ as command
from bench.figures._chart import Panel, chart
from bench.figures._pages import render
from bench.figures._parts import measure
from bench.figures._plan_costs import PLAN_COSTS
from bench.figures._results import Part, load, release, store
from bench.figures._rounds import Result

from bench import tables

NEEDS_ALL_PEERS = [
    pytest.mark.requires("zookeeper", "pysyncobj"),
    pytest.mark.skipif(bool(SyncedRedis.missing()), reason="needs Redis"),
]


@pytest.mark.parametrize(("value", "text"), [(16_034, "16,000"), (9.96, "10"), (1, "1.0"), (0.0234, "0.023"), (0, "0")])
def test_a_figure_has_two_digits(value, text):
    assert two_digits(value) == text


def test_a_ratio_is_taken_within_each_round(tmp_path):
    """The ratio of the medians would be 3."""
    rates = {"ours": [110, 3702, 10800], "base": [100, 1234, 9000]}
    store(tmp_path / "part.json", Result({case: [{"rate": rate} for rate in rates[case]] for case in rates}), {})
    assert Part(tmp_path / "part.json").ratio("ours", "base") == 1.2


def test_a_new_figure_stands_once_in_every_page_and_in_the_chart():
    parts = load()
    rates = parts["cell"].cases["Writes, 64 clients: synod"]["rate"]
    rates[:] = [7_712_345] * len(rates)
    counts = {name: text.count("7,700,000") for name, text in render(parts).items()}
    assert counts.pop(PLAN_COSTS) == counts.pop("bench/README.md") == counts.pop("docs/images/overload.svg") == 0
    assert list(counts.values()) == [1] * 5


@pytest.mark.parametrize("smoke_part", ["lock", None])
def test_figures_of_a_smoke_test_are_marked(smoke_part):
    parts = load()
    for name, part in parts.items():
        part.conditions["is_smoke"] = name == smoke_part
    assert ("come from a smoke test" in render(parts)["README.md"]) == bool(smoke_part)


@pytest.mark.parametrize(("of_lock", "told"), [("7.1.0", "7.1.0"), ("7.0.0", "7.0.0 (lock), 7.1.0 (balancing, cell,")])
def test_each_page_names_the_release_and_the_parts_of_another_release(of_lock, told):
    parts = load()
    for name, part in parts.items():
        part.conditions["versions"]["synod"] = of_lock if name == "lock" else "7.1.0"
    pages = [text for name, text in render(parts).items() if name.endswith(".md")]
    assert [told in text for text in pages] == [True] * 5


def test_all_stored_results_are_from_one_release():
    """That release may be older than `synod.__version__`: the pages name it, and a new version need not wait for an hour."""
    parts = load()
    versions = {part.conditions["versions"]["synod"] for part in parts.values()}
    assert len(versions) == 1, f"bench/results mixes {release(parts)}. Measure the older parts with `make figures`."


@pytest.mark.parametrize("system", [tables.IN_CELL, tables.IN_POSTGRES])
def test_the_results_support_the_comparisons_of_the_readme(system):
    """If new results do not, change the sentences in `_readme.PARAGRAPH` and zh.toml, and this test."""
    part = load()["tables"]

    def slower_than(peer):
        return {row for row in tables.ROWS if part.ratio(f"{row}: {system}", f"{row}: {peer}") < 1}

    sign_up = "Sign-up with a unique address"
    with_query = {row for row in tables.ROWS if row.startswith(("Borrow", "Book", "Count"))}
    assert set(tables.ROWS) - slower_than("SQL") <= {"Write, 96 callers"}
    assert {sign_up} < slower_than("SQLAlchemy") <= {sign_up, *with_query}


def test_a_page_without_its_marks_is_refused(tmp_path):
    page = tmp_path / "docs" / "reference" / "performance.md"
    page.parent.mkdir(parents=True)
    page.write_text("# Performance\n")
    with pytest.raises(SystemExit, match="lacks the lines"):
        render(load(), tmp_path)


def test_a_bar_is_as_long_as_its_figure():
    """The scale is linear and starts at zero, so the chart exaggerates no difference."""
    svg = ET.fromstring(chart([Panel("a <b>", "c", {"synod": 900, "other": 300})], []))
    _, ours, other = (float(bar.attrib["width"]) for bar in svg.iter("{http://www.w3.org/2000/svg}rect"))
    assert ours == pytest.approx(3 * other, rel=0.01)


def test_a_failed_part_does_not_stop_the_others(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["figures", "measure", "--smoke", "cell", "lock", "join"])
    monkeypatch.setattr(command, "why_no_namespaces", lambda: None)
    monkeypatch.setattr(command, "measure_isolated", lambda part, *_: part == "lock")
    with pytest.raises(SystemExit, match="PARTS='cell join'"):
        command.main()


@pytest.mark.thorough
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "part",
    [
        pytest.param("popular", marks=pytest.mark.requires("postgres")),
        pytest.param("transfers", marks=pytest.mark.requires("postgres")),
        pytest.param("lists", marks=pytest.mark.requires("postgres")),
        pytest.param("increments", marks=pytest.mark.requires("zookeeper", "pysyncobj")),
        pytest.param("single", marks=NEEDS_ALL_PEERS),
        pytest.param("reads", marks=NEEDS_ALL_PEERS),
        pytest.param("balancing", marks=pytest.mark.requires("haproxy")),
    ],
)
def test_a_part_measures_its_published_cases(tmp_path, part):
    """The data is not in `tmp_path`, which PostgreSQL cannot enter if it runs as another user."""
    measure(part, results=tmp_path, data="/var/tmp", is_smoke=True)
    assert list(load(tmp_path)[part].cases) == list(load()[part].cases)

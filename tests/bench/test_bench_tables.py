"""The benchmark of tables runs, its ratios say that higher is better, and its audit notices wrong records."""

import contextlib

import pytest
from bench._library_load import Library
from bench._library_models import Loan, Member, Records
from bench.figures._pages import render
from bench.figures._results import Part, load, store
from bench.figures._rounds import Result

from bench import _library_load, tables


def test_the_command_and_the_pages_show_the_same_ratios(tmp_path):
    """Tables have a quarter of the rate of SQL here, and need twice its CPU time. They beat the ORM in both."""
    same = {"slowest_ms": 70, "failures": 0, "runs": 1.5, "others_rate": 0, "others_slowest_ms": 0}
    own, sql, orm = (same | {"rate": rate, "cpu_us": us} for rate, us in ((250, 800), (1_000, 400), (125, 2_400)))
    systems = {tables.SQL: [sql], tables.ORM: [orm], tables.IN_CELL: [own], tables.IN_POSTGRES: [own]}
    result = Result({f"{row}: {name}": turns for row in tables.ALL_ROWS for name, turns in systems.items()})
    line = "| Read | Tables in the cell | 250 | 0.25 | 2.0 | 800 | 0.50 | 3.0 | 70 | 0 | 1.50 |"
    assert line in tables.markdown(result)
    parts = load()
    conditions = {name: parts["cell"].conditions[name] for name in ("machine", "is_smoke")}
    store(tmp_path / "tables.json", result._replace(versions=parts["cell"].conditions["versions"]), conditions)
    pages = render(parts | {"tables": Part(tmp_path / "tables.json")})
    for page in ("docs/reference/performance.md", "docs/zh/reference/performance.md"):
        assert pages[page].count("| 250 | 0.25 | 2.0 | 0.50 | 3.0 | 70 | 1.5 |") == 2 * len(tables.ROWS)


@pytest.mark.parametrize(
    ("borrowed", "books", "error"),
    [
        (1, ["acknowledged"], None),
        (2, ["acknowledged", "failed"], None),
        (0, [], "acknowledged records are missing"),
        (2, ["acknowledged", "acknowledged"], "no request accounts for"),
        (2, ["acknowledged", "never sent"], "no request accounts for"),
        (1, ["acknowledged", "failed"], "ann has borrowed 1, but has 2 loans"),
    ],
)
def test_the_audit_finds_a_lost_a_repeated_and_a_partial_loan(borrowed, books, error):
    library = Library(1)
    library.ledger.acknowledged.update([("member", "ann", "ann@example.com"), ("loan", "acknowledged", "ann")])
    library.ledger.sent.update([*library.ledger.acknowledged, ("loan", "failed", "ann")])
    records = Records(
        members=[Member(name="ann", email="ann@example.com", borrowed=borrowed)],
        loans=[Loan(book=book, member="ann") for book in books],
    )
    with pytest.raises(RuntimeError, match=error) if error else contextlib.nullcontext():
        library.check(records)


def test_the_audit_finds_an_application_that_refuses_nothing(monkeypatch):
    monkeypatch.setattr(_library_load, "request", lambda *_: None)
    with pytest.raises(RuntimeError, match="6 requests have won the race for an address, instead of 1"):
        Library(20).audit([0])


@pytest.mark.thorough
@pytest.mark.requires("postgres")
@pytest.mark.timeout(400)
def test_every_row_runs_without_a_failure_and_passes_the_audit(capsys):
    tables.main(["--smoke"])
    assert capsys.readouterr().out.count("\n| ") == 1 + len(tables.ALL_ROWS) * len(tables.SYSTEMS)

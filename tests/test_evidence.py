"""Every documented failure has an entry in evidence.toml, and every entry names tests and mutants that exist."""

import re
import tomllib

from mutants.catalog import ROOT, load

EVIDENCE = tomllib.loads((ROOT / "tests" / "evidence.toml").read_text())
ENTRIES = EVIDENCE["failure"] + EVIDENCE["precedent"]


def exists(test: str) -> bool:
    """Whether a folder, a file or a `file::function` exists, or the function of a `file::function[case]`."""
    path, _, function = test.partition("[")[0].partition("::")
    return (ROOT / path).exists() and (not function or f"def {function}(" in (ROOT / path).read_text())


def test_every_failure_mode_has_an_entry() -> None:
    """Conversely, an entry without a row on that page states the expected behavior itself."""
    page = (ROOT / "docs" / "reference" / "failure-modes.md").read_text()
    tables = re.findall(r"^\| When \| Then \|\n\|---\|---\|\n((?:\|.*\n)+)", page, flags=re.MULTILINE)
    rows = [line.split("|")[1].strip() for table in tables for line in table.splitlines()]
    assert sorted(rows) == sorted(entry["when"] for entry in EVIDENCE["failure"] if "then" not in entry)


def test_every_entry_names_existing_tests() -> None:
    """Deleting or renaming a test cannot silently leave a guarantee untested."""
    assert [entry for entry in ENTRIES if not entry["tests"]] == []
    assert [test for entry in ENTRIES for test in entry["tests"] if not exists(test)] == []


def test_every_entry_names_existing_mutants() -> None:
    """Each guarantee has a deliberate bug that breaks it."""
    assert [entry for entry in ENTRIES if not entry["mutants"]] == []
    assert {name for entry in ENTRIES for name in entry["mutants"]} - {mutant.name for mutant in load()} == set()

"""Divide the tests into tiers, which `pytest --tier` selects.

    quick   what `quick.toml` lists                       `make test`, and `pytest` without a selection
    rest    every other test                              `.ci/run --full`
    gate    the part of the rest that `gate_of` chooses   `.ci/run`

So CI runs a new test without an entry anywhere.
"""

import tomllib
from collections.abc import Iterator
from pathlib import Path

import hypothesis
import pytest

_NEVER_QUICK = ("thorough", "requires", "skipif")
"""Markers of tests that take long, or that depend on the machine."""

_NEVER_IN_THE_GATE = ("thorough", "tooling", "needs_build", "needs_machines")
"""Markers of tests that other targets run."""


def chosen_tier(config: pytest.Config) -> str | None:
    """Return the tier of a run. Without `--tier`, a path, `-k`, `-m` or `--last-failed` selects among all tests."""
    has_path = config.args_source is not pytest.Config.ArgsSource.TESTPATHS
    has_selection = has_path or any(config.getoption(name, None) for name in ("keyword", "markexpr", "lf"))
    return config.getoption("tier") or (None if has_selection else "quick")


def quick_entries(root: Path) -> dict[str, int]:
    """Return each entry of the quick tier, a file or a test, with the number of its table."""
    tables = tomllib.loads((root / "tests" / "quick.toml").read_text()).values()
    return {entry: number for number, table in enumerate(tables) for entries in table.values() for entry in entries}


def guarantees(root: Path) -> list[list[str]]:
    """Return the tests, files and folders of each entry of `evidence.toml`."""
    kinds = tomllib.loads((root / "tests" / "evidence.toml").read_text()).values()
    return [entry["tests"] for entries in kinds for entry in entries]


def names_of(nodeid: str) -> tuple[str, str, str]:
    """Return the names of a case, of its test and of its file."""
    return nodeid, nodeid.partition("[")[0], nodeid.partition("::")[0]


def gate_of(items: list[pytest.Item], named: set[str]) -> set[pytest.Item]:
    """Return the cases that are not slow, and the first case of each named case, test or file that has only slow ones."""
    candidates = [item for item in items if not any(map(item.get_closest_marker, _NEVER_IN_THE_GATE))]
    gate = {item for item in candidates if item.get_closest_marker("slow") is None}
    missing = named - {name for item in gate for name in names_of(item.nodeid)}
    for item in candidates:
        if not missing.isdisjoint(names_of(item.nodeid)):
            missing -= set(names_of(item.nodeid))
            gate.add(item)
    return gate


class Tier:
    """A pytest plugin that selects the tests of one tier."""

    def __init__(self, root: Path, name: str) -> None:
        self._name = name
        self._quick = name == "quick"
        self._in_source_order: list[pytest.Item] = []
        self._entries = quick_entries(root)
        self._files = {root / entry.partition("::")[0] for entry in self._entries}

    def table_of(self, path: str) -> int:
        """Return the number of the first table that names a file or one of its tests."""
        return next(number for entry, number in self._entries.items() if entry.partition("::")[0] == path)

    def _entry_for(self, nodeid: str) -> str | None:
        return next((name for name in names_of(nodeid) if name in self._entries), None)

    def _is_quick(self, item: pytest.Item) -> bool:
        entry = self._entry_for(item.nodeid)
        if entry is None or any(map(item.get_closest_marker, _NEVER_QUICK)):
            return False
        return "::" in entry or item.get_closest_marker("slow") is None

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        """Import only the files of the quick tier, because each worker imports all that are collected."""
        if self._quick and collection_path.is_file() and collection_path not in self._files:
            return True
        return None

    def pytest_report_header(self) -> str:
        return f"tier: {self._name} (without --tier, a path runs all of its tests)"

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        self._in_source_order.append(item)

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
        """Select before `-k` and `-m` do, and sort after all other plugins."""
        if self._quick:
            selected = [item for item in items if self._is_quick(item)]
            if config.args_source is not pytest.Config.ArgsSource.ARGS:
                self._report_stale_entries(config, selected)
        else:  # Hypothesis tests run again, with other examples
            selected = [
                item for item in items if not self._is_quick(item) or hypothesis.is_hypothesis_test(item.function)
            ]
        if self._name == "gate":
            gate = self._gate(config)
            selected = [item for item in selected if item in gate]
        config.hook.pytest_deselected(items=list(set(items) - set(selected)))
        items[:] = selected
        result = yield
        if self._quick:
            positions = {entry: position for position, entry in enumerate(self._entries)}
            items.sort(key=lambda item: positions[self._entry_for(item.nodeid)])
        return result

    def _gate(self, config: pytest.Config) -> set[pytest.Item]:
        named = {test for tests in guarantees(config.rootpath) for test in tests}
        gate = gate_of(self._in_source_order, named)
        if config.args_source is pytest.Config.ArgsSource.TESTPATHS:
            _report_untested_guarantees(config, gate)
        return gate

    def _report_stale_entries(self, config: pytest.Config, selected: list[pytest.Item]) -> None:
        if stale := sorted(self._entries.keys() - {self._entry_for(item.nodeid) for item in selected}):
            message = f"These entries select no test. Check their names and markers: {', '.join(stale)}"
            _report_error(config, "tests/quick.toml", message)


def _report_untested_guarantees(config: pytest.Config, gate: set[pytest.Item]) -> None:
    present = {name for item in gate for name in names_of(item.nodeid)}
    present |= {name.rpartition("/")[0] for name in present if "::" not in name}  # an entry may name a folder
    if untested := [tests[0] for tests in guarantees(config.rootpath) if present.isdisjoint(tests)]:
        message = f"The gate runs no test of the entries with these tests. Add a quicker test: {', '.join(untested)}"
        _report_error(config, "tests/evidence.toml", message)


def _report_error(config: pytest.Config, path: str, message: str) -> None:
    """Report a collection error. An exception would crash a worker, and hide its message."""
    config.hook.pytest_collectreport(report=pytest.CollectReport(path, "failed", message, []))

"""Divide the tests into the quick tier, which `quick.toml` lists, and the rest.

`pytest --tier quick` is `make test`. `pytest --tier rest` runs every other test, so CI runs a new test without an entry anywhere.
"""

from __future__ import annotations

import tomllib
from collections.abc import Iterator
from pathlib import Path

import hypothesis
import pytest

_NEVER_QUICK = ("thorough", "requires", "skipif")
"""Markers of tests that take long, or that depend on the machine."""


def quick_entries(root: Path) -> dict[str, int]:
    """Return each entry of the quick tier, a file or a test, with the number of its table."""
    tables = tomllib.loads((root / "tests" / "quick.toml").read_text()).values()
    return {entry: number for number, table in enumerate(tables) for entries in table.values() for entry in entries}


class Tier:
    """A pytest plugin that selects the tests of one tier."""

    def __init__(self, root: Path, *, quick: bool) -> None:
        self._quick = quick
        self._entries = quick_entries(root)
        self._files = {root / entry.partition("::")[0] for entry in self._entries}

    def table_of(self, path: str) -> int:
        """Return the number of the first table that names a file or one of its tests."""
        return next(number for entry, number in self._entries.items() if entry.partition("::")[0] == path)

    def _entry_for(self, nodeid: str) -> str | None:
        names = (nodeid, nodeid.partition("[")[0], nodeid.partition("::")[0])
        return next((name for name in names if name in self._entries), None)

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
        config.hook.pytest_deselected(items=list(set(items) - set(selected)))
        items[:] = selected
        result = yield
        if self._quick:
            positions = {entry: position for position, entry in enumerate(self._entries)}
            items.sort(key=lambda item: positions[self._entry_for(item.nodeid)])
        return result

    def _report_stale_entries(self, config: pytest.Config, selected: list[pytest.Item]) -> None:
        """Report a collection error. An exception would crash a worker, and hide its message."""
        if stale := sorted(self._entries.keys() - {self._entry_for(item.nodeid) for item in selected}):
            message = f"These entries select no test. Check their names and markers: {', '.join(stale)}"
            config.hook.pytest_collectreport(report=pytest.CollectReport("tests/quick.toml", "failed", message, []))

"""`make test` covers every package, and CI runs each test that `make test` leaves out."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from _tiers import quick_entries

ROOT = Path(__file__).parent.parent
FILES = {ROOT / entry.partition("::")[0] for entry in quick_entries(ROOT)}
TESTED_THROUGH = {
    "django/management": "test_integrations_django.py",
    "framework/conversion": "test_state_models.py",
    "tools/common": "test_cli_commands.py",
}
"""Packages that tests use without naming them."""


def test_each_directory_of_tests_is_in_the_quick_tier() -> None:
    """Directories below the second level only divide the tests of one package, and count as part of it."""

    def directories(files):
        return {"/".join(path.parent.relative_to(ROOT / "tests").parts[:2]) for path in files}

    missing = directories((ROOT / "tests").rglob("test_*.py")) - directories(FILES)
    assert missing == {"core/model"}, "add a test of these to tests/quick.toml, except core/model, which only searches"


def test_each_package_is_in_the_quick_tier() -> None:
    """A package has quick tests in the directory that mirrors it, or a file of quick tests names it."""
    source = ROOT / "src" / "synod"
    text = "".join(path.read_text() for path in FILES)
    missing = [
        str(package)
        for pattern in ("*/__init__.py", "*/*/__init__.py")
        for package in (path.parent.relative_to(source) for path in source.glob(pattern))
        if not any(path.is_relative_to(ROOT / "tests" / package) for path in FILES)
        and not re.search(rf"\bsynod[\w.]*\.{package.name}\b", text)
    ]
    assert {TESTED_THROUGH.get(package, package) for package in missing} <= {path.name for path in FILES}


LISTED = """
import hypothesis, pytest

def test_plain(): pass

@pytest.mark.slow
def test_slow(): pass

@pytest.mark.slow
def test_named(): pass

@pytest.mark.requires("pure")
def test_requires(): pass

@hypothesis.given(hypothesis.strategies.none())
def test_property(pytestconfig, value):
    assert hypothesis.settings().derandomize == (pytestconfig.getoption("tier") == "quick")
"""


def run_tier(root: Path, *options: str, named: str = "test_named") -> tuple[int, list[str], str]:
    """Run a small project with our `conftest.py`. Return the exit code, the tests that passed, and the output."""
    tests = root / "tests"
    tests.mkdir(exist_ok=True)
    (root / "pytest.ini").write_text("[pytest]\ntestpaths = tests\n")
    (tests / "conftest.py").write_text((ROOT / "tests" / "conftest.py").read_text())
    (tests / "quick.toml").write_text(f"worker.feature = ['tests/test_listed.py::{named}', 'tests/test_listed.py']")
    (tests / "test_listed.py").write_text(LISTED)
    (tests / "test_new.py").write_text("def test_new(): pass")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-rpE", "-p", "no:randomly", *options],
        cwd=root,
        env=os.environ | {"PYTHONPATH": f"{ROOT}:{ROOT / 'tests'}", "CI": "true"},
        capture_output=True,
        text=True,
        check=False,
    )
    return done.returncode, re.findall(r"PASSED \S+::test_(\w+)", done.stdout), done.stdout + done.stderr


@pytest.mark.slow
def test_the_tiers_run_every_test_and_repeat_only_properties(tmp_path: Path) -> None:
    assert run_tier(tmp_path, "--tier=quick")[:2] == (0, ["named", "plain", "property"])
    assert run_tier(tmp_path, "--tier=rest")[:2] == (0, ["slow", "requires", "property", "new"])


@pytest.mark.slow
def test_a_stale_entry_fails_a_parallel_run(tmp_path: Path) -> None:
    code, _, output = run_tier(tmp_path, "--tier=quick", "--numprocesses=1", named="test_renamed")
    assert code != 0
    assert re.search("select no test.*test_renamed", output)


UNEVEN = """
import os, pathlib, pytest
from _waiting import wait_for

@pytest.mark.parametrize("number", range(20))
def test_record(number, worker_id):
    logs = pathlib.Path(os.environ["LATE_WORKER"])
    if worker_id == logs.name:
        wait_for(lambda: sum(len(log.read_text().split()) for log in logs.iterdir()) >= 10, "the other worker's half")
    with (logs / worker_id).open("a") as log:
        print(number, file=log)
"""


@pytest.mark.slow
def test_a_fixed_order_gives_a_worker_the_same_tests_however_late_it_is(tmp_path, monkeypatch):
    """Otherwise a test that depends on an earlier one of its process fails only in some runs of a commit."""
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "test_uneven.py").write_text(UNEVEN)
    monkeypatch.setenv("TEST_ORDER", "1")

    def tests_by_worker(late):
        (tmp_path / late).mkdir()
        monkeypatch.setenv("LATE_WORKER", late)
        code, passed, output = run_tier(tmp_path, "--tier=rest", "--numprocesses=2", "tests/test_uneven.py")
        assert (code, len(passed)) == (0, 20), output
        return {log.name: log.read_text().split() for log in (tmp_path / late).iterdir()}

    assert tests_by_worker(late="gw0") == tests_by_worker(late="gw1")


CRASHING = """
import os, pytest

@pytest.mark.parametrize("number", range(20))
def test_crash(number, worker_id):
    if (number, worker_id) == (8, "gw0"):
        os._exit(1)
"""


@pytest.mark.slow
def test_a_crashed_worker_fails_the_run_and_its_tests_still_run(tmp_path, monkeypatch):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "test_crashing.py").write_text(CRASHING)
    monkeypatch.setenv("TEST_ORDER", "1")
    code, passed, output = run_tier(tmp_path, "--tier=rest", "--numprocesses=2", "tests/test_crashing.py")
    assert (code, len(passed)) == (1, 20), output

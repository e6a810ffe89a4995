"""`make test` covers every package, the gate covers every guarantee, and the full run has each test that both leave out."""

import itertools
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
    "framework/key_locks": "test_system.py",
    "framework/picking": "test_system_named_nodes.py",
    "integrations/alembic": "test_stores_protection.py",
    "tools/common": "test_cli_commands.py",
}
"""Packages that tests use without naming them."""


def test_each_directory_of_tests_is_in_the_quick_tier() -> None:
    """Directories below the second level only divide the tests of one package, and count as part of it."""

    def directories(files):
        return {"/".join(path.parent.relative_to(ROOT / "tests").parts[:2]) for path in files}

    missing = directories((ROOT / "tests").rglob("test_*.py")) - directories(FILES)
    exempt = {"core/model", "releases"}  # the first only searches, and the second needs the repository's history
    assert missing == exempt, "add a test of these to tests/quick.toml"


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
@pytest.mark.tooling
def test_the_tiers_run_every_test_and_repeat_only_properties(tmp_path: Path) -> None:
    assert run_tier(tmp_path, "--tier=quick")[:2] == (0, ["named", "plain", "property"])
    assert run_tier(tmp_path, "--tier=rest")[:2] == (0, ["slow", "requires", "property", "new"])


@pytest.mark.slow
@pytest.mark.tooling
def test_a_stale_entry_fails_a_parallel_run(tmp_path: Path) -> None:
    code, _, output = run_tier(tmp_path, "--tier=quick", "--numprocesses=1", named="test_renamed")
    assert code != 0
    assert re.search("select no test.*test_renamed", output)


@pytest.mark.slow
@pytest.mark.tooling
def test_plain_pytest_runs_the_quick_tier_and_a_selection_runs_what_it_names(tmp_path):
    assert run_tier(tmp_path)[:2] == (0, ["named", "plain", "property"])
    assert run_tier(tmp_path, "--numprocesses=1")[:2] == (0, ["named", "plain", "property"])
    assert run_tier(tmp_path, "tests/test_new.py")[:2] == (0, ["new"])
    assert run_tier(tmp_path, "-m", "slow")[:2] == (0, ["slow", "named"])


SLOW = """
import pytest

pytestmark = pytest.mark.slow

@pytest.mark.thorough
def test_long(): pass
def test_first(): pass
@pytest.mark.parametrize("case", [1, 2])
def test_guarantee(case): assert case == 1
"""


def run_gate(root, evidence):
    write_files(root, SLOW, names="abc")
    entry = f"[[failure]]\ntests = ['tests/test_a.py::{evidence}']\n[[failure]]\ntests = ['tests/test_b.py']"
    (root / "tests" / "evidence.toml").write_text(entry)
    return run_tier(root, "--tier=gate")


@pytest.mark.slow
@pytest.mark.tooling
def test_the_gate_has_fast_tests_and_a_case_of_each_named_test_or_file(tmp_path):
    code, passed, output = run_gate(tmp_path, "test_guarantee")
    assert (code, passed) == (0, ["guarantee", "first", "requires", "property", "new"]), output


@pytest.mark.slow
@pytest.mark.tooling
def test_a_guarantee_without_a_test_fails_the_gate(tmp_path):
    code, _, output = run_gate(tmp_path, "test_long")
    assert code != 0
    assert re.search("runs no test.*test_long", output)


def write_files(root: Path, text: str, names: str = "abcdefgh") -> None:
    (root / "tests").mkdir(exist_ok=True)
    for name in names:
        (root / "tests" / f"test_{name}.py").write_text(text)


RECORDING = """
import pytest

@pytest.mark.parametrize("number", range({count}))
def test_record(number, worker_id):
    with open(f"{{worker_id}}.log", "a") as log:
        print(__name__, file=log)
"""


@pytest.mark.slow
@pytest.mark.tooling
def test_a_file_keeps_its_worker_and_its_place_whatever_is_added(tmp_path):
    """Otherwise a new test gives thousands of tests new neighbors, and fails one that depends on them."""

    def files_by_worker():
        code, _, output = run_tier(tmp_path, "--tier=rest", "--numprocesses=2")
        assert code == 0, output
        assert re.search(r"Workers finished: gw\d after \d+ s, gw\d after \d+ s", output)
        files = []
        for log in (tmp_path / "gw0.log", tmp_path / "gw1.log"):
            files.append([name for name, _ in itertools.groupby(log.read_text().split())])
            log.unlink()
        return files

    write_files(tmp_path, RECORDING.format(count=3))
    before = files_by_worker()
    assert sorted(before[0] + before[1]) == [f"test_{name}" for name in "abcdefgh"]
    write_files(tmp_path, "def test_added(): pass", names="0")
    write_files(tmp_path, RECORDING.format(count=10), names="g")
    assert files_by_worker() == before


FAILING = """
import pathlib, pytest
from _waiting import wait_for

@pytest.mark.parametrize("number", range(3))
def test_fail(number, worker_id):
    assert worker_id != "gw0"
    wait_for(pathlib.Path("stopped").exists, "the end of the failing worker")
"""


@pytest.mark.slow
@pytest.mark.tooling
def test_failures_stop_the_other_workers_after_their_current_file(tmp_path):
    write_files(tmp_path, FAILING)
    (tmp_path / "conftest.py").write_text("def pytest_testnodedown(): open('stopped', 'w').close()")
    code, passed, output = run_tier(tmp_path, "--tier=rest", "--numprocesses=2", "--maxfail=1")
    assert (code, passed) == (pytest.ExitCode.INTERRUPTED, ["fail"] * 3), output


CRASHING = """
import os, pytest

@pytest.mark.parametrize("number", range(3))
def test_crash(number, worker_id):
    if (number, worker_id) == (2, "gw0"):
        os._exit(1)
"""


@pytest.mark.slow
@pytest.mark.tooling
@pytest.mark.parametrize("workers", [1, 2])
def test_a_crashed_worker_fails_the_run_and_its_tests_still_run(tmp_path, workers):
    write_files(tmp_path, CRASHING)
    code, passed, output = run_tier(tmp_path, "--tier=rest", f"--numprocesses={workers}")
    assert (code, passed.count("crash")) == (1, 24), output

"""`.ci/run` drops no check, and leaves out the tests of the builds only if they have passed with the same files.

The script runs in a copy, with stand-ins for `make`, `apt-get` and `synod` that only record their arguments.
"""

from __future__ import annotations

import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

import grimp
import hatch_build
import pytest

ROOT = Path(__file__).parent.parent
BUILDS = runpy.run_path(str(ROOT / ".ci" / "builds.py"))

DEFAULT = {"demo", "lint", "types", "docs", "test", "test-rest"}
RELEASE = DEFAULT | {"test-builds", "machines", "platforms", "bench-smoke", "readme", "mutants-sample"}
RELEASE |= {"test-lowest", "test-newest", "test-latest"}

STAND_IN = """#!/bin/sh
call="${0##*/} $*"
echo "$call" >>"$CALLS"
test "$call" != "$FAILING" || exit 1
echo "examples $TEST_EXAMPLES, order $TEST_ORDER"
"""


class Clone:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.calls: list[str] = []
        for name in ("run", "builds.py"):
            self.write(f".ci/{name}", (ROOT / ".ci" / name).read_text())
        for name in ("src/synod/core/paxos/_paxos.py", "pyproject.toml"):
            self.write(name, "")
        for name in ("bin/make", "bin/apt-get", "bin/dpkg-query", "bin/promtool", ".venv/bin/synod"):
            self.write(name, STAND_IN).chmod(0o755)

    def write(self, name: str, text: str) -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def record(self) -> None:
        self.write(".ci/builds.sha256", runpy.run_path(str(self.root / ".ci" / "builds.py"))["digest"]() + "\n")

    def run(self, *options: str, failing: str = "") -> subprocess.CompletedProcess[str]:
        calls = self.write("calls", "")
        environment = {"PATH": f"{self.root / 'bin'}:{os.environ['PATH']}", "PYTHON": sys.executable}
        environment |= {"CALLS": str(calls), "FAILING": failing, "TMPDIR": str(self.root)}
        command = ["bash", self.root / ".ci" / "run", *options]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        self.calls = calls.read_text().splitlines()
        return done

    def targets(self, *options: str) -> set[str]:
        done = self.run(*options)
        assert done.returncode == 0, done.stderr
        made = " ".join(call.partition("WITHOUT")[0] for call in self.calls if call.startswith("make "))
        return {word for word in made.split() if word[0].isalpha()} - {"make"}


@pytest.fixture
def clone(tmp_path: Path) -> Clone:
    clone = Clone(tmp_path)
    clone.record()
    return clone


def test_the_default_run_has_the_demo_and_the_suite(clone):
    assert clone.targets() == DEFAULT
    assert "make test-rest WITHOUT=needs_build needs_machines" in clone.calls
    assert clone.calls.index("make demo") < clone.calls.index("make .venv/.tests")
    assert clone.calls.index("make test") < clone.calls.index("make .venv/.browser")


@pytest.mark.parametrize("options", ["--release", "--thorough", "--release --thorough", "--thorough --release"])
def test_a_release_has_every_check_whatever_is_recorded(clone, options):
    assert clone.targets(*options.split()) == RELEASE | ({"thorough"} if "--thorough" in options else set())
    assert set(re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)) >= RELEASE
    assert clone.calls.index("make machines") < clone.calls.index("make test-rest WITHOUT=needs_build")
    assert sum(call.startswith("synod torment") for call in clone.calls) == 2
    assert any(call.startswith("apt-get install") and "podman" in call for call in clone.calls)


def test_an_unknown_option_runs_nothing(clone):
    assert (clone.run("--relaese").returncode, clone.calls) == (2, [])


@pytest.mark.parametrize(
    "failing",
    ["demo", "docs", "test", "test-rest WITHOUT=needs_build", "test-builds", ".venv-compiled/.wheel", "bench-smoke"],
)
def test_a_failure_fails_the_run_also_in_a_pipe_or_in_the_background(clone, failing):
    assert clone.run("--release", failing=f"make {failing}").returncode == 1


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("src/synod/core/paxos/_paxos.py", "changed"),
        ("src/synod/core/paxos/_paxos.py", None),
        ("src/synod/wire/_new.py", ""),
        ("pyproject.toml", "changed"),
        ("hatch_build.py", "changed"),
        (".ci/builds.sha256", None),
        (".ci/builds.sha256", ""),
        (".ci/builds.py", "raise SystemExit(1)"),
    ],
)
def test_a_change_or_a_doubt_runs_the_tests_of_the_builds(clone, name, text):
    path = clone.write(name, text or "")
    if text is None:
        path.unlink()
    assert clone.targets() == DEFAULT | {"test-builds"}


def test_a_change_of_the_framework_does_not_run_them(clone):
    clone.write("src/synod/framework/_new.py", "")
    assert clone.targets() == DEFAULT


def test_the_commit_determines_the_examples_and_not_the_order(clone):
    def seeds():
        return re.search(r"examples (\d+), order (\d+)", clone.run().stdout).groups()

    git = ("git", "-C", clone.root, "-c", "user.name=test", "-c", "user.email=test@example.com")
    subprocess.run([*git, "init", "--quiet"], check=True)
    subprocess.run([*git, "commit", "--quiet", "--allow-empty", "--message=first"], check=True)
    examples, order = seeds()
    assert seeds() == (examples, order)
    subprocess.run([*git, "commit", "--quiet", "--allow-empty", "--message=second"], check=True)
    next_examples, next_order = seeds()
    assert (next_examples == examples, next_order) == (False, order)


def test_the_digest_covers_the_compiled_modules_and_all_that_they_import():
    source = ROOT / "src" / "synod"
    [patterns] = re.findall(r"^hot := \$\(wildcard (.*)\)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    hot = {path for pattern in patterns.split() for path in ROOT.glob(pattern)}
    compiled = {source / module for module in hatch_build.HOT_MODULES}
    compiled |= {path for package in hatch_build.HOT_PACKAGES for path in (source / package).glob("_[!_]*.py")}
    assert compiled <= hot <= set(BUILDS["files"]())

    graph = grimp.build_graph("synod", cache_dir=None)
    modules = [".".join(path.relative_to(source.parent).with_suffix("").parts) for path in compiled]
    imported = {name.split(".")[1] for module in modules for name in graph.find_upstream_modules(module)}
    assert imported <= set(BUILDS["PACKAGES"]), "add these to .ci/builds.py"


def test_each_pattern_of_the_digest_matches_a_file():
    assert [pattern for pattern in (*BUILDS["PACKAGING"], *BUILDS["TESTS"]) if not any(ROOT.glob(pattern))] == []


def test_make_records_the_digest_only_after_the_tests_have_passed(clone):
    """The real Makefile, with its environments up to date, and stand-ins for pytest and for its calls of `make`."""
    clone.write("Makefile", (ROOT / "Makefile").read_text())
    clone.write(".venv/bin/pytest", STAND_IN.replace('"$call" != "$FAILING"', '-z "$BROKEN"')).chmod(0o755)
    (clone.root / ".venv" / "bin" / "python").symlink_to(sys.executable)
    record = clone.root / ".ci" / "builds.sha256"
    record.unlink()

    def passes(**variables):
        environment = {"PATH": os.environ["PATH"], "CALLS": os.devnull, **variables}
        command = ["make", "--old-file=.venv/.collected", f"MAKE={clone.root / 'bin' / 'make'}", "test-builds"]
        return not subprocess.run(command, cwd=clone.root, env=environment, capture_output=True, check=False).returncode

    assert not passes(FAILING="make --no-print-directory dist")
    assert not passes(FAILING="make --no-print-directory test-compiled")
    assert not passes(BROKEN="1")
    assert not record.exists()
    assert passes()
    assert clone.targets() == DEFAULT

"""`.ci/run` fails if any of its checks fails.

The script runs in a copy, with stand-ins for `make`, `apt-get` and `synod` that only record their arguments.
"""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parent.parent

STAND_IN = """#!/bin/sh
call="${0##*/} $*"
echo "$call" >>"$CALLS"
test "$call" != "$FAILING" || exit 1
echo "examples $TEST_EXAMPLES, order $TEST_ORDER, options $TEST_OPTIONS"
test "${0##*/}" != make || echo "$PYTHON" >>"$CALLS.python"
"""


class Clone:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.calls: list[str] = []
        self.write(".ci/run", (ROOT / ".ci" / "run").read_text())
        for name in ("make", "apt-get", "dpkg-query", "promtool", "qemu-aarch64-static"):
            self.write(f"bin/{name}", STAND_IN).chmod(0o755)
        self.write(".venv/bin/synod", STAND_IN).chmod(0o755)

    def write(self, name: str, text: str) -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def run(self, *options: str, failing: str = "", python: str = sys.executable) -> subprocess.CompletedProcess[str]:
        calls = self.write("calls", "")
        environment = {"PATH": f"{self.root / 'bin'}:{os.environ['PATH']}", "PYTHON": python}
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
    return Clone(tmp_path)


def test_the_commands_of_the_readme_run_without_the_packages_of_later_steps(clone):
    assert clone.run().returncode == 0
    assert clone.calls.index("make demo") < clone.calls.index("make .venv/.tests")
    assert clone.calls.index("make test") < clone.calls.index("make .venv/.browser")


def test_each_longer_run_includes_the_one_before(clone):
    full, release, thorough = map(clone.targets, ("--full", "--release", "--thorough"))
    assert full < release < thorough == clone.targets("--thorough", "--full")
    defined = set(re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    assert clone.targets() | thorough <= defined


def test_a_release_and_each_night_run_the_soak_test(clone):
    assert "soak" in clone.targets("--release") - clone.targets("--full")
    jobs = yaml.safe_load((ROOT / ".github/workflows/nightly.yml").read_text())["jobs"]
    assert {"run": "make soak MINUTES=60"} in jobs["soak"]["steps"]


def test_a_release_and_each_night_cut_the_power(clone):
    assert "power-cuts" not in clone.targets("--full")
    assert "power-cuts" in clone.targets("--release")
    installed = {word for call in clone.calls if call.startswith("apt-get install ") for word in call.split()}
    assert {"xfsprogs", "btrfs-progs"} <= installed
    jobs = yaml.safe_load((ROOT / ".github/workflows/nightly.yml").read_text())["jobs"]
    assert {"run": "sudo make power-cuts CUTS=20"} in jobs["power-cuts"]["steps"]


def test_a_release_runs_on_arm64(clone):
    assert "arm64" in clone.targets("--release") - clone.targets("--full")


def test_another_processor_is_told_how_to_test_itself_instead_of_emulating_arm64(clone):
    clone.write("bin/uname", "#!/bin/sh\necho aarch64").chmod(0o755)
    environment = {"PATH": f"{clone.root / 'bin'}:{os.environ['PATH']}"}
    done = subprocess.run(ROOT / ".ci/arm64", cwd=clone.root, env=environment, capture_output=True, check=False)
    assert done.returncode == 2
    assert b"this machine is aarch64" in done.stderr


def test_the_gate_runs_on_the_version_that_the_project_names(clone):
    clone.write(".ci/python", "#!/bin/sh\necho /python/3.99").chmod(0o755)
    assert clone.run(python="").returncode == 0
    assert set((clone.root / "calls.python").read_text().split()) == {"/python/3.99"}


def test_an_unknown_option_runs_nothing(clone):
    assert (clone.run("--relaese").returncode, clone.calls) == (2, [])


@pytest.mark.parametrize("options", [(), ("--full",), ("--thorough",)], ids=str)
def test_a_failure_fails_the_run_also_in_a_pipe_or_in_the_background(clone, options):
    assert clone.run(*options).returncode == 0
    steps = [call for call in clone.calls if call.startswith(("make ", "synod "))]
    assert "make test" in steps
    assert [step for step in steps if clone.run(*options, failing=step).returncode != 1] == []


def test_the_package_and_its_tools_name_one_version_of_python():
    version = (ROOT / ".python-version").read_text().strip()
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    assert project["project"]["requires-python"] == f">={version}"
    assert project["tool"]["mypy"]["python_version"] == version
    assert project["tool"]["cibuildwheel"]["build"] == f"cp{version.replace('.', '')}-manylinux_*"
    assert f"BASE=python:{version}-" in (ROOT / "deploy/Containerfile").read_text()


@pytest.mark.parametrize(
    ("search", "code", "printed"),
    [("""echo '{"result": {"pkgs": []}}'""", 0, b"SKIPPED: conda-forge has no Windows build"), ("exit 1", 1, b"")],
    ids=["no build", "no answer"],
)
def test_windows_is_skipped_visibly_and_only_without_a_build(clone, search, code, printed):
    clone.write(".python-version", "3.99\n")
    clone.write("bin/micromamba", f"#!/bin/sh\n{search}").chmod(0o755)
    (clone.root / ".venv/bin/python").symlink_to(sys.executable)
    environment = {"PATH": f"{clone.root / 'bin'}:{os.environ['PATH']}"}
    done = subprocess.run(ROOT / ".ci/windows", cwd=clone.root, env=environment, capture_output=True, check=False)
    assert (done.returncode, done.stdout.partition(b" of Python")[0]) == (code, printed)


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


def commands_of(*arguments: str) -> list[str]:
    """Return what the real Makefile would run."""
    command = ["make", "--dry-run", *arguments]
    printed = subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)
    return printed.replace("\\\n", "").splitlines()


def test_each_run_of_pytest_stops_early_and_names_its_slow_tests(clone):
    options = re.search(r"options (.+)", clone.run().stdout)[1]
    assert {"--maxfail=3", "--durations=100"} <= set(options.split())
    for target in ("test", "test-builds", "test-gate", "test-rest"):
        runs = [line for line in commands_of(target, f"TEST_OPTIONS={options}") if "--numprocesses" in line]
        assert {options in line for line in runs} == {True}


def test_the_quick_tier_runs_on_a_compiled_wheel_of_the_whole_source():
    """A change outside the compiled modules must reach the wheel too."""
    assert any(".venv-compiled/bin/python" in line and "--tier quick" in line for line in commands_of("test-compiled"))
    [rule] = [line for line in commands_of("--print-data-base") if line.startswith(".venv-compiled/.wheel:")]
    assert {str(path.relative_to(ROOT)) for path in ROOT.glob("src/**/*.py")} <= set(rule.split())

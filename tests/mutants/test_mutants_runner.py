"""The runner counts a mutant as killed only if a test that otherwise passes has noticed the bug."""

import subprocess
import sys
from pathlib import Path

import pytest

from mutants.catalog import Edit, Mutant
from mutants.sample import sample

PROJECT = {
    "pytest.ini": "[pytest]\nfilterwarnings = error\nasyncio_default_fixture_loop_scope = function\n",
    "src/synod/__init__.py": "import time\ndef value():\n    return 1\ndef real():\n    return value().real\n",
    "src/synod/testing.py": "",
    "src/synod/sim.py": """
import synod, types
def run_seed(seed):
    try:
        assert seed != 2 or synod.real() == 1
    except Exception as error:
        return types.SimpleNamespace(violation=f"{type(error).__name__}: {error}")
    return types.SimpleNamespace(violation=None)
""",
    "tests/test_it.py": """
import gc, logging, subprocess, sys, pytest, synod
def test_value():
    assert synod.value() == 1
def test_child():
    command = [sys.executable, "-c", "import synod; assert synod.value() == 1"]
    assert subprocess.call(command, stderr=subprocess.DEVNULL) == 0
def test_logged():
    try:
        return synod.real() and None
    except Exception as error:
        logging.warning("failed: %r", error)
    assert False
def test_wrapped():
    try:
        synod.value()
    except Exception:
        raise ValueError from None
@pytest.mark.timeout(1, func_only=True)
def test_limited():
    synod.value()
def test_leaking():
    gc.disable()
    cycle = [open(__file__)]
    cycle.append(cycle)
    if synod.value() == 1:
        cycle[0].close()
    del cycle
    assert synod.value() == 1
def test_skipped():
    pytest.skip()
""",
    "tests/test_red.py": "import synod\ndef test_red():\n    assert False\ndef test_green():\n    assert synod.value() == 1\n",
}

CASES = {
    # name: the mutated value, the test, the declared exception, the verdict, a part of its reason
    "wrong": ("2", "it.py::test_value", "", "killed", ""),
    "same-size": ("1", "it.py::test_value", "", "survived", "1 passed"),
    "name": ("gone", "it.py::test_value", "", "broken", "NameError"),
    "import": ("__import__('gone')", "it.py::test_value", "", "broken", "ModuleNotFoundError"),
    "signature": ("real(1)", "it.py::test_value", "", "broken", "TypeError"),
    "syntax": ("(", "it.py::test_value", "", "broken", "never closed"),
    "declared": ("time.gone", "it.py::test_value", "AttributeError", "killed", ""),
    "misdeclared": ("gone", "it.py::test_value", "AttributeError", "broken", "NameError"),
    "child-wrong": ("2", "it.py::test_child", "", "killed", ""),
    "child-name": ("gone", "it.py::test_child", "", "broken", "NameError"),
    "logged": ("None", "it.py::test_logged", "", "broken", "AttributeError"),
    "wrapped": ("time.gone", "it.py::test_wrapped", "", "broken", "AttributeError"),
    "limited": ("time.sleep(999)", "it.py::test_limited", "", "broken", "Timeout"),
    "leaking": ("2", "it.py::test_leaking", "", "killed", ""),
    "skipped": ("2", "it.py::test_skipped", "", "skipped", ""),
    "red": ("2", "red.py::test_red", "", "broken", "fails without it"),
    "beside-red": ("2", "red.py::test_green", "", "killed", ""),
    "no-test": ("2", "red.py::test_gone", "", "broken", "fails without it"),
    "sim-wrong": ("2", "sim 0..2", "", "killed", ""),
    "sim-too-few": ("2", "sim 0..1", "", "survived", ""),
    "sim-attribute": ("None", "sim 0..2", "", "broken", "AttributeError"),
}


def check(root: Path, cases: dict[str, tuple[str, ...]], *options: str) -> int:
    """Run mutants of a tiny project, compare their verdicts, and return the runner's exit code."""
    catalog = "".join(
        f'[{name}]\nreason = ""\ntest = "{test if test.startswith("sim") else "tests/test_" + test}"\n'
        f'raises = "{raises}"\nfile = "src/synod/__init__.py"\nold = "return 1"\nnew = "return {value}"\n'
        for name, (value, test, raises, _, _) in cases.items()
    )
    for file, text in {**PROJECT, "tests/mutants/synod.toml": catalog}.items():
        (root / file).parent.mkdir(parents=True, exist_ok=True)
        (root / file).write_text(text)
    command = [sys.executable, Path(__file__).with_name("run.py"), "--root", root, *options]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    lines = {line.split()[3]: line for line in done.stdout.splitlines()[:-1]}
    for name, (*_, verdict, reason) in cases.items():
        assert lines[name].startswith(verdict), lines[name]
        assert reason in lines[name]
    return done.returncode


@pytest.mark.slow
@pytest.mark.tooling
def test_verdicts(tmp_path: Path) -> None:
    """An outdated name is noticed wherever its exception ends up, and no mutant affects the next one."""
    assert check(tmp_path, CASES) == 1


@pytest.mark.slow
@pytest.mark.tooling
@pytest.mark.parametrize(("raises", "verdict", "code"), [("", "broken", 1), ("Timeout", "killed", 0)])
def test_a_hang_kills_only_if_it_is_declared(tmp_path: Path, raises: str, verdict: str, code: int) -> None:
    """A slow machine must not kill mutants."""
    cases = {"hang": ("time.sleep(999)", "it.py::test_value", raises, verdict, "")}
    assert check(tmp_path, cases, "--timeout=0") == code


def test_the_sample_is_repeatable_and_favors_changed_files(tmp_path: Path) -> None:
    """It also has its full size without a history."""
    mutants = [Mutant(f"m{n}", (Edit(f"{n}.py", "a", "b"),), "", f"test_{n}.py::test") for n in range(200)]

    def git(*arguments: str) -> None:
        settings = ["-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", *settings, *arguments], cwd=tmp_path, check=True, capture_output=True)

    assert len(set(sample(mutants, 8, tmp_path))) == 8
    git("init")
    for file in ("1.py", "2.py", "test_3.py"):
        (tmp_path / file).touch()
        git("add", file)
        git("commit", "-m", file)
    (tmp_path / "1.py").write_text("uncommitted")
    assert [mutant.name for mutant in sample(mutants, 8, tmp_path)[:3]] == ["m1", "m3", "m2"]
    git("clone", "--depth=1", tmp_path.as_uri(), "shallow")
    chosen = sample(mutants, 8, tmp_path / "shallow")
    assert len(set(chosen)) == 8
    assert chosen == sample(mutants, 8, tmp_path / "shallow")

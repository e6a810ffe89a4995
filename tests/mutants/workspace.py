"""Run tests in a copy of the repository, with one mutant at a time.

Starting Python and importing libraries costs more than most tests. So each run is a fork of a process that has imported the
libraries but none of synod, and the copy keeps its bytecode from one run to the next.
"""

import atexit
import contextlib
import gc
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from importlib import import_module
from pathlib import Path

import pytest

from mutants.catalog import Mutant
from mutants.recording import with_recording
from mutants.verdicts import Run

_PLUGINS = ("pytest_asyncio.plugin", "pytest_timeout", "_hypothesis_pytestplugin")
_LIBRARIES = (
    *("hypothesis.stateful", "xdist.scheduler", "unittest.mock", "pdb", "click", "cryptography.x509", "kazoo.client"),
    *("fastapi.testclient", "flask", "httpx", "uvicorn", "uvloop", "psycopg", "asyncpg", "sqlalchemy.ext.asyncio"),
)
_NOT_COPIED = shutil.ignore_patterns(".git", ".venv*", ".*cache", ".hypothesis", ".machines", "dist", "site", "*.so")

_TEARDOWN_S = 10
"""How long the fixtures of an interrupted test have to stop their servers."""


def preload() -> None:
    """Import the libraries that many tests use."""
    gc.disable()
    for name in (*_PLUGINS, *_LIBRARIES):
        with contextlib.suppress(ImportError):
            import_module(name)
    gc.freeze()
    gc.enable()


def fork(function: Callable[[], int]) -> int:
    """Call a function in a new process, whose exit code is its result. Return the process id."""
    if pid := os.fork():
        return pid
    code = os.EX_SOFTWARE
    try:
        code = function()
    except Exception:  # noqa: BLE001 -- as at the end of any program
        traceback.print_exc()
    finally:
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
        os._exit(code)


class Workspace:
    """A copy of a repository, in a directory that one worker owns."""

    def __init__(self, source: Path, directory: Path) -> None:
        assert "synod" not in sys.modules, "forks would run the code without its mutant"
        self._root = directory / "copy"
        self._output = directory / "output"
        self._temporary = directory / "t"  # short, because tests create Unix sockets below it
        shutil.copytree(source, self._root, ignore=_NOT_COPIED, symlinks=True)
        (self._root / ".git").symlink_to(source.resolve() / ".git")  # some tests take the previous release from it

    @contextlib.contextmanager
    def mutated(self, mutant: Mutant) -> Iterator[None]:
        """Apply a mutant for the duration of a block."""
        with contextlib.ExitStack() as undo:
            for file, text in mutant.sources(self._root).items():
                path = self._root / file
                original = path.read_text()
                undo.callback(_write, path, original)
                is_python = path.suffix == ".py"
                _write(path, with_recording(original=original, mutated=text, log=self._output) if is_python else text)
            yield

    def run(self, tests: Sequence[str], *, timeout_s: float) -> Run:
        """Run tests, or ranges of seeds, up to the first failure."""
        began = time.monotonic()
        self._output.write_text("")
        self._temporary.mkdir(exist_ok=True)
        pid = fork(lambda: self._run_here(tests))
        in_time = False
        try:
            in_time = _ends(pid, timeout_s)
        finally:
            if not in_time:
                os.kill(pid, signal.SIGINT)
                _ends(pid, _TEARDOWN_S)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)
            code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            self._end_orphans()
        logs = [path for path in self._temporary.rglob("*.log") if path.is_file()] if code else []
        output = "\n".join(path.read_text(errors="replace") for path in (*logs, self._output))
        shutil.rmtree(self._temporary, ignore_errors=True)
        return Run(code if in_time else None, output, time.monotonic() - began)

    def _end_orphans(self) -> None:
        """Kill what a failed test left running in its temporary directory. Instances have process groups of their own."""
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (process / "cwd").readlink().is_relative_to(self._temporary):
                    os.kill(int(process.name), signal.SIGKILL)

    def _run_here(self, tests: Sequence[str]) -> int:
        os.setsid()
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        with self._output.open("a") as output, Path(os.devnull).open() as nothing:
            for fd, file in enumerate((nothing, output, output)):
                os.dup2(file.fileno(), fd)
        os.chdir(self._root)
        os.environ["PYTHONPATH"] = str(self._root / "src")
        sys.path[:2] = [os.environ["PYTHONPATH"]]  # in place of the two directories from which run.py imports
        tempfile.tempdir = os.environ["TMPDIR"] = str(self._temporary)
        sys.dont_write_bytecode = False
        try:
            return _simulate(tests) if tests[0].startswith("sim ") else _pytest(tests)
        finally:
            atexit._run_exitfuncs()


def _write(path: Path, text: str) -> None:
    """Replace a file. Python would keep using its bytecode after a change within a second that keeps the size."""
    path.write_text(text)
    for cached in path.parent.glob(f"__pycache__/{path.stem}.*"):
        cached.unlink(missing_ok=True)


def _ends(pid: int, timeout_s: float) -> bool:
    """Wait for a process without reaping it, so that the id of its group stays reserved."""
    deadline = time.monotonic() + timeout_s
    while os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True


def _pytest(tests: Sequence[str]) -> int:
    class AutoloadInChildren:
        def pytest_configure(self) -> None:
            del os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"]

    class IgnoreLeaksAfterFailure:
        """A failed test may leave sockets open. Their warnings would make pytest raise instead of returning 1."""

        failed = False

        def pytest_sessionfinish(self, exitstatus: int) -> None:
            self.failed = exitstatus == pytest.ExitCode.TESTS_FAILED

        @pytest.hookimpl(tryfirst=True)
        def pytest_unconfigure(self) -> None:
            if self.failed:
                warnings.simplefilter("ignore")

    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    plugins = [f"-p{name}" for name in (*_PLUGINS, "synod.testing", "no:cacheprovider")]
    options = ["-xv", "--tb=native", "--hypothesis-seed=0", "-Wignore::pytest.PytestAssertRewriteWarning"]
    return pytest.main([*plugins, *options, *tests], plugins=[AutoloadInChildren(), IgnoreLeaksAfterFailure()])


def _simulate(ranges: Sequence[str]) -> int:
    run_seed = import_module("synod.sim").run_seed
    bounds = [map(int, text.removeprefix("sim ").split("..")) for text in ranges]
    for seed in sorted({seed for first, last in bounds for seed in range(first, last + 1)}):
        if violation := run_seed(seed).violation:
            print(f"seed {seed}: {violation}")
            return 1
    return 0

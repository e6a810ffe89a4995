"""Compiles the hot packages of a wheel with mypyc: all of them, or none.

A wheel is pure Python unless `SYNOD_COMPILE=1` is set, because compiling takes minutes. Editable installs are always pure.
`SYNOD_OPT_LEVEL` is the C compiler's level of optimization, 3 by default.
"""

import os
import shutil
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

HOT_PACKAGES = ("core/paxos", "core/tree", "core/replica")
HOT_MODULES = (
    "base/_acyclic.py",
    "base/_change.py",
    "base/_invariant.py",
    "base/_versions.py",
    "wire/_frames.py",
    "wire/_jute.py",
    "core/storage/_segment.py",
    "core/storage/_locations.py",
    "core/storage/_unloaded.py",
    "core/storage/_log.py",
    "core/storage/_ring.py",
    "core/storage/_store.py",
    "server/_metrics.py",
    "server/_recent_syncs.py",
    "server/_disk.py",
    "server/_tls.py",
    "server/_peers.py",
    "server/_clients.py",
    "server/_client_table.py",
    "server/_host.py",
)

DIRECT_CALLS = ("-fvisibility=hidden", "-fno-plt")
"""Options for GCC and Clang. Without them, each call and global variable of the core goes through a table of the dynamic
linker. A replica with few clients wakes up with cold caches, so each such lookup is a cache miss."""


class CompileHook(BuildHookInterface):
    """The build hook that pyproject.toml names."""

    PLUGIN_NAME = "custom"
    _work: Path | None = None

    def dependencies(self) -> list[str]:
        """The packages that the build needs if it compiles."""
        return ["mypy>=2.5", "setuptools"] if _is_requested() else []

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile, and put the extension modules into the wheel beside their sources."""
        if version == "editable" or not _is_requested():
            return
        _check_compiler()
        try:
            built = self._compile()
        except BaseException:  # mypyc exits on a type error
            self.finalize()  # hatchling does not call it after a failure
            raise
        build_data["force_include"] |= built
        build_data["pure_python"] = False
        build_data["infer_tag"] = True

    def finalize(self, *_: object) -> None:
        """Delete the build directory."""
        if self._work is not None:
            shutil.rmtree(self._work)

    def _compile(self) -> dict[str, str]:
        """Build the extension modules; return for each file on disk its path in the wheel."""
        from mypyc.build import mypycify
        from setuptools import Distribution
        from setuptools.command.build_ext import build_ext

        here = Path.cwd()
        os.chdir(self.root)
        try:
            package = Path("src/synod")
            modules = [str(package / module) for module in HOT_MODULES]
            for hot in HOT_PACKAGES:
                modules += sorted(str(path) for path in (package / hot).glob("_*.py") if path.name != "__init__.py")
            work = self._work = Path(tempfile.mkdtemp(prefix="synod-build-"))
            extensions = mypycify(
                # A cache of its own: CI checks types at the same time, and a shared cache would be locked.
                ["--config-file=", "--cache-dir=.mypy_cache/compiled", "--strict", "--follow-imports=silent", *modules],
                opt_level=os.environ.get("SYNOD_OPT_LEVEL", "3"),
                debug_level="0",  # debug information makes the build slower and the wheel larger
                target_dir=str(work / "c"),
                multi_file=True,
            )
            command = build_ext(Distribution({"ext_modules": extensions}))
            command.build_lib = str(work / "lib")
            command.build_temp = str(work / "temp")
            command.ensure_finalized()
            command.build_extensions = lambda: _build(command)
            command.run()
            return {str(path): str(path.relative_to(work / "lib")) for path in (work / "lib").rglob("*.so")}
        finally:
            os.chdir(here)


def _is_requested() -> bool:
    value = os.environ.get("SYNOD_COMPILE", "")
    if value.lower() not in ("1", "", "0", "false", "no", "off"):
        raise SystemExit(f"SYNOD_COMPILE must be 1 for the compiled build or 0 for pure Python, got {value!r}")
    return value == "1"


def _check_compiler() -> None:
    """Fail before mypyc spends a minute on C code that cannot be compiled."""
    compiler = (os.environ.get("CC", "").strip() or sysconfig.get_config_var("CC") or "cc").split()[0]
    header = Path(sysconfig.get_paths()["include"]) / "Python.h"
    missing = compiler if shutil.which(compiler) is None else None if header.exists() else header
    if missing is not None:
        raise SystemExit(
            f"The compiled build of synod needs a C compiler and Python's headers, but {missing} was not found. "
            "Install them (Debian: apt-get install gcc python3-dev), or set SYNOD_COMPILE=0 for the pure-Python build."
        )


def _build(command: Any) -> None:  # noqa: ANN401 -- setuptools has no types
    """Compile the files of an extension in parallel. Setuptools can do so only with whole extensions."""
    compiler = command.compiler
    # A Python from conda-forge asks for its own directory in each extension, which other machines would search for libraries.
    compiler.linker_so = [option for option in compiler.linker_so if not option.startswith("-Wl,-rpath")]
    compiler.compiler_so = [*compiler.compiler_so, *DIRECT_CALLS]
    in_a_row = compiler.compile

    def at_the_same_time(sources: list[str], **options: object) -> list[str]:
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            return [path for paths in pool.map(lambda one: in_a_row([one], **options), sources) for path in paths]

    compiler.compile = at_the_same_time
    type(command).build_extensions(command)

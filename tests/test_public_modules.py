"""Modules import lazily, yet every name works, and a project that does not use synod does not load it."""

import importlib
import inspect
import json
import subprocess
import sys

import pytest

import synod.service
from _waiting import PATIENCE_S


def printed_by(program, *arguments, folder=None):
    command = [sys.executable, "-c", program, *arguments]
    return subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, text=True, check=True, timeout=PATIENCE_S).stdout


RESOLVE_ALL = """
import importlib, pkgutil, synod

for found in pkgutil.walk_packages(synod.__path__, "synod."):
    if not any(part in found.name for part in ("__main__", "windows", "kernel32")):
        module = importlib.import_module(found.name)
        for name in list(vars(module)):
            getattr(module, name)
for name in list(vars(synod)):
    getattr(synod, name)
"""


def test_every_lazy_import_can_be_resolved():
    """A lazy import fails only at its first use, which may be a rare path of errors."""
    printed_by(RESOLVE_ALL)


@pytest.mark.parametrize("name", ["", ".balance", ".client", ".jobs", ".recipes", ".service", ".settings", ".stores"])
def test_the_annotations_of_public_names_can_be_evaluated(name):
    """`inspect.signature`, and so FastAPI's `Depends`, raises for a name that only type checkers import."""
    module = importlib.import_module(f"synod{name}")
    exports = [getattr(module, export) for export in module.__all__]
    methods = [member for export in exports if inspect.isclass(export) for _, member in inspect.getmembers(export)]
    assert [inspect.signature(function) for function in filter(inspect.isfunction, exports + methods)]


def test_synod_service_has_the_names_of_its_packages_and_no_others():
    for package in ("service", "distributed_system"):
        assert set(importlib.import_module(f"synod.framework.{package}").__all__) <= set(synod.service.__all__)
    assert set(synod.service.__all__) <= set(dir(synod.service))
    assert not hasattr(synod.service, "Ownership")


UNRELATED_TEST = """
import datetime, json, pathlib, sys
from freezegun import freeze_time

def test_a_date():
    for _ in range(2):
        with freeze_time("2020-02-02"):
            assert datetime.date.today().year == 2020
    pathlib.Path("loaded").write_text(json.dumps([name for name in sys.modules if name.startswith("synod")]))
"""


def test_the_tests_of_another_project_load_only_the_plugin(tmp_path):
    """Both pytest and freezegun read every name of a module, which resolves its lazy imports."""
    (tmp_path / "test_dates.py").write_text(UNRELATED_TEST)
    printed_by("import pytest, sys; sys.exit(pytest.main(['--quiet']))", folder=tmp_path)
    assert set(json.loads((tmp_path / "loaded").read_text())) == {
        "synod",
        "synod.testing",
        "synod.integrations",
        "synod.integrations.testing",
        "synod.integrations.testing._no_rewrite",
    }


FREEZE = """
import sys
from freezegun import freeze_time
from synod import DistributedSystem, Jobs, Service, Settings, fenced, local

count = 0
while count < len(sys.modules):  # each round resolves the names of the modules that the one before has loaded
    count = len(sys.modules)
    with freeze_time("2020-02-02"):
        pass
print(*{name.partition(".")[0] for name in sys.modules})
"""


def test_freezegun_loads_no_optional_library_in_a_project_that_uses_synod():
    """Importing Django's modules can raise without its settings, and synod patches the libraries that it finds loaded."""
    optional = {"alembic", "asyncpg", "django", "duckdb", "fastapi", "flask", "opentelemetry", "pydantic", "sqlalchemy"}
    assert set(printed_by(FREEZE).split()) & optional == set()


IMPORT_ONCE = """
import collections, sys, synod.service

begun = collections.Counter()

def count_import(event, args):
    if event == "import" and args[1] is None:  # a compiled module raises a second event, with its file
        begun[args[0]] += 1

sys.addaudithook(count_import)
getattr(synod.service, sys.argv[1])
assert not (twice := [name for name, count in begun.items() if count > 1 and name.startswith("synod.")]), twice
"""


@pytest.mark.parametrize("name", ["DistributedSystem", "KeyedRequests", "Service", "Transport", "View"])
def test_threads_can_use_names_of_synod_service_at_once(name):
    """Python locks a module and then its package. If that package imports the module too, two threads can deadlock.

    In one thread, that order shows as an import that begins twice.
    """
    printed_by(IMPORT_ONCE, name)

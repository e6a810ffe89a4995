"""The public modules that import their packages on first use have the same names for programs and for type checkers."""

import ast
import importlib
import inspect
import subprocess
import sys

import pytest

import synod.service
from _waiting import PATIENCE_S


def imports_for_type_checkers(module):
    """Return the package of each name that a module imports under `if TYPE_CHECKING`."""
    block = next(node for node in ast.parse(inspect.getsource(module)).body if isinstance(node, ast.If))
    return {alias.name: statement.module for statement in block.body for alias in statement.names}


@pytest.mark.parametrize("module", [synod, synod.service], ids=["synod", "service"])
def test_a_star_import_gives_what_a_type_checker_sees(module):
    imported = {}
    exec(f"from {module.__name__} import *", imported)
    declared = imports_for_type_checkers(module)
    for name in module.__all__:
        assert imported[name] is getattr(importlib.import_module(declared[name]), name), name


def test_synod_service_has_the_names_of_its_packages_and_no_others():
    for package in ("service", "distributed_system"):
        assert set(importlib.import_module(f"synod.framework.{package}").__all__) <= set(synod.service.__all__)
    assert set(synod.service.__all__) <= set(dir(synod.service))
    assert not hasattr(synod.service, "Ownership")


IMPORT_ONCE = """
import collections, importlib, sys, synod.service

begun, import_module = collections.Counter(), importlib.import_module

def import_with_event(name, package=None):  # before Python 3.15, only the import statement raises this event
    if name not in sys.modules and sys.version_info < (3, 15):
        sys.audit("import", name, None)
    return import_module(name, package)

def count_import(event, args):
    if event == "import" and args[1] is None:  # a compiled module raises a second event, with its file
        begun[args[0]] += 1

importlib.import_module = import_with_event
sys.addaudithook(count_import)
getattr(synod.service, sys.argv[1])
assert not (twice := [name for name, count in begun.items() if count > 1 and name.startswith("synod.")]), twice
"""


@pytest.mark.parametrize("name", ["DistributedSystem", "KeyedRequests", "Service", "Transport", "View"])
def test_threads_can_use_names_of_synod_service_at_once(name):
    """Python locks a module and then its package. If that package imports the module too, two threads can deadlock.

    In one thread, that order shows as an import that begins twice.
    """
    subprocess.run([sys.executable, "-c", IMPORT_ONCE, name], check=True, timeout=PATIENCE_S)

"""`when_imported` calls back before any code can use a module, and leaves that module as Python would have made it."""

import importlib
import importlib.resources
import importlib.util
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from importlib.machinery import NamespaceLoader, SourceFileLoader

import pytest

from _waiting import PATIENCE_S
from synod.runtime.imports import when_imported


@pytest.fixture
def name(tmp_path, monkeypatch):
    """The name of a package that is not imported yet."""
    package = tmp_path / f"library_{uuid.uuid4().hex}"
    package.mkdir()
    (package / "__init__.py").write_text("loader = type(__loader__), type(__spec__.loader)")
    (package / "part.py").write_text("is_patched = False")
    monkeypatch.syspath_prepend(tmp_path)
    return package.name


@pytest.mark.parametrize("is_namespace", [False, True])
def test_the_callback_follows_the_import_and_the_module_keeps_its_loader(tmp_path, name, is_namespace):
    if is_namespace:
        (tmp_path / name / "__init__.py").unlink()
    calls = []
    when_imported(name, lambda: calls.append(importlib.import_module(f"{name}.part")))
    assert importlib.util.find_spec(name) is not None
    assert (calls, name in sys.modules) == ([], False)
    part = importlib.import_module(f"{name}.part")
    assert calls == [part]
    package, kind = sys.modules[name], NamespaceLoader if is_namespace else SourceFileLoader
    assert (type(package.__loader__), type(package.__spec__.loader)) == (kind, kind)
    assert is_namespace or package.loader == (kind, kind)
    assert (importlib.resources.files(name) / "part.py").is_file()


def test_an_import_fails_for_as_long_as_its_callback_does(name):
    when_imported(name, lambda: 1 / 0)
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            importlib.import_module(name)


def test_threads_that_import_together_all_get_the_patched_module(name):
    def patch():
        importlib.import_module(f"{name}.part").is_patched = True

    def use():
        together.wait(PATIENCE_S)
        importlib.import_module(name)
        return importlib.import_module(f"{name}.part").is_patched

    when_imported(name, patch)
    together = threading.Barrier(8)
    with ThreadPoolExecutor(8) as pool:
        assert [job.result() for job in [pool.submit(use) for _ in range(8)]] == [True] * 8

"""What the import linter cannot check about the engines behind the commands."""

import re
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

import _forks

TOOLS = Path(__file__).parents[2] / "src" / "synod" / "tools"


@pytest.mark.parametrize("package", ["backup", "common", "guarded", "proxy", "runner"])
def test_an_engine_does_not_print(package):
    """Its messages go to the functions that its caller passes, or to a logger."""
    printing = re.compile(r"\bprint\(|\bsys\.std(out|err)\.(buffer\.)?write")
    modules = [path for path in (TOOLS / package).iterdir() if path.suffix == ".py"]
    assert [path.name for path in modules if printing.search(path.read_text())] == []


@pytest.mark.slow
def test_importing_an_engine_loads_none_of_its_parts():
    """Otherwise `synod up` would wait for uvicorn, and `synod lock` for the scheduler."""
    script = "import sys; from synod.tools import backup, guarded, runner; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True)
    assert re.findall(r"synod\.tools\.\w+\.(\w+)", loaded) == ["_lazy"]


def test_a_preloaded_module_that_has_moved_is_an_error(monkeypatch):
    """Every forked command would import it again, and the tests would only become slower."""
    monkeypatch.setattr(_forks, "gc", Mock())
    monkeypatch.setattr(_forks, "_PRELOADED", ("synod.tools.cli._moved",))
    with pytest.raises(ModuleNotFoundError, match="_moved"):
        _forks.preload()
    _forks.preload(may_be_release=True)

"""A wheel is pure unless the compiled build is requested, and such a request never yields a pure wheel."""

import sys
import sysconfig
from pathlib import Path

import pytest
from hatchling import build


@pytest.fixture(autouse=True)
def in_checkout(monkeypatch):
    monkeypatch.chdir(Path(__file__).parents[2])
    monkeypatch.delenv("SYNOD_COMPILE", raising=False)


def test_the_default_build_is_pure_and_downloads_no_compiler(tmp_path):
    assert build.get_requires_for_build_wheel() == []
    assert build.build_wheel(str(tmp_path)).endswith("-py3-none-any.whl")


@pytest.mark.parametrize(
    ("compiler", "missing"),
    [("no-such-cc -O2", "no-such-cc"), (sys.executable, "Python.h")],
    ids=["compiler", "headers"],
)
def test_the_compiled_build_says_what_to_install(compiler, missing, tmp_path, monkeypatch):
    monkeypatch.setenv("SYNOD_COMPILE", "1")
    monkeypatch.setenv("CC", compiler)
    paths = sysconfig.get_paths() | {"include": str(tmp_path)}
    monkeypatch.setattr(sysconfig, "get_paths", lambda *_, **__: paths)
    assert "setuptools" in build.get_requires_for_build_wheel()
    with pytest.raises(SystemExit, match=f"{missing} was not found.*apt-get install.*SYNOD_COMPILE=0"):
        build.build_wheel(str(tmp_path))
    assert not [*tmp_path.glob("*.whl")]


def test_a_misspelled_request_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("SYNOD_COMPILE", "yes")
    with pytest.raises(SystemExit, match="must be 1"):
        build.build_wheel(str(tmp_path))

"""`synod run` starts each instance in the release to which a symbolic link points at that moment."""

import sys
from pathlib import Path

import pytest

from _cells import FEW_SHARDS, clean_environment
from synod.tools.runner._release import Releases, logical_directory
from tools.runner.runner_process import APP, Running


@pytest.fixture
def root(tmp_path):
    """Two releases, each with a virtualenv, and the link `current` to the first."""
    for release in "12":
        (tmp_path / "releases" / release / ".venv" / "bin").mkdir(parents=True)
        (tmp_path / "releases" / release / ".venv" / "bin" / "python").symlink_to(sys.executable)
        (tmp_path / "releases" / release / "src").mkdir()
    (tmp_path / "current").symlink_to("releases/1")
    return tmp_path.resolve()


def deploy(root: Path) -> Path:
    (root / "next").symlink_to("releases/2")
    (root / "next").replace(root / "current")
    return root / "releases" / "2"


@pytest.mark.parametrize("spelling", ["current", "releases/1"])
@pytest.mark.parametrize("link_in", ["directory", "command"])
def test_directory_virtualenv_and_import_path_follow_the_link(root, monkeypatch, spelling, link_in):
    """An installer writes the resolved path of Python into `synod`, and a service manager resolves the directory."""
    monkeypatch.setattr(sys, "executable", f"{root}/{spelling}/.venv/bin/python")
    monkeypatch.setenv("PYTHONPATH", f"{root}/{spelling}/src:relative:{root}/releases/10")
    monkeypatch.setenv("PATH", f"{root}/{spelling}/.venv/bin")
    directory, command = ("current", "releases/1") if link_in == "directory" else ("releases/1", "current")
    releases = Releases(root / directory / "src", root / command / ".venv/bin/synod")
    assert releases.current()[:2] == (root / "releases/1/src", f"{root}/releases/1/.venv/bin/python")
    new = deploy(root)
    release = releases.current()
    assert release[:2] == (new / "src", f"{new}/.venv/bin/python")
    assert release.variables["PYTHONPATH"] == f"{new}/src:relative:{root}/releases/10"
    assert release.variables["PATH"] == f"{new}/.venv/bin"
    assert releases.ignored_link() is None


def test_a_link_that_the_command_was_not_started_through_is_reported(root):
    """The user may have chosen the directory on purpose, so the instances stay there."""
    releases = Releases(root / "releases/1", Path(sys.executable))
    assert releases.ignored_link() is None
    deploy(root)
    assert (releases.current().directory, releases.ignored_link()) == (root / "releases/1", root / "current")


def test_a_release_without_a_virtualenv_starts_with_a_warning(root, monkeypatch, caplog):
    """A crashed instance must still be replaced."""
    monkeypatch.setattr(sys, "executable", f"{root}/current/.venv/bin/python")
    releases = Releases(root / "current", root / "current/.venv/bin/synod")
    (deploy(root) / ".venv/bin/python").unlink()
    assert releases.current().python == f"{root}/releases/1/.venv/bin/python"
    assert "the new release has no" in caplog.text


def test_a_stale_pwd_variable_is_ignored(root, monkeypatch):
    """A parent process that changes the directory for its child seldom updates the variable."""
    monkeypatch.chdir(root / "current")
    for variable, expected in ((root / "current", root / "current"), (root, root / "releases/1")):
        monkeypatch.setenv("PWD", str(variable))
        assert logical_directory() == expected


@pytest.mark.slow
def test_sighup_serves_the_new_release(root):
    """Otherwise a deploy is reported as done while the old code keeps running."""
    environment = clean_environment(PYTHONUNBUFFERED="1", PWD=str(root / "current"))
    (root / "releases/2/shop.py").write_text(FEW_SHARDS + APP.replace("os.getpid()})", '"new release"})'))
    running = Running(root / "current", 1, env=environment, flags=("--linger", "0"))
    try:
        running.wait_said("1 instance at")
        deploy(root)
        running.restart()
        assert running.post("1") == (200, {"pid": "new release"})
    finally:
        running.end()

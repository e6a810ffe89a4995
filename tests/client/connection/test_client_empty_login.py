"""A login or variable that a failed template has left empty is an error, never a silent fallback to another cell."""

import os
from dataclasses import make_dataclass

import pytest

import synod
from _cells import synod as typed
from synod.base import ConfigError
from synod.client._internal import credentials_in, find_credentials
from synod.service import AsyncDistributedSystem

EMPTY = {
    "no bytes": ("SYNOD_CONFIG", "", "specifies no cell. Add `cell ="),
    "a comment": ("SYNOD_CONFIG", "\ufeff# filled in by the deployment\r\n\r\n", "specifies no cell. Add `cell ="),
    "no cell": ("SYNOD_CONFIG", 'user = "app"\ntoken = "t"', "specifies no cell. Add `cell ="),
    "an empty cell": ("SYNOD_CONFIG", 'cell = ""', "cell is empty. Fill it in"),
    "an empty token": ("SYNOD_TOKEN_FILE", "\n", "is empty. Write the token"),
    "an empty CA": ("SYNOD_CA", "", "has no certificate"),
    "an empty SYNOD_CELL": ("SYNOD_CELL", None, "SYNOD_CELL is set, but empty"),
    "an empty SYNOD_CONFIG": ("SYNOD_CONFIG", None, "SYNOD_CONFIG is set, but empty"),
}


@pytest.fixture(params=EMPTY)
def empty(request, tmp_path, monkeypatch):
    """The variable that names something empty, and a part of the error."""
    name, text, cure = EMPTY[request.param]
    path = tmp_path / "login"
    path.touch(0o600)
    path.write_text(text or "", encoding="utf-8")
    monkeypatch.setenv(name, "" if text is None else str(path))
    return {name: os.environ[name]}, cure


async def test_every_api_refuses_it(empty):
    """Each process would otherwise start a cell of its own, and own every key."""
    _, cure = empty
    for create in (synod.connect, synod.BlockingCell, synod.process_cell, lambda: synod.DistributedSystem([len])):
        with pytest.raises(ConfigError, match=cure):
            create()
    jobs = synod.Jobs("shop", synod.every(5, name="a")(lambda: None))
    settings = synod.Settings(make_dataclass("Shop", [("discount", int, 0)]), "/settings/shop")
    for block in (AsyncDistributedSystem([len]), synod.Service("shop", key="/a/{b}"), jobs, settings):
        with pytest.raises(ConfigError, match=cure):
            await block.__aenter__()


@pytest.mark.parametrize("command", ["ls", "status"])
def test_commands_refuse_it(empty, command, monkeypatch):
    """They would otherwise ask whatever cell runs on this machine."""
    environment, cure = empty
    monkeypatch.setattr("synod.tools.cli._survey.first_cell", lambda _: pytest.fail("the default addresses were used"))
    done = typed(command, environment=environment)
    assert (done.returncode, cure in done.stderr) == (2, True), done.stderr


def test_a_cell_that_is_named_elsewhere_is_still_used(tmp_path, monkeypatch, caplog):
    """The null device hides the user's own login. An empty file does as well, with a warning."""
    monkeypatch.setenv("SYNOD_CONFIG", os.devnull)
    assert find_credentials().hosts is None
    monkeypatch.setenv("SYNOD_CELL", "127.0.0.1:1")
    assert (find_credentials().hosts, caplog.text) == ("127.0.0.1:1", "")
    (login := tmp_path / "client.toml").touch()
    monkeypatch.setenv("SYNOD_CONFIG", str(login))
    assert find_credentials().hosts == find_credentials().hosts == "127.0.0.1:1"
    assert caplog.text.count("is empty") == 1
    with pytest.raises(ConfigError, match="is empty"):
        credentials_in(login)
    login.write_text('cell = "127.0.0.1:2"')
    monkeypatch.setenv("SYNOD_CELL", "")
    assert find_credentials().hosts == "127.0.0.1:2"


def test_a_secret_with_the_default_mode_of_kubernetes_names_the_cure(tmp_path, monkeypatch):
    """`chmod` is not possible on a mounted Secret."""
    login = tmp_path / "client.toml"
    login.write_text('cell = "127.0.0.1:1"\nuser = "app"\ntoken = "t"')
    login.chmod(0o644)
    monkeypatch.setenv("SYNOD_CONFIG", str(login))
    with pytest.raises(ConfigError, match="defaultMode: 0440"):
        find_credentials()

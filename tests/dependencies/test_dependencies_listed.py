"""The source cannot use a private part of another library without naming a test for it."""

import re
from pathlib import Path

import pytest
from private_uses import LISTED, TESTS, suspects

ROOT = Path(__file__).parents[2]


def test_every_private_use_is_listed():
    harmless = {*LISTED["documented"], *LISTED["own"]}
    found = {suspect for suspect in suspects(ROOT / "src") if suspect.split()[1] not in harmless}
    assert found == {name for use in LISTED["use"] for name in use["names"]}, (
        "update tests/dependencies/private_uses.toml"
    )


def test_every_use_has_tests_that_exist():
    assert all(use["tests"] and use["if_gone"] for use in LISTED["use"])
    for test in TESTS:
        file, _, name = test.partition("[")[0].partition("::")
        assert re.search(rf"def {name or 'test_.*'}\(", (ROOT / file).read_text()), test


@pytest.mark.parametrize("use", LISTED["use"], ids=lambda use: use["what"][:40])
def test_a_use_keeps_working_or_has_a_test_of_its_message(use):
    outcome, _, _ = use["if_gone"].partition(": ")
    assert outcome in ("works", "warns", "refuses")
    assert outcome == "works" or use["tests_if_gone"]
    source = Path(__file__).with_name("test_dependencies_missing.py").read_text()
    for test in use.get("tests_if_gone", ()):
        assert f"def {test}(" in source


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("client._pool", "_pool"),
        ("getattr(client, '_pool', None)", "_pool"),
        ("from httpx import _config", "httpx._config"),
        ("import _asyncio", "_asyncio"),
        ("from uvicorn.lifespan.on import LifespanOn", "uvicorn.lifespan.on"),
        ("sys.modules.get('flask.ctx')", "flask.ctx"),
        ("part_of('flask.ctx:AppContext')", "flask.ctx"),
        ("from flask import Flask\nclass App(Flask): ...", "flask.Flask"),
        ("import flask\nflask.Flask.run = None", "flask.Flask.run"),
        ("Patch('flask.app:Flask._find')", "flask.app:Flask._find"),
        ("frame.f_locals['job']", "f_locals"),
    ],
)
def test_a_new_use_is_found(source, name, tmp_path):
    (tmp_path / "new.py").write_text(source)
    assert suspects(tmp_path) == {f"new.py {name}"}

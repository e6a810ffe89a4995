"""`synod routes` shows the key of each route without a cell, and flags the writes that have none."""

import json
import re
import sys

import pytest
from click.testing import CliRunner

from _docs import example, page
from synod.framework.service import _service
from synod.tools.cli._app import app

GUIDE = page("guide/keys")
EXAMPLE = example(GUIDE, "store")
FORGOTTEN = '\nprint("imported")\napi.post("/users/{name}")(lambda name: None)\n'


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs the command for a module's source."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(_service, "_services", {})  # `--name` would find an earlier test's service of that name

    def invoke(source, *options):
        (tmp_path / "store.py").write_text(source)
        return CliRunner().invoke(app, ["routes", "store:app", *options])

    yield invoke
    sys.modules.pop("store", None)


def test_the_example_of_the_guide_prints_what_the_guide_shows(run):
    result = run(EXAMPLE, "--check")
    assert (result.exit_code, result.stderr) == (0, "")
    assert f"$ synod routes store:app\n{result.stdout}```" in GUIDE


def test_an_unprotected_write_is_flagged_and_fails_the_check(run):
    result = run(EXAMPLE + FORGOTTEN, "--check")
    assert result.exit_code == 1
    assert re.search(r"POST +/users/\{name\} +UNPROTECTED", result.stdout)
    assert "1 route writes without a key" in result.stderr


def test_json_has_every_route_and_nothing_else(run):
    result = run(EXAMPLE + FORGOTTEN, "--json")
    assert result.exit_code == 0
    document = json.loads(result.stdout)
    rows = {(row.pop("method"), row.pop("path")): row for row in document["routes"]}
    assert rows["POST", "/users/{name}"] == {"kind": "unprotected", "key": None, "options": None}
    assert rows["PUT", "/orders/{order_id}/items/{sku}"] == {
        "kind": "writes",
        "key": "/orders/{order_id}",
        "options": {"busy": "wait", "wait_s": 4, "run_s": 120, "read_only": False},
    }
    assert (document["service"], len(document["warnings"])) == ("store", 1)


def test_an_application_without_readable_routes_shows_its_templates(run):
    result = run("async def app(scope, receive, send): ...", "--name", "plain", "--key", "/items/{sku}")
    assert re.search(r"\* +/items/\{sku\} +/items/\{sku\}", result.stdout)
    assert "routes cannot be inspected" in result.stdout

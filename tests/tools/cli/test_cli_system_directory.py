"""`synod up` and `synod verify` recognize the `data_dir` of a `DistributedSystem`."""

import json

import pytest
from click.testing import CliRunner

import synod
from synod.tools.cli._app import app
from synod.tools.runner import LocalCell

pytestmark = pytest.mark.slow


def invoke(*words):
    return CliRunner().invoke(app, [*map(str, words)], catch_exceptions=False)


@pytest.mark.parametrize("names", [["node1"], ["data", "lock", "node3"]])
def test_verify_checks_every_node(tmp_path, names):
    with synod.DistributedSystem(names, data_dir=tmp_path) as system:
        assert system.process_request(synod.Request("write", "sku-17", 5))
        assert invoke("verify", tmp_path).exit_code == 2, "the nodes are running"
    sound = invoke("verify", tmp_path)
    assert sound.exit_code == 0
    assert all(f"{tmp_path / name}: replica" in sound.stdout for name in names)
    (tmp_path / names[-1] / "identity.json").write_text("{}")
    damaged = invoke("verify", tmp_path, "--json")
    assert (damaged.exit_code, json.loads(damaged.stdout)["sound"]) == (1, False)
    assert str(tmp_path / names[-1]) in damaged.stderr


def test_up_warns_of_data_that_it_does_not_serve_and_still_starts(tmp_path, monkeypatch):
    monkeypatch.setattr(LocalCell, "run", lambda _: 0)
    with synod.DistributedSystem(["node1"], data_dir=tmp_path / "nodes"):
        pass
    synod.local(str(tmp_path / "machine/replica/data")).close()
    synod.local(str(tmp_path / "own/replica-1/data")).close()
    for name, warning in (("nodes", "(node1)"), ("machine", "add --join"), ("own", ""), ("new", "")):
        done = invoke("up", "--data-dir", tmp_path / name)
        assert (done.exit_code, bool(done.stderr)) == (0, bool(warning))
        assert warning in done.stderr

"""`synod up` names the setting that points clients to another cell."""

import pytest

from synod.client.connection._credentials import CONFIG
from synod.tools.cli._up import _announce


@pytest.mark.parametrize("variables", [(), ("SYNOD_JOIN",), ("SYNOD_CELL", "SYNOD_JOIN")])
def test_the_setting_that_takes_effect_is_named(tmp_path, monkeypatch, capsys, variables):
    (tmp_path / "client.toml").write_text('cell = "127.0.0.1:1"\n')
    monkeypatch.setenv(CONFIG, str(tmp_path / "client.toml"))
    monkeypatch.delenv("SYNOD_CELL", raising=False)
    for name in variables:
        monkeypatch.setenv(name, "127.0.0.1:2")
    _announce([{"id": 1, "pid": 1, "client": "127.0.0.1:3", "http": "127.0.0.1:4"}], as_json=False)
    source = variables[0] if variables else "your client config file"
    assert capsys.readouterr().err.startswith(f"{source} points to another cell")

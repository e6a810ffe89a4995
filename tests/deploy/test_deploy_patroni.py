"""`deploy/patroni/prepare.py` writes private files, and refuses what would not work. `make engines` runs Patroni itself."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

PREPARE = Path(__file__).parents[2] / "deploy" / "patroni" / "prepare.py"

pytestmark = pytest.mark.requires("postgres")  # which brings openssl


def prepare(directory: Path, *hosts: str, user: str = "patroni", token: str = "first") -> subprocess.CompletedProcess:
    (directory / "login.toml").write_text(f'cell = "a,b,c"\nuser = "{user}"\ntoken = "{token}"\nca = "CA"\n')
    command = [sys.executable, PREPARE, "login.toml", *hosts]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)


def files(directory: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in (directory / "patroni").iterdir()}


def test_a_new_token_changes_only_the_login(tmp_path: Path) -> None:
    """The service trusts the existing certificate, and the operator has edited the settings."""
    assert prepare(tmp_path, "db1", "10.0.0.2").returncode == 0
    (tmp_path / "patroni" / "patroni.yml").write_text("edited")
    before = files(tmp_path)
    assert prepare(tmp_path, "db1", "10.0.0.2", token="second").returncode == 0
    after = files(tmp_path)
    assert [name for name in after if after[name] != before[name]] == ["cell.yml"]
    assert json.loads(after["cell.yml"])["zookeeper"]["auth_data"] == {"x509": "patroni:second"}
    assert {path.stat().st_mode & 0o777 for path in (tmp_path / "patroni").iterdir()} == {0o600}


def test_a_host_that_the_certificate_lacks_is_refused(tmp_path: Path) -> None:
    """Otherwise, nobody could connect to that server after its promotion."""
    prepare(tmp_path, "db1", "db2")
    before = files(tmp_path)
    refused = prepare(tmp_path, "db1", "db2", "db3", token="second")
    assert refused.returncode == 1
    assert "is not valid for db3" in refused.stderr
    assert files(tmp_path) == before


def test_the_login_of_another_user_is_refused(tmp_path: Path) -> None:
    """Patroni would create znodes that it cannot read."""
    refused = prepare(tmp_path, "db1", user="shop")
    assert refused.returncode == 1
    assert "synod user add patroni" in refused.stderr
    assert not (tmp_path / "patroni").exists()

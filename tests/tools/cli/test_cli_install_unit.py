"""systemd reads the paths in the unit of `synod install` as they are, whatever characters they contain."""

import os
import subprocess
import sys

import pytest

from synod.base import UserError
from synod.tools.cli._install import unit_text


@pytest.mark.requires("systemd-analyze")
@pytest.mark.parametrize("name", ["anna's", 'a"b', "a\\n\\", "a b", "a\tb", "100%n", "${HOME}", "商店", "a ;#"])
def test_systemd_reads_special_characters_literally(tmp_path, monkeypatch, name):
    """Without its `ReadWritePaths`, a replica cannot write its data."""
    python = tmp_path / name
    python.symlink_to(sys.executable)
    monkeypatch.setattr(sys, "executable", str(python))
    unit = tmp_path / "synod.service"
    unit.write_text(unit_text(f"/srv/{name}"))
    command, environment = ["systemd-analyze", "verify", unit], os.environ | {"SYSTEMD_LOG_LEVEL": "debug"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0
    assert f"ReadWritePaths: -/srv/{name}\n" in done.stdout
    assert "${HOME}" not in done.stdout.partition("Command Line:")[2].replace("\\", "").replace("$$", "")


def test_a_line_break_is_refused():
    """`ReadWritePaths` has no escape for it."""
    with pytest.raises(UserError, match="line break"):
        unit_text("/srv/a\nb")

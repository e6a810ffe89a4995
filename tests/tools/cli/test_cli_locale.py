"""A command completes in a locale that lacks some characters of its output."""

import os
import subprocess
import sys

import pytest

import synod

pytestmark = pytest.mark.slow

ASCII = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}


@pytest.mark.parametrize(
    ("variables", "shown"), [(ASCII, rb"Caf\xe9 \u20ac"), ({"PYTHONIOENCODING": "latin-1"}, b"Caf\xe9 \\u20ac")]
)
def test_a_character_that_the_locale_lacks_is_escaped(tmp_path, variables, shown):
    (tmp_path / "shop.json").write_text('{"title": "Café €"}', encoding="utf-8")
    with synod.local() as cell:
        for words in (["set", "/settings/shop", "--file", "shop.json"], ["get", "/settings/shop"]):
            command = [sys.executable, "-m", "synod", "settings", *words, "--cell", cell.hosts]
            output = subprocess.check_output(command, cwd=tmp_path, env=os.environ | variables, timeout=60)
            assert shown in output


def test_a_file_name_keeps_its_bytes():
    program = "import sys\nfrom synod.tools.cli._output import clean_exit\nwith clean_exit(): print(sys.argv[1])"
    output = subprocess.check_output([sys.executable, "-c", program, "café"], env=os.environ | ASCII, timeout=60)
    assert output.decode().strip() == "café"

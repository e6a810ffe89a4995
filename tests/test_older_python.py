"""On a machine whose Python is too old, `make` gets a newer one, or says which command does.

The real Makefile and `.ci/python` run in a copy. Pythons and installers are stand-ins, which only record their arguments.
"""

import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
PROGRAMS = ("bash", "cat", "chmod", "cp", "dirname", "ln", "make", "mkdir", "rm", "touch")

NEW_PYTHON = """#!/bin/sh
case "$*" in
  *"print("*) echo "$0" ;;
  "-m venv"*) mkdir -p .venv/bin && cp "$0" .venv/bin/python ;;
esac
"""

OLD_PYTHON = """#!/bin/sh
test "$1 $2" = "-m venv" && test -e "$SPARE/uv" || exit 1
mkdir -p "$3/bin" && cp "$SPARE/python" "$SPARE/uv" "$3/bin"
"""

MICROMAMBA = """#!/bin/sh
echo "micromamba $*" >>"$SPARE/calls"
mkdir -p "$5/bin" && cp "$SPARE/python" "$5/bin"
"""

UV = """#!/bin/sh
echo "uv $*" >>"$SPARE/calls"
folder=$UV_PYTHON_INSTALL_DIR/cpython/bin
if test "$2" = install; then mkdir -p "$folder" && cp "$SPARE/python" "$folder"; else echo "$folder/python"; fi
"""


class Machine:
    def __init__(self, root):
        self.root = root
        self.write("clone/Makefile", (ROOT / "Makefile").read_text())
        self.write("clone/.ci/python", (ROOT / ".ci/python").read_text())
        self.write("clone/.python-version", "3.99\n")
        self.write("clone/constraints.txt", "")
        self.write("spare/python", NEW_PYTHON)
        self.write("spare/calls", "")
        self.write("bin/python3", OLD_PYTHON)
        for program in PROGRAMS:
            (root / "bin" / program).symlink_to(shutil.which(program))

    def write(self, name, text):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)

    def make(self, *options):
        variables = {"PATH": str(self.root / "bin"), "SPARE": str(self.root / "spare")}
        command = ["make", ".venv/.made", *options]
        return subprocess.run(
            command, cwd=self.root / "clone", env=variables, capture_output=True, text=True, check=False
        )

    @property
    def installs(self):
        return [call for call in (self.root / "spare/calls").read_text().splitlines() if " find " not in call]

    @property
    def has_new_environment(self):
        python = self.root / "clone/.venv/bin/python"
        return python.exists() and python.read_text() == NEW_PYTHON


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path / "a user's machine")


@pytest.mark.parametrize(("name", "text"), [("bin/micromamba", MICROMAMBA), ("bin/uv", UV), ("spare/uv", UV)])
def test_make_installs_the_projects_python_once(machine, name, text):
    machine.write(name, text)
    for _ in range(2):
        shutil.rmtree(machine.root / "clone/.venv", ignore_errors=True)
        done = machine.make()
        assert (done.returncode, machine.has_new_environment) == (0, True), done.stderr
    [install] = machine.installs
    assert install.endswith("3.99")


@pytest.mark.parametrize("name", ["python3", "python3.99"])
def test_a_python_that_is_new_enough_is_used(machine, name):
    machine.write(f"bin/{name}", NEW_PYTHON)
    machine.write("bin/micromamba", MICROMAMBA)
    assert (machine.make().returncode, machine.has_new_environment, machine.installs) == (0, True, [])


def test_an_environment_with_an_older_python_is_replaced(machine):
    machine.write("clone/.venv/bin/python", OLD_PYTHON)
    machine.write("bin/python3", NEW_PYTHON)
    assert (machine.make().returncode, machine.has_new_environment) == (0, True)


@pytest.mark.parametrize(
    ("failing", "command"),
    [("python3", "apt-get install python3-venv"), ("micromamba", "uv python install 3.99"), ("uv", "python=3.99")],
)
def test_a_failed_installation_names_a_command(machine, failing, command):
    machine.write(f"bin/{failing}", "#!/bin/sh\nexit 1")
    done = machine.make()
    assert (done.returncode, machine.has_new_environment) == (2, False)
    assert command in done.stderr


def test_an_old_python_that_the_user_has_named_is_refused(machine):
    machine.write("bin/micromamba", MICROMAMBA)
    done = machine.make("PYTHON=python3")
    assert (done.returncode, machine.installs) == (2, [])
    assert "synod needs Python 3.99 or newer" in done.stdout

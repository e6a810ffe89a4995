"""The files of `make dist`: synod runs outside its checkout, whichever of them it is installed from, or from git."""

import json
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

pytestmark = [pytest.mark.slow, pytest.mark.requires("dist")]


def source(kind: str, directory: Path) -> str:
    """Return what pip installs."""
    if kind == "git":
        # A complete repository with one commit. pip makes a partial clone, and git would recurse without end if the
        # original were a shallow clone, as this checkout may be.
        repository = directory / "repository"
        repository.mkdir()
        packed = subprocess.run(["git", "archive", "HEAD"], cwd=ROOT, capture_output=True, check=True).stdout
        subprocess.run(["tar", "x"], cwd=repository, input=packed, check=True)
        who = ("-c", "user.name=test", "-c", "user.email=test@example.com")
        for command in (("init", "--quiet"), ("add", "--all"), (*who, "commit", "--quiet", "--message=test")):
            subprocess.run(["git", *command], cwd=repository, check=True)
        # Not `synod-cell @ git+...`: pip 23 refuses that for an address without a host.
        return f"git+file://{repository}"
    pattern = {"sources": "*.tar.gz", "pure": "*-none-any.whl", "compiled": "*manylinux*.whl"}[kind]
    (found,) = (ROOT / "dist").glob(f"synod_cell-{pattern}")
    return str(found)


def contents(wheel: Path) -> tuple[dict[str, bytes], set[str]]:
    """Return the files of the package, and the lines that name its dependencies and commands."""
    with zipfile.ZipFile(wheel) as archive:
        files = {name: archive.read(name) for name in archive.namelist()}
    about = b"".join(data for name, data in files.items() if name.endswith(("/METADATA", "/entry_points.txt")))
    package = {name: data for name, data in files.items() if name.startswith("synod/")}
    return package, {line for line in about.decode().splitlines() if line.startswith(("Requires-", "synod ="))}


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("kind", ["sources", "git"])
def test_sources_give_the_pure_wheel(kind: str, tmp_path: Path) -> None:
    """Pip builds the same package from the sources and from a git address, so one test can run it for all of them."""
    pip = (sys.executable, "-m", "pip", "--disable-pip-version-check", "wheel", "--quiet", "--no-deps")
    environment = {name: value for name, value in os.environ.items() if name != "SYNOD_COMPILE"}
    # One test shows that the build names what it needs.
    how = ["--no-build-isolation"] if kind == "git" else ["--build-constraint", ROOT / "constraints.txt"]
    command = [*pip, *how, "--wheel-dir", "made", source(kind, tmp_path)]
    subprocess.run(command, env=environment, cwd=tmp_path, check=True)
    (made,) = (tmp_path / "made").glob("*.whl")
    package, about = contents(made)
    wanted, wanted_about = contents(Path(source("pure", tmp_path)))
    if kind == "git":  # its last commit may be older than the wheel
        sources = tmp_path / "repository" / "src"
        wanted = {str(path.relative_to(sources)): path.read_bytes() for path in sources.rglob("*") if path.is_file()}
    assert package == wanted
    assert about == wanted_about


def test_a_wheel_has_the_monitoring_files() -> None:
    """Pip installs them in `share/synod`, for operators who have no checkout."""
    with zipfile.ZipFile(source("compiled", ROOT)) as archive:
        shared = {name.partition(".data/data/")[2] for name in archive.namelist()}
    assert {"share/synod/prometheus-rules.yaml", "share/synod/grafana-dashboard.json"} <= shared


def install(python: Path, *arguments: object) -> None:
    """Install packages where another interpreter keeps its own."""
    pip = (sys.executable, "-m", "pip", "--python", python, "--disable-pip-version-check", "install", "--quiet")
    subprocess.run([*pip, "--no-compile", "--constraint", ROOT / "constraints.txt", *arguments], check=True)


@pytest.fixture(scope="module")
def new_python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the interpreter of a new environment, which has only synod and what its wheel says that it needs."""
    directory = tmp_path_factory.mktemp("new")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory / "venv"], check=True)
    python = directory / "venv" / "bin" / "python"
    install(python, source("pure", directory))
    return python


IMPORTED = """
import synod
from synod.base import is_compiled
with synod.local() as cell, cell.connect_blocking() as client:
    client.create("/a", b"1")
    print(is_compiled(), client.get("/a")[0].decode(), synod.__file__)
"""


def runs_from(python: Path, *, compiled: bool) -> None:
    """Check that a cell in one process works, and where its code is."""
    environment = {**os.environ, "PYTHONSAFEPATH": "1"}
    done = subprocess.run([python, "-c", IMPORTED], env=environment, capture_output=True, text=True, check=True)
    is_compiled, value, place = done.stdout.split()
    assert (is_compiled, value) == (str(compiled), "1")
    assert Path(place).is_relative_to(python.parents[1])


@pytest.mark.thorough
def test_the_pure_wheel_runs_in_a_new_environment(new_python: Path, tmp_path: Path) -> None:
    """The demo runs replicas, instances and a load client to the end of the audit, without the checkout."""
    install(new_python, "--no-deps", "--force-reinstall", source("pure", tmp_path))
    runs_from(new_python, compiled=False)
    requests = [
        {"id": f"r-{n}", "type": "write", "key": f"sku-{n % 20}", "op": "restock", "quantity": 1} for n in range(100)
    ]
    (tmp_path / "requests").write_text("\n".join(map(json.dumps, requests)))
    done = subprocess.run(
        (new_python.with_name("synod"), "demo", "--requests", "requests"),
        env={**os.environ, "PYTHONSAFEPATH": "1"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "The audit passed." in done.stdout + done.stderr


def test_the_compiled_wheel_runs_in_a_new_environment(new_python: Path, tmp_path: Path) -> None:
    """It has the same modules as the pure one, some of them compiled."""
    install(new_python, "--no-deps", "--force-reinstall", source("compiled", tmp_path))
    runs_from(new_python, compiled=True)

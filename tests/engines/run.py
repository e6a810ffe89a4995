"""Test the failover of Spark, Flink and Patroni on a cell, and Spark's totals of a service's state.

Run `make engines`, or `python tests/engines/run.py spark`. `patroni-strict` and `patroni-async` are variants of `patroni`.

The settings come from the guide and from `deploy`, with the addresses of this run. An engine that is not installed yet is
installed first, each in an environment of its own below `.engines`, because their dependencies exclude each other and
those of synod.
"""

import re
import shutil
import subprocess
import sys
import tempfile
import venv
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT))

import flink_managers  # noqa: E402 -- all need the path above
import patroni_failover  # noqa: E402
import spark_masters  # noqa: E402
import spark_parquet  # noqa: E402
from bench.peers import SynodCell  # noqa: E402
from supervised import Failed, told  # noqa: E402

HOMES: Final = {"spark": "pyspark", "flink": "pyflink"}

PACKAGES: Final = {
    "spark": (["pyspark==4.3.0"],),
    # Flink's package asks for Apache Beam, which only functions in Python need.
    "flink": (
        ["--no-deps", "apache-flink==2.3.0", "apache-flink-libraries==2.3.0"],
        ["py4j==0.10.9.7", "cloudpickle", "python-dateutil", "pytz", "typing_extensions", "ruamel.yaml"],
    ),
    "patroni": (["patroni[zookeeper,psycopg3]==4.1.6", "kazoo==2.11.0"],),
}
JAVA_MIN: Final = 17


def main(engines: list[str]) -> int:
    """Try the named engines, or all; return the exit code."""
    known = [*HOMES, *patroni_failover.VARIANTS]
    for name in engines or known:
        if name not in known:
            print(f"there is no engine {name}: name some of {', '.join(known)}", file=sys.stderr)
            return 2
        if name in HOMES and java_version() < JAVA_MIN:
            print(f"{name} needs Java {JAVA_MIN}: on Debian, apt-get install default-jre-headless", file=sys.stderr)
            return 2
        if name not in HOMES and (reason := patroni_failover.why_not()):
            print(f"{name} cannot run here: {reason}", file=sys.stderr)
            return 2
    for name in engines or known:
        programs = installed(name if name in HOMES else "patroni")
        directory = Path(tempfile.mkdtemp(prefix=f"synod-{name}-"))
        told(f"{name}: starting a cell and the servers that could lead; the logs are in {directory}")
        try:
            if name in HOMES:
                run_java_engine(name, packages_of(programs) / HOMES[name], directory)
            else:
                patroni_failover.run(programs, directory, name)
        except Failed as failure:
            print(f"failed: {failure}", file=sys.stderr)
            return 1
        shutil.rmtree(directory)
    return 0


def run_java_engine(name: str, home: Path, directory: Path) -> None:
    """Try Spark or Flink, whose package is in `home`."""
    with SynodCell(directory / "cell", settings={"session.timeout_ms_max": 6_000}) as cell:
        engine = directory / name
        engine.mkdir()
        if name == "spark":
            spark_parquet.run(home, engine, cell)
            options = settings_of(name, cell, engine).strip().partition("=")[2].strip('"')
            spark_masters.run(home, engine, cell, options)
        else:
            flink_managers.run(home, engine, cell, settings_of(name, cell, engine))


def settings_of(engine: str, cell: SynodCell, directory: Path) -> str:
    """Return the settings that the guide gives for an engine, with this cell and this directory."""
    guide = (ROOT / "docs" / "guide" / "integrations.md").read_text()
    found = re.search(rf"<!-- example: {engine} -->\n *```\w+\n *(.*?) *```", guide, re.DOTALL)
    assert found is not None, "the guide has the settings"
    return found[1].replace("db1:2181,db2:2181,db3:2181", cell.hosts).replace("/shared/flink", str(directory))


def installed(engine: str) -> Path:
    """Return the `bin` directory of the engine's environment; install it if it is missing."""
    place = ROOT / ".engines" / engine
    python = place / "bin" / "python"
    done = place / ".made"
    if not done.exists():
        told(f"{engine}: installing; this can take minutes")
        shutil.rmtree(place, ignore_errors=True)
        venv.create(place, with_pip=True)
        for packages in PACKAGES[engine]:
            subprocess.run(
                [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", *packages], check=True
            )
        done.touch()
    return python.parent


def packages_of(programs: Path) -> Path:
    """Return the directory of an environment's packages."""
    python = programs / "python"
    find = "import sysconfig; print(sysconfig.get_path('purelib'))"
    packages = subprocess.run([python, "-c", find], capture_output=True, text=True, check=True).stdout.strip()
    return Path(packages)


def java_version() -> int:
    """Return the major version of Java; 0 without one."""
    if shutil.which("java") is None:
        return 0
    said = subprocess.run(["java", "-version"], capture_output=True, text=True, check=False).stderr
    found = re.search(r'version "(\d+)', said)
    return int(found[1]) if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

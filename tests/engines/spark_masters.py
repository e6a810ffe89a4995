"""Spark on a cell: two standalone masters, one of which leads, and an application that goes on while they change."""

import re
import subprocess
import time
from pathlib import Path
from typing import Final

from bench.peers import SynodCell, free_ports
from supervised import Failed, Service, Supervisor, document, told

ROUNDS: Final = Path(__file__).with_name("spark_rounds.py")
SMALL: Final = {"SPARK_DAEMON_MEMORY": "256m", "SPARK_LOCAL_IP": "127.0.0.1", "SPARK_NO_DAEMONIZE": "1"}


def run(home: Path, directory: Path, cell: SynodCell, options: str) -> None:
    """Run an application, and kill the leading master and each replica while it runs.

    Args:
        home: the package `pyspark`; its Python is that of the environment around it.
        directory: an empty one.
        cell: that runs.
        options: the guide's value of `SPARK_DAEMON_JAVA_OPTS`.

    Raises:
        Failed: a sum was wrong, or something stood still.
    """
    ports = free_ports(6)
    masters = "spark://" + ",".join(f"127.0.0.1:{port}" for port in ports[:2])
    launch = str(home / "bin" / "spark-class")
    python = home.parents[3] / "bin" / "python"
    environment = {**SMALL, "SPARK_HOME": str(home), "PYSPARK_PYTHON": str(python)}
    package = "org.apache.spark.deploy"
    with Supervisor(directory) as engine:
        for number in (0, 1):
            where = ["--host", "127.0.0.1", "--port", str(ports[number]), "--webui-port", str(ports[2 + number])]
            command = [launch, f"{package}.master.Master", *where]
            engine.add(f"master-{number}", command, {**environment, "SPARK_DAEMON_JAVA_OPTS": options})

        def leader() -> int | None:
            """The master that leads and has a worker."""
            for number in (0, 1):
                state = document(f"http://127.0.0.1:{ports[2 + number]}/json/")
                if state and state["status"] == "ALIVE" and any(one["state"] == "ALIVE" for one in state["workers"]):
                    return number
            return None

        where = ["--host", "127.0.0.1", "--port", str(ports[4]), "--webui-port", str(ports[5])]
        where += ["--cores", "2", "--memory", "1g", "--work-dir", str(directory / "work")]
        engine.add("worker", [launch, f"{package}.worker.Worker", *where, masters], environment)
        engine.wait(leader, "a worker at the leading master")
        rounds = engine.add("rounds", [str(python), str(ROUNDS), masters], environment)

        def go_on(what: str) -> None:
            """Wait until a master leads, and the application has finished three more rounds."""
            before = sums(rounds)
            began = time.monotonic()
            engine.wait(leader, f"a leading master after {what}")
            led_s = time.monotonic() - began
            engine.wait(lambda: True if sums(rounds) >= before + 3 else None, f"three rounds after {what}")
            told(f"Spark: {what}; a master led after {led_s:.1f} s, and the application went on")

        engine.wait(lambda: True if sums(rounds) else None, "the first round of the application")
        leading = engine.wait(leader, "a leading master")
        engine.services[leading].kill()
        # The dead master cannot answer, so the next one that leads is another, or the same after its restart.
        go_on("the leading master was killed")
        for number in range(cell.replicas):
            cell.processes.kill(number)
            go_on(f"replica {number + 1} was killed")
            cell.processes.start(number)
            cell.wait_serving()
        if rounds.starts > 1:
            raise Failed(f"Spark's application ended {rounds.starts - 1} times; see {rounds.log}")
        rounds.kill()
        engine.services.remove(rounds)
        once = subprocess.run(
            [python, ROUNDS, masters, "1"],
            env={**environment},
            capture_output=True,
            text=True,
            timeout=180,
            check=False,
        )
        if once.returncode:
            raise Failed(f"Spark accepted no new application: {once.stderr[-2_000:]}")
        told(f"Spark: {sums(rounds)} rounds had the right sum, and a new application was accepted")


def sums(rounds: Service) -> int:
    """Return how many rounds are done.

    Raises:
        Failed: one had a wrong sum.
    """
    text = rounds.log.read_text(errors="replace")
    if "wrong sum" in text:
        raise Failed(f"a round had a wrong sum; see {rounds.log}")
    return len(re.findall(r"^round \d+ is right$", text, re.MULTILINE))

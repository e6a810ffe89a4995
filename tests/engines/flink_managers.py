"""Flink on a cell: two JobManagers, one of which leads, and a job that goes on from its last checkpoint."""

import os
import re
import subprocess
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.peers import SynodCell, free_ports
from supervised import PATIENCE_S, Failed, Supervisor, document, told

ROWS: Final = 40_000
ROWS_PER_S: Final = 500

OPENED: Final = [
    f"--add-{how}={name}=ALL-UNNAMED"
    for how, name in (
        ("exports", "java.base/sun.net.util"),
        ("exports", "java.rmi/sun.rmi.registry"),
        ("exports", "java.security.jgss/sun.security.krb5"),
        ("opens", "java.base/java.lang"),
        ("opens", "java.base/java.net"),
        ("opens", "java.base/java.io"),
        ("opens", "java.base/java.nio"),
        ("opens", "java.base/sun.nio.ch"),
        ("opens", "java.base/java.lang.reflect"),
        ("opens", "java.base/java.text"),
        ("opens", "java.base/java.time"),
        ("opens", "java.base/java.util"),
        ("opens", "java.base/java.util.concurrent"),
        ("opens", "java.base/java.util.concurrent.atomic"),
        ("opens", "java.base/java.util.concurrent.locks"),
    )
]
"""What Flink's own scripts give to Java 17."""

LOG4J: Final = """
rootLogger.level = INFO
rootLogger.appenderRef.console.ref = Console
appender.console.name = Console
appender.console.type = CONSOLE
appender.console.layout.type = PatternLayout
appender.console.layout.pattern = %d{HH:mm:ss,SSS} %-5p %c{1} - %m%n
"""

SIZES: Final = """
jobmanager.memory.process.size: 700m
taskmanager.cpu.cores: 1
taskmanager.memory.framework.heap.size: 64m
taskmanager.memory.framework.off-heap.size: 64m
taskmanager.memory.jvm-metaspace.size: 160m
taskmanager.memory.jvm-overhead.min: 64m
taskmanager.memory.jvm-overhead.max: 64m
taskmanager.memory.task.heap.size: 128m
taskmanager.memory.task.off-heap.size: 0m
taskmanager.memory.managed.size: 32m
taskmanager.memory.network.min: 32m
taskmanager.memory.network.max: 32m
taskmanager.numberOfTaskSlots: 1
parallelism.default: 1
pekko.startup-timeout: 120 s
pekko.ask.timeout: 60 s
execution.checkpointing.interval: 2 s
restart-strategy.type: fixed-delay
restart-strategy.fixed-delay.attempts: 1000
restart-strategy.fixed-delay.delay: 1 s
"""

JOB: Final = Path(__file__).with_name("flink_job.py")


def run(home: Path, directory: Path, cell: SynodCell, settings: str) -> None:
    """Run the job, and kill the leading JobManager and each replica while it runs.

    Args:
        home: the package `pyflink`; its Python is that of the environment around it.
        directory: an empty one.
        cell: that runs.
        settings: the guide's lines for the configuration.

    Raises:
        Failed: something was lost, doubled or stood still.
    """
    log = directory / "log4j.properties"
    log.write_text(LOG4J)
    first = free_ports(6)
    java = ["java", *OPENED, f"-Dlog4j.configurationFile=file:{log}", "-cp", f"{home}/lib/*"]
    with Supervisor(directory) as engine:
        for number in (0, 1):
            conf = configure(directory / f"conf-{number}", settings, rest=first[number], rpc=first[2 + number])
            main = "org.apache.flink.runtime.entrypoint.StandaloneSessionClusterEntrypoint"
            engine.add(f"jobmanager-{number}", [*java[:1], "-Xmx400m", *java[1:], main, "--configDir", str(conf)], {})
        worker = configure(directory / "conf-worker", settings, rest=first[0], rpc=first[4])
        main = "org.apache.flink.runtime.taskexecutor.TaskManagerRunner"
        engine.add("taskmanager", [*java[:1], "-Xmx400m", *java[1:], main, "--configDir", str(worker)], {})
        urls = [f"http://127.0.0.1:{port}" for port in first[:2]]

        def ask(path: str) -> Any:
            return next((answer for url in urls if (answer := document(url + path)) is not None), None)

        def registered() -> bool | None:
            return True if (ask("/taskmanagers") or {}).get("taskmanagers") else None

        engine.wait(registered, "a worker at the leading JobManager")
        out = directory / "copied"
        job = submit(home, worker, out)

        def restored_after(checkpoint: int) -> int | None:
            """The last checkpoint, once the job runs and has made a new one."""
            state = ask(f"/jobs/{job}")
            done = ((ask(f"/jobs/{job}/checkpoints") or {}).get("latest") or {}).get("completed") or {}
            is_alive = state is not None and state["state"] in ("RUNNING", "FINISHED")
            return done["id"] if is_alive and done.get("id", 0) > checkpoint else None

        checkpoint = engine.wait(lambda: restored_after(0), "the first checkpoint")
        leader = leading(engine)
        began = time.monotonic()
        engine.services[leader].kill()
        checkpoint = engine.wait(
            lambda: restored_after(checkpoint), "a checkpoint after the leading JobManager was killed"
        )
        told(
            f"Flink: the leading JobManager was killed; the next checkpoint was done after {time.monotonic() - began:.1f} s"
        )
        for number in range(cell.replicas):
            began = time.monotonic()
            cell.processes.kill(number)
            checkpoint = engine.wait(partial(restored_after, checkpoint), f"a checkpoint without replica {number + 1}")
            told(
                f"Flink: replica {number + 1} was killed; the next checkpoint was done after {time.monotonic() - began:.1f} s"
            )
            cell.processes.start(number)
            cell.wait_serving()
        engine.wait(
            lambda: True if (ask(f"/jobs/{job}") or {}).get("state") == "FINISHED" else None, "the end of the job"
        )
    check(out)


def configure(conf: Path, settings: str, *, rest: int, rpc: int) -> Path:
    """Write a configuration; returns its directory."""
    conf.mkdir()
    own = f"rest.port: {rest}\nrest.bind-address: 127.0.0.1\nrest.address: 127.0.0.1\n"
    own += "jobmanager.bind-host: 127.0.0.1\ntaskmanager.bind-host: 127.0.0.1\n"
    own += f"jobmanager.rpc.address: 127.0.0.1\nhigh-availability.jobmanager.port: {rpc}\ntaskmanager.host: 127.0.0.1\n"
    (conf / "config.yaml").write_text(settings + own + SIZES)
    return conf


def submit(home: Path, conf: Path, out: Path) -> str:
    """Hand the job over, and return its id.

    Raises:
        Failed: Flink refused it.
    """
    python = home.parents[3] / "bin" / "python"
    command = [python, JOB, conf / "config.yaml", out, str(ROWS), str(ROWS_PER_S)]
    environment = {**os.environ, "_python_worker_execution_mode": "process"}  # no server for functions in Python
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    found = re.search(r"^job (\w+)$", done.stdout, re.MULTILINE)
    if found is None:
        raise Failed(f"Flink refused the job: {done.stderr[-2_000:]}")
    return found[1]


def leading(engine: Supervisor) -> int:
    """Return the number of the JobManager that was granted leadership last."""
    granted = re.compile(r"^([\d:,]+) .*DefaultDispatcherRunner.*granted leadership", re.MULTILINE)
    times = [max(granted.findall(service.log.read_text()), default="") for service in engine.services[:2]]
    if not any(times):
        raise Failed("no JobManager says that it leads")
    return times.index(max(times))


def check(out: Path) -> None:
    """Each row must be there once.

    Raises:
        Failed: it is not.
    """
    rows = Counter(
        int(line)
        for part in out.rglob("*")
        if part.is_file() and not part.name.startswith((".", "_"))
        for line in part.read_text().split()
    )
    if rows != Counter(range(1, ROWS + 1)):
        doubled = sum(count - 1 for count in rows.values())
        raise Failed(f"Flink wrote {len(rows):,} of {ROWS:,} rows, and {doubled:,} of them more than once")
    told(f"Flink: the result has each of {ROWS:,} rows once")

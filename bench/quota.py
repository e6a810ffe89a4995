"""A service that fills its quota: whether it deploys and restarts without errors, and what the operator's commands cost.

    python -m bench.quota --records 250000 --data /dev/shm

Three machines run `synod run --join` on loopback addresses, each with a replica and one instance of `_quota_app`. An offline import
fills the table. The parts then run in this order:

    reload     `synod reload` on each machine, while callers sign up and query on all three. No request may fail.
    restart    All machines stop, and start again. Once a machine reports that it is ready, none of its requests may fail.
    commands   Each command runs once, on all records. Its CPU time and peak memory are those of its own process. The CPU
               time of the machines is that of all replicas and instances meanwhile, including what they use when idle.

Callers never retry. Each result is printed as a line of JSON. The exit code is 1 if a request failed or a record is missing. Linux only.
"""

import argparse
import contextlib
import datetime as dt
import http.client
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from synod.processes import dying_with_parent
from synod.server import free_ports

from ._proc import descendants
from .peers import resident_bytes

SYNOD: Final = (sys.executable, "-m", "synod")
STATE: Final = (*SYNOD, "state", "club")
PARTS: Final = ("reload", "restart", "commands")
TEAMS: Final = 9973

QUOTA: Final = 250_000
"""The default limit of keys."""

SIGN_UPS_MAX: Final = 100_000
"""The quota is raised by this much, so that a full table can still take the callers' sign-ups."""

PATIENCE_S: Final = 600.0
PAUSE_S: Final = 0.1
"""Between two requests of a caller, and between two checks of a condition."""

type Result = dict[str, Any]


def user(number: int, domain: str = "example.com") -> dict[str, object]:
    """Return a record of about 160 bytes. It lacks `credits`, so a migration without a function has to rewrite it."""
    joined = dt.datetime(2026, 1, 1, tzinfo=dt.UTC) + dt.timedelta(seconds=17 * number, microseconds=1 + number % 999)
    return {
        "id": number,
        "email": f"u{number * 7919 % 100_000_007:09}@{domain}",
        "team": number % TEAMS,
        "plan": ("free", "plus", "team")[number % 3],
        "joined": joined.isoformat(),
        "note": f"Leave parcels at door {number % 977}, please",
    }


def write_users(path: Path, count: int, domain: str = "example.com") -> Path:
    """Write a file for `--import`."""
    with path.open("w") as file:
        file.writelines(json.dumps({"key": f"/users/{n}", "state": user(n, domain)}) + "\n" for n in range(count))
    return path


def until(condition: Callable[[], object], what: str) -> None:
    """Wait for a condition, or raise `TimeoutError` with its name."""
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"never came: {what}")
        time.sleep(PAUSE_S)


class Machine:
    """One `synod run --join`, which uses four ports from `port` on: three for the cell, and the public one."""

    def __init__(self, directory: Path, host: str, port: int) -> None:
        self.host, self.port = host, port
        self.log = directory / f"{host}.log"
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def request(self, path: str, body: object = None) -> tuple[int, str]:
        """Send a GET, or a POST of `body`, on a new connection. The status is 0 if no response arrives."""
        with contextlib.closing(http.client.HTTPConnection(self.host, self.port + 3, timeout=60)) as connection:
            try:
                if body is None:
                    connection.request("GET", path)
                else:
                    connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
                response = connection.getresponse()
                return response.status, response.read().decode()
            except (OSError, http.client.HTTPException) as error:
                return 0, repr(error)

    def is_ready(self) -> bool:
        """Return the result of a load balancer's health check."""
        assert self.process is not None
        if self.process.poll() is not None:
            raise RuntimeError(f"{self.host} has exited with {self.process.returncode}")
        return self.request("/.synod/ready")[0] == 200


class Cluster:
    """Three machines, and the commands of their operator."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.machines = [Machine(directory, f"127.0.0.{n}", port) for n, port in enumerate(free_ports(12)[::4], 1)]
        self._listed = ",".join(f"{machine.host}:{machine.port}" for machine in self.machines)
        self._env = {name: value for name, value in os.environ.items() if not name.startswith("SYNOD_")}
        self._env["SYNOD_SECRET"] = subprocess.check_output([*SYNOD, "secret"], text=True).strip()
        shutil.copy(Path(__file__).with_name("_quota_app.py"), directory / "club.py")

    def start(self, *, instances: int = 1) -> None:
        for machine in self.machines:
            options = {"join": self._listed, "host": machine.host, "port": machine.port + 3}
            options |= {"data-dir": machine.host, "instances": instances}
            with machine.log.open("a") as log:
                machine.process = subprocess.Popen(
                    [*SYNOD, "run", "club:app", *(f"--{name}={value}" for name, value in options.items())],
                    cwd=self.directory,
                    env=self._env | {"SYNOD_HOST": machine.host},
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    preexec_fn=dying_with_parent(signal.SIGTERM),
                )

    def stop(self) -> None:
        processes = [machine.process for machine in self.machines if machine.process is not None]
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait()

    def cpu_s(self) -> float:
        """Return the CPU time of all processes of the machines, including those that have ended."""
        ticks = 0
        for pid in (pid for machine in self.machines for pid in (machine.pid, *descendants(machine.pid))):
            with contextlib.suppress(OSError):  # it has just ended
                ticks += sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]))
        return ticks / os.sysconf("SC_CLK_TCK")

    def run(self, *words: object) -> tuple[Result, Path]:
        """Run a command, which must succeed. Return its costs, and the file with its output."""
        output, errors = self.directory / "output", self.directory / "errors"
        began, machines_before = time.monotonic(), self.cpu_s()
        with output.open("w") as out, errors.open("w") as err:
            process = subprocess.Popen(
                [*map(str, words)],
                cwd=self.directory,
                env=self._env | {"SYNOD_CELL": self._listed},
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
            )
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            raise subprocess.CalledProcessError(process.returncode, process.args, stderr=errors.read_text())
        return {
            "cpu_s": round(usage.ru_utime + usage.ru_stime, 1),
            "machines_cpu_s": round(self.cpu_s() - machines_before, 1),
            "peak_mib": usage.ru_maxrss >> 10,
            "wall_s": round(time.monotonic() - began, 1),
        }, output

    def responds(self) -> bool:
        """Return whether the cell serves clients."""
        try:
            self.run(*SYNOD, "ls", "/")
        except subprocess.CalledProcessError:
            return False
        return True


class Callers:
    """One caller for each machine, which signs up a user and lists a team in turns."""

    def __init__(self, machines: Sequence[Machine], first_id: int) -> None:
        self.signed_up: list[int] = []
        self._machines, self._ids = machines, itertools.count(first_id)

    @contextlib.contextmanager
    def calling(self) -> Iterator[Result]:
        """Call each machine from when it is first ready. The block starts once all have served, and its end completes the result."""
        began, is_done = time.monotonic(), threading.Event()
        responses: dict[Machine, list[tuple[int, str, float]]] = {machine: [] for machine in self._machines}
        result: Result = {"ready_after_s": []}

        def call(machine: Machine) -> None:
            until(lambda: is_done.is_set() or machine.is_ready(), f"the readiness of {machine.host}")
            result["ready_after_s"].append(round(time.monotonic() - began, 1))
            while not is_done.is_set():
                number = next(self._ids)
                for path, body in (("/users", user(number)), (f"/teams/{number % TEAMS}", None)):
                    sent = time.monotonic()
                    status, text = machine.request(path, body)
                    responses[machine].append((status, text, time.monotonic() - sent))
                    if body and status == 200:
                        self.signed_up.append(number)
                    is_done.wait(PAUSE_S)

        def wait_for_successes() -> None:
            before = {machine: len(found) for machine, found in responses.items()}

            def has_served(machine: Machine) -> bool:
                return [status for status, *_ in responses[machine][before[machine] :][-10:]] == [200] * 10

            until(lambda: any(c.done() for c in calls) or all(map(has_served, responses)), "successes on each machine")

        with ThreadPoolExecutor(len(self._machines)) as pool:
            calls = [pool.submit(call, machine) for machine in self._machines]
            try:
                wait_for_successes()
                yield result
                wait_for_successes()
            finally:
                is_done.set()
        for finished in calls:
            finished.result()
        everything = [*itertools.chain(*responses.values())]
        result["requests"] = len(everything)
        result["slowest_s"] = round(max(took for *_, took in everything), 2)
        result["failed"] = dict(Counter(f"{status} {text:.300}" for status, text, _ in everything if status != 200))


def fill(cluster: Cluster, records: int) -> Result:
    """Import the records while only the replicas run."""
    cluster.start(instances=0)
    until(cluster.responds, "the cell")
    if records > QUOTA:
        cluster.run(*STATE, "--import", write_users(cluster.directory / "users.jsonl", 1))
        cluster.run(*STATE, "--limit-keys", records, "--limit-bytes", "4G")
    costs, _ = cluster.run(*STATE, "--import", write_users(cluster.directory / "users.jsonl", records))
    cluster.run(*STATE, "--limit-keys", records + SIGN_UPS_MAX)
    return costs


def restart(cluster: Cluster, callers: Callers) -> Result:
    """Stop all machines, start them, and call each as soon as it is ready."""
    cluster.stop()
    cluster.start()
    with callers.calling() as result:
        result["machines_cpu_s"] = round(cluster.cpu_s(), 1)
    pids = [int(machine.request("/pid")[1]) for machine in cluster.machines]
    return result | {"instance_mib": max(map(resident_bytes, pids)) >> 20}


def reload(cluster: Cluster, callers: Callers) -> Result:
    """Reload one machine after the other, under load."""
    with callers.calling() as result:
        costs = [cluster.run(*SYNOD, "reload", machine.pid)[0] for machine in cluster.machines]
    del result["ready_after_s"]
    return result | {name: [each[name] for each in costs] for name in ("wall_s", "machines_cpu_s")}


def commands(cluster: Cluster, *, records: int, total: int, imported: int) -> Iterator[tuple[str, Result]]:
    """Measure each command, and check that it has covered all records. The import gives `imported` of them a new email."""
    changed = write_users(cluster.directory / "users.jsonl", imported, "example.org")
    for name, words, expected in (
        ("--check", (*STATE, "--check"), f"all {total:,} records fit"),
        ("--check --app", (*STATE, "--check", "--app", "club:app"), f"all {total:,} records fit"),
        ("--export", (*STATE, "--export"), f'"/users/{records - 1}"'),
        ("--sql", (*STATE, "--sql", "SELECT count(DISTINCT email) FROM users"), str(total)),
        ("migrate()", (sys.executable, "club.py"), str(records)),
        ("migrate(function)", (sys.executable, "club.py", "function"), str(total)),
        ("live --import", (*STATE, "--import", changed, "--overwrite"), f"{imported:,} replaced"),
    ):
        costs, output = cluster.run(*words)
        with output.open() as lines:  # a child's peak memory is at least that of this process
            if not any(expected in line for line in lines):
                costs["failed"] = f"the output lacks {expected!r}"
        yield name, costs


def measure(cluster: Cluster, parts: Sequence[str], *, records: int, imported: int) -> Iterator[tuple[str, Result]]:
    """Yield the name and the result of each step."""
    callers = Callers(cluster.machines, records)
    yield "offline --import", fill(cluster, records)
    yield "first start", restart(cluster, callers)
    if "reload" in parts:
        yield "reload", reload(cluster, callers)
    if "restart" in parts:
        yield "restart", restart(cluster, callers)
    total, (_, counted) = records + len(callers.signed_up), cluster.machines[0].request("/count")
    yield "audit", {"records": total, "failed": "" if counted == str(total) else f"the table counts {counted}"}
    if "commands" in parts:
        yield from commands(cluster, records=records, total=total, imported=imported)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=QUOTA, help="the size of the table")
    parser.add_argument("--imported", type=int, help="how many records the live import replaces; by default all")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--data", type=Path, help="the directory for temporary data")
    options, has_failed = parser.parse_args(arguments), False
    imported = min(options.records, options.imported or options.records)
    with tempfile.TemporaryDirectory(dir=options.data) as directory:
        cluster = Cluster(Path(directory).absolute())
        try:
            for name, result in measure(cluster, options.parts, records=options.records, imported=imported):
                print(json.dumps({"step": name, **result}), flush=True)
                has_failed |= bool(result.get("failed"))
        except subprocess.CalledProcessError as error:
            print(error, error.stderr, sep="\n", file=sys.stderr)
            has_failed = True
        except BaseException:
            has_failed = True
            raise
        finally:
            cluster.stop()
            for machine in cluster.machines if has_failed else ():
                print(f"-- {machine.host}", *machine.log.read_text().splitlines()[-60:], sep="\n", file=sys.stderr)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())

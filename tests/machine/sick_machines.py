"""Three machines that run `audited_shop` under a steady load, and that a test can make sick."""

import contextlib
import itertools
import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import httpx
import pytest

from _cells import clean_environment
from _waiting import wait_for
from machine.machine_processes import new_secret
from synod.server import free_ports

HERE = Path(__file__).parent
PATIENCE_S = 90.0
EARLY_S_MAX = 1.0
"""A wrong machine knows the cell's time only as exactly as a round trip shows it."""


class Machine:
    def __init__(self, shop, number, port):
        self.id, self.entry, self.url = number + 1, shop.entries[number], f"http://127.0.0.1:{port}"
        self.acknowledged = []
        self.log = shop.path / f"{number}.log"
        self._shop, self._port = shop, port
        self._sickness = shop.path / f"sickness-{number}"
        self._sickness.mkdir()
        with self.log.open("wb") as log:
            self._reader = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=log)
        self.start()

    def start(self):
        shop, pipe = self._shop, self._reader.stdin
        words = ["run", "shop:app", f"--port={self._port}", "--instances=1", "--access-log", "--set=io_uring=false"]
        words += [f"--join={','.join(shop.entries)}", f"--data-dir=data-{self.id}", f"--internal-ports={shop.internal}"]
        variables = shop.variables | {"SYNOD_HOST": self.entry, "SICKNESS": str(self._sickness)}
        command = [sys.executable, "-m", "synod", *words]
        self._process = subprocess.Popen(command, env=variables, cwd=shop.path, stdout=pipe, stderr=pipe)

    def signal(self, number):
        """Send a signal to the supervisor and to its children."""
        if self._process.poll() is None:
            files = Path(f"/proc/{self._process.pid}/task").glob("*/children")
            pids = [self._process.pid]
            for file in files:
                with contextlib.suppress(OSError):  # the thread has ended
                    pids += map(int, file.read_text().split())
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)

    def kill(self):
        self.signal(signal.SIGKILL)
        self._process.wait()

    def close(self):
        self.kill()
        with self._reader:
            self._reader.kill()

    @contextlib.contextmanager
    def sick(self, sickness, number=0):
        """See `sickness.c`."""
        (self._sickness / sickness).symlink_to(str(number))
        yield
        (self._sickness / sickness).unlink()

    @contextlib.contextmanager
    def with_full_log(self):
        self._reader.send_signal(signal.SIGSTOP)
        os.waitpid(self._reader.pid, os.WUNTRACED)
        filler = os.open(f"/proc/self/fd/{self._reader.stdin.fileno()}", os.O_WRONLY | os.O_NONBLOCK)
        with contextlib.suppress(BlockingIOError):
            while True:
                os.write(filler, b"\n")
        os.close(filler)
        yield
        self._reader.send_signal(signal.SIGCONT)


class Shop:
    def __init__(self, path, stack):
        self.path, self._stopping, self._numbers = path, threading.Event(), itertools.count()
        subprocess.run(["gcc", "-shared", "-fPIC", "-o", path / "sickness.so", HERE / "sickness.c", "-ldl"], check=True)
        (path / "shop.py").write_text((HERE / "audited_shop.py").read_text())
        ports = free_ports(20)
        self.entries = [f"m{number}.localhost:{ports[3 * number]}" for number in range(3)]
        self.internal = f"{ports[12]}-{ports[-1]}"
        self.variables = clean_environment(
            SYNOD_SECRET=new_secret().reveal(), LD_PRELOAD=str(path / "sickness.so"), SICKNESS=str(path / "healthy")
        )
        self.machines = [stack.enter_context(contextlib.closing(Machine(self, n, ports[9 + n]))) for n in range(3)]
        self._writers = [threading.Thread(target=self._write, args=[machine]) for machine in self.machines]
        for writer in self._writers:
            writer.start()
        stack.callback(self._stop_writing)

    def _write(self, machine):
        with httpx.Client(trust_env=False) as client:
            while not self._stopping.wait(0.7):
                with contextlib.suppress(httpx.TransportError):
                    if client.post(f"{machine.url}/orders/{(number := next(self._numbers))}").is_success:
                        machine.acknowledged.append(number)

    def _stop_writing(self):
        self._stopping.set()
        for writer in self._writers:
            writer.join()

    def command(self, *words):
        command = [sys.executable, "-m", "synod", *words, "--json", f"--cell={','.join(self.entries)}"]
        return json.loads(
            subprocess.run(command, env=self.variables, stdout=subprocess.PIPE, check=False).stdout or "{}"
        )

    def by_role(self, role):
        """Return a machine with this role, and then the others, with any leader first."""
        leader = wait_for(lambda: self.command("member", "list").get("leader"), "a leader", PATIENCE_S)
        first, second, third = sorted(self.machines, key=lambda machine: machine.id != leader)
        return (first, second, third) if role == "leader" else (second, first, third)

    def instances(self):
        return sum(len(service["instances"]) for service in self.command("services").get("services", ()))

    def findings(self, *wanted):
        """Wait until the doctor has some findings, and return all that it has."""

        def found():
            findings = {finding["id"]: finding for finding in self.command("doctor")["findings"]}
            return findings if findings.keys() >= {*wanted} else None

        return wait_for(found, f"the findings {wanted}", PATIENCE_S)

    def notes(self, file):
        text = (self.path / file).read_text() if (self.path / file).exists() else ""
        return [json.loads(line) for line in text.split("\n")[:-1]]

    def works_on(self, *machines):
        """Wait for new writes through each machine, for the timers of all writes so far, and for the job to catch up."""
        before = {machine: len(machine.acknowledged) for machine in machines}
        wait_for(lambda: all(len(one.acknowledged) > before[one] + 1 for one in machines), "writes", PATIENCE_S)
        written, now = self._acknowledged(), time.time()
        wait_for(lambda: written <= self._fired(), "the timers", PATIENCE_S)
        wait_for(lambda: any(due >= now for due, _, _ in self.notes("runs")), "the job", PATIENCE_S)

    def _acknowledged(self):
        return {number for machine in self.machines for number in machine.acknowledged}

    def _fired(self):
        timers = self.notes("timers")
        assert [number for number, due, at in timers if at < due - EARLY_S_MAX] == [], "timers were early"
        return {number for number, _, _ in timers}

    def audit(self, *machines):
        """No write is lost, no timer or run is early, and a run starts again only after an interruption."""
        self.works_on(*machines)
        self._stop_writing()
        for machine in machines:
            stored = httpx.get(f"{machine.url}/orders", trust_env=False, timeout=30).raise_for_status().json()
            assert self._acknowledged() <= {*stored}, "writes were lost"
        runs, wall_offset = self.notes("runs"), time.time() - time.monotonic()
        assert [due for due, _, at in runs if at + wall_offset < due - EARLY_S_MAX] == []
        assert len({(due, start) for due, start, _ in runs}) == len(runs)
        assert {round(later - due) for due, later in itertools.pairwise(sorted({due for due, _, _ in runs}))} == {1}


@pytest.fixture
def shop(tmp_path):
    with contextlib.ExitStack() as stack:
        shop = Shop(tmp_path, stack)
        shop.works_on(*shop.machines)
        yield shop

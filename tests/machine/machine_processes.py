"""Real processes that form a cell with `--join`."""

import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from _cells import FEW_SHARDS, clean_environment, synod
from _waiting import wait_for
from synod.certs import Keyring, Secret
from synod.machine import Entry
from synod.machine._survey import Surveyor
from synod.machine._view import Members
from synod.server import free_ports

PATIENCE_S = 200.0

APP = f"""{FEW_SHARDS}
import os

async def app(scope, receive, send):
    if scope["type"] == "http":
        await send({{"type": "http.response.start", "status": 200}})
        await send({{"type": "http.response.body", "body": f"{{os.getpid()}} {{dict(os.environ)}}".encode()}})
"""


def new_secret() -> Secret:
    return Secret.new(time.time())


class Machines:
    """Machines with the numbers 0 to 5."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.secret = new_secret()
        *ports, self.public_port = free_ports(19)
        self.entries = [Entry("127.0.0.1", port) for port in ports[::3]]
        self.running: dict[int, subprocess.Popen] = {}

    def list(self, numbers: str = "012") -> str:
        return ",".join(str(self.entries[int(number)]) for number in numbers)

    def start(
        self, number: int, *words: str, listed: str = "012", secrets: tuple[Secret, ...] = (), **variables: str
    ) -> None:
        """Start an interpreter of its own: the supervisor has threads, so its children must not be mere forks."""
        variables |= {
            "SYNOD_SECRET": ",".join(secret.reveal() for secret in secrets or (self.secret,)),
            "SYNOD_HOST": str(self.entries[number]),
            "SYNOD_DATA_DIR": f"data-{number}",
        }
        command = [sys.executable, "-m", "synod", *(words or ["up"]), "--join", self.list(listed)]
        with (self.path / f"{number}.log").open("wb") as log:
            self.running[number] = subprocess.Popen(
                command, env=clean_environment(**variables), cwd=self.path, stdout=log, stderr=log
            )

    def says(self, number: int, text: str) -> None:
        log = self.path / f"{number}.log"

        def is_said() -> bool:
            has_ended, said = self.running[number].poll() is not None, log.read_text()
            assert text in said or not has_ended, said
            return text in said

        wait_for(is_said, f"{text!r} in {log}", PATIENCE_S)

    def ready(self, *numbers: int) -> None:
        for number in numbers:
            self.says(number, "the cell is ready")

    def stop(self, *numbers: int, wipe: bool = False) -> None:
        for number in numbers:
            self.running[number].terminate()
        for number in numbers:
            assert self.running[number].wait(PATIENCE_S) == 0
            del self.running[number]
            if wipe:
                shutil.rmtree(self.path / f"data-{number}")

    def members(self, count: int = 3) -> Members:
        """Wait until the cell has this many members, and all of them vote."""
        surveyor = Surveyor(Keyring((self.secret,)))
        addresses = {self.entries[number]: self.entries[number].address("http") for number in self.running}

        def settled() -> Members | None:
            found = surveyor.survey(addresses).members
            return found if found and len(found.voters) == len(found.all) == count else None

        return wait_for(settled, f"{count} voters", PATIENCE_S)

    def command(self, *words: str, done_if: str = "\0") -> str:
        """Run an operator's command until it succeeds. `done_if` is its error if an earlier attempt has taken effect."""
        login = {"SYNOD_SECRET": self.secret.reveal()}

        def run() -> subprocess.CompletedProcess | None:
            done = synod(*words, cell=self.list("".join(map(str, self.running))), environment=login)
            return done if done.returncode == 0 or done_if in done.stderr else None

        return wait_for(run, " ".join(words), PATIENCE_S).stdout

    def begin(self) -> None:
        for number in range(3):
            self.start(number)
        self.ready(0, 1, 2)
        self.command("create", "/kept", "value", done_if="exists")


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    machines = Machines(tmp_path)
    yield machines
    for process in machines.running.values():
        process.kill()  # the kernel then ends its children
        process.wait()

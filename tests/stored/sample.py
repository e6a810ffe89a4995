"""What a kind of stored data is, and what it can use: files, commands, a cell and PostgreSQL."""

import contextlib
import functools
import json
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

from _waiting import wait_for
from framework.stores import postgres_server
from stored.replicas import Replicas

PATIENCE_S = 200

FOREVER_S = 200 * 365 * 86_400
"""For lifetimes, timers and certificates, which must outlast the project."""

RESERVED_PORTS = range(9_700, 9_800)
"""No other test has these ports: `free_ports`, `synod up` and the kernel choose theirs from 10,000 on."""

_ONLY_FOR_NEW_SERVERS = re.compile(r"^(\\(un)?restrict .*|SET transaction_timeout = 0;|-- Dumped .*)\n", re.MULTILINE)


def number_of(version):
    return tuple(map(int, version.split(".")))


class Kind:
    """One kind of stored data. A subclass defines `write` and `check`, which may be coroutines."""

    since = None
    """The first release that stores it."""
    until = None
    """The last release that stores it, if later ones do not."""

    def write(self, sample):
        """Store the data. This runs once, with the release."""
        raise NotImplementedError

    def check(self, sample):
        """Assert that the data is whole. This runs with the working tree, on a copy that it may change."""
        raise NotImplementedError


class Sample(contextlib.ExitStack):
    """A sample while it is written or checked. It is the current directory: use relative paths.

    Attributes:
        version: the release that writes or wrote the sample.
        scratch: a folder that is not packed. Its files `*.out` are shown after a failure.
    """

    def __init__(self, version, scratch, ports, *, is_writing):
        super().__init__()
        self.version = version
        self.scratch = scratch
        self.is_writing = is_writing
        self._ports = iter(ports)
        self._databases = set()

    def is_since(self, version):
        """Return whether the sample is of this release or a later one."""
        return number_of(self.version) >= number_of(version)

    def folder(self, name):
        """Return a folder of the sample, for the files of one kind."""
        Path(name).mkdir(parents=True, exist_ok=True)
        return Path(name)

    def same(self, name, value):
        """Record a JSON value that the release saw. In a check, assert that the working tree sees the same value."""
        if self.is_writing:
            self.record(name, value)
        else:
            seen, recorded = json.loads(json.dumps(value)), self.recorded(name)
            assert seen == recorded, f"{name} is {seen!r}, but {self.version} saw {recorded!r}"

    def record(self, name, value):
        """Keep a JSON value for the check."""
        with (self.folder("recorded") / f"{name}.json").open("x") as file:
            json.dump(value, file)

    def recorded(self, name):
        return json.loads(Path("recorded", f"{name}.json").read_text())

    # -- processes, which run the release in `write` and the working tree in `check` ---------------------------------

    def synod(self, *words, code=0, stdin="", **variables):
        """Run a command to its end, and return its `CompletedProcess`. With `code=None`, accept every exit code."""
        return self.python("-m", "synod", *words, code=code, stdin=stdin, **variables)

    def python(self, *words, code=0, stdin="", **variables):
        command, environment = [sys.executable, *map(str, words)], os.environ | variables
        done = subprocess.run(
            command, input=stdin, env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False
        )
        assert code in (None, done.returncode), f"{words} exited with {done.returncode}: {done.stdout}{done.stderr}"
        return done

    @contextlib.contextmanager
    def process(self, name, *words, **variables):
        """Run Python in the background, with its output in `scratch/NAME.out`. Stop it with SIGTERM."""
        with (self.scratch / f"{name}.out").open("ab") as output:
            command = [sys.executable, *map(str, words)]
            process = subprocess.Popen(command, env=os.environ | variables, stdout=output, stderr=output)
        try:
            yield process
            process.terminate()
            process.wait(PATIENCE_S)
        finally:
            process.kill()
            process.wait()

    # -- ports -------------------------------------------------------------------------------------------------------

    def free_port(self):
        """Return a port that differs from run to run. Consecutive calls return consecutive ports."""
        return next(self._ports)

    @functools.cached_property
    def fixed_ports(self):
        """Ports that are the same in every run, for addresses that are stored, such as those of a replica's peers.

        One sample on a machine has them at a time, and the others wait. The lock is a listener on the first port, so it
        ends with its process.
        """

        def lock():
            with contextlib.suppress(OSError):
                return socket.create_server(("127.0.0.1", RESERVED_PORTS[0]))
            return None

        self.enter_context(wait_for(lock, f"port {RESERVED_PORTS[0]}, which another sample has", 2 * PATIENCE_S))
        return RESERVED_PORTS[1:]

    # -- stores ------------------------------------------------------------------------------------------------------

    @functools.cached_property
    def cell(self):
        """The address of the sample's cell of one replica. Its first use starts the cell, and sets `SYNOD_CELL`."""
        cell = self.enter_context(Replicas(self, "cell"))
        if self.is_writing:
            cell.format()
        cell.start()
        os.environ["SYNOD_CELL"] = cell.hosts
        return cell.hosts

    def database(self, name):
        """Return the URL of a PostgreSQL database. The sample keeps a dump, from which a check restores the database."""
        if name not in self._databases:
            self._databases.add(name)
            dump = self.folder("postgres") / f"{name}.sql"
            self._run_postgres("createdb", name)
            if self.is_writing:
                self.callback(self._dump, name, dump)
            else:
                self._run_postgres("psql", "--no-psqlrc", "--set=ON_ERROR_STOP=1", f"--file={dump}", name)
        return f"postgresql://postgres@/{name}?host={self._postgres}"

    @functools.cached_property
    def _postgres(self):
        """While a sample is written, the server's clock is far ahead: it decides when stored responses expire."""
        if not self.is_writing:
            return self.enter_context(postgres_server.server())
        library = subprocess.check_output(["faketime", "now", "printenv", "LD_PRELOAD"], text=True).strip()
        clock = {"LD_PRELOAD": library, "FAKETIME": f"+{FOREVER_S}", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        return self.enter_context(postgres_server.server(**clock))

    def _run_postgres(self, program, *words):
        command = [postgres_server.programs() / program, f"--host={self._postgres}", "--username=postgres", *words]
        return subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout.decode()

    def _dump(self, name, dump):
        dump.write_text(_ONLY_FOR_NEW_SERVERS.sub("", self._run_postgres("pg_dump", "--no-owner", name)))

"""Runs programs, commands and service instances with a frozen release or with the working tree.

Two versions of one service, side by side:

    site = Site(tmp_path, SYNOD_CELL=synod_cell.hosts)
    with site.instance(LATEST, file) as old, site.instance(NEW, file) as new:
        old.post("/items/5")

An instance in the test's own process can take the place of the second one. `fleet.py` replaces instances under load.
"""

import atexit
import contextlib
import functools
import json
import shutil
import subprocess
import sys
import tempfile

import httpx2
import pytest

import synod
from _cells import clean_environment, free_ports
from _waiting import wait_for
from releases import LEVELS, unpacked

NEW = synod.__version__
LATEST = [*LEVELS][-1]
"""The latest frozen release."""

SYNOD = ("-m", "synod")
PATIENCE_S = 200


def thorough(*values, **options):
    """Return a case that only the long run includes, such as an older release beside the case of the latest one."""
    return pytest.param(*values, marks=pytest.mark.thorough, **options)


ONE_OF_EACH_LEVEL = [version if version in ("0.1.0", "0.2.0", LATEST) else thorough(version) for version in LEVELS]
"""A case for each release. Only the long run includes more than one release of a feature level."""


@functools.cache
def _bytecode_cache():
    """Return variables with which each module is compiled once, even where Python is told to write no bytecode."""
    if not sys.dont_write_bytecode:
        return {}
    directory = tempfile.mkdtemp(prefix="synod-bytecode-")
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    return {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": directory}


class Site:
    """Runs Python with any version of synod, in one directory and with the same variables."""

    def __init__(self, folder, **variables):
        self.folder = folder
        # A busy machine must not cost an instance its keys.
        self.variables = {"SYNOD_SESSION_TIMEOUT_MS": "20000", **variables}

    def variables_of(self, version):
        return self.variables | ({} if version == NEW else {"PYTHONPATH": str(unpacked(version))})

    def options(self, version, **variables):
        environment = clean_environment(**_bytecode_cache() | self.variables_of(version) | variables)
        return {"env": environment, "cwd": self.folder, "text": True}

    def run(self, version, *words, **variables):
        command = [sys.executable, *words]
        done = subprocess.run(
            command, capture_output=True, timeout=PATIENCE_S, check=False, **self.options(version, **variables)
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def lines(self, version, *words):
        return [json.loads(line) for line in self.run(version, *words).splitlines()]

    @contextlib.contextmanager
    def process(self, version, *words, **variables):
        """Run a program in the background, and stop it with SIGTERM. Its output is the test's output."""
        with subprocess.Popen([sys.executable, *words], **self.options(version, **variables)) as process:
            try:
                yield process
                process.terminate()
                process.wait(PATIENCE_S)
            finally:
                process.kill()

    @contextlib.contextmanager
    def instance(self, version, file, **variables):
        """Serve the `app` of a Python file, and yield an HTTP client for it. The instance may not own keys yet."""
        [port] = free_ports(1)
        words = ["-m", "uvicorn", f"{file.stem}:app", f"--app-dir={file.parent}", f"--port={port}", "--no-access-log"]
        url, headers = f"http://127.0.0.1:{port}", {"Connection": "close"}

        def is_ready():
            assert process.poll() is None, f"the instance of {version} has exited"
            with contextlib.suppress(httpx2.ConnectError):
                return http.get("/.synod/ready").is_success
            return False

        with (
            self.process(version, *words, **variables) as process,
            httpx2.Client(base_url=url, headers=headers, trust_env=False, timeout=PATIENCE_S) as http,
        ):
            wait_for(is_ready, f"an instance of {version}", PATIENCE_S)
            yield http


def state_command(site, version, *words):
    database = ["--database", "env:BANK_DATABASE"] if "BANK_DATABASE" in site.variables else []
    return site.run(version, *SYNOD, "state", "bank", *database, *words)


def wait_for_finding(site, version, level, name):
    def finding():
        command = [sys.executable, *SYNOD, "doctor", "--json"]
        done = subprocess.run(command, capture_output=True, check=False, **site.options(version))
        findings = json.loads(done.stdout)["findings"]
        return next((found for found in findings if (found["level"], found["id"]) == (level, name)), None)

    return wait_for(finding, f"the finding {name}")

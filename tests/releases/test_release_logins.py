"""A cell with certificates and users is upgraded, and a program of either version continues the other's work in it.

That covers a certificate bundle, a user, the znodes of services, jobs, limits and settings, and the tables of `fenced`.
"""

import contextlib
import json
import re
import subprocess
import sys
from pathlib import Path

from _cells import clean_environment, free_ports
from _waiting import PATIENCE_S, wait_for
from releases import previous_source
from releases.processes import (
    SIDE_BY_SIDE,
    SYNOD,
)

pytestmark = SIDE_BY_SIDE

PROGRAM = Path(__file__).with_name("program_with_a_login.py")


class Version:
    """Runs Python with one version of synod."""

    def __init__(self, folder, **variables):
        self._options = {"cwd": folder, "text": True}
        self._variables = variables
        self._log = folder / "replica.log"

    def run(self, *words, login="prod/admin/client.toml"):
        environment = clean_environment(SYNOD_CONFIG=login, **self._variables)
        done = subprocess.run(
            [sys.executable, *words], env=environment, capture_output=True, timeout=120, check=False, **self._options
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def program(self, discount):
        return json.loads(self.run(PROGRAM, discount, login="app.toml"))

    @contextlib.contextmanager
    def replica(self):
        words = [sys.executable, *SYNOD, "serve", "replica.toml"]
        with (
            self._log.open("w") as log,
            subprocess.Popen(words, env=clean_environment(**self._variables), stderr=log, **self._options) as process,
        ):
            try:
                wait_for(lambda: "serves clients" in self._log.read_text(), "the replica")
                yield
            finally:
                process.terminate()
            assert process.wait(PATIENCE_S) == 0, self._log.read_text()


def install(folder, peer, http):
    """Unpack the replica's bundle, with a data directory and ports for a test."""
    subprocess.run(["tar", "-xf", "prod/127.0.0.1.tar"], cwd=folder, check=True)
    config = folder / "replica.toml"
    text = re.sub(r"data_dir = .*", f'data_dir = "{folder}/data"', config.read_text())
    config.write_text(text.replace(':7101"', f':{peer}"').replace(':8101"', f':{http}"'))


def test_a_program_and_its_data_survive_the_upgrade_and_a_rollback(tmp_path):
    old, new = Version(tmp_path, PYTHONPATH=str(previous_source())), Version(tmp_path)
    client, peer, http = free_ports(3)
    old.run(*SYNOD, "init", "prod", "127.0.0.1", "--client-port", str(client))
    install(tmp_path, peer, http)
    old.run(*SYNOD, "format", "replica.toml")
    with old.replica():
        old.run(*SYNOD, "user", "add", "app")
        before = old.program("10")
    assert before.pop("module").startswith(str(previous_source()))
    first = {"key": "/orders/17", "payments": 1}
    assert before == {
        "migrated": True,
        "payment first": first,
        "payment 10": first | {"payments": 2},
        "settings": [0, 0],
        "permits": [True, True],
    }

    new.run(*SYNOD, "certs", "renew", "prod")  # with the old CA
    install(tmp_path, peer, http)
    with new.replica():
        after = new.program("20")
        rolled_back = old.program("30")
        assert "report" in new.run(*SYNOD, "jobs")
    assert not after.pop("module").startswith(str(previous_source()))
    assert after == {
        "migrated": False,
        "payment first": first,
        "payment 20": first | {"payments": 3},
        "settings": [1, 10],
        "permits": [True, False],
    }
    assert (rolled_back["migrated"], rolled_back["settings"]) == (False, [2, 20])
    assert (rolled_back["payment first"], rolled_back["payment 30"]["payments"]) == (first, 4)

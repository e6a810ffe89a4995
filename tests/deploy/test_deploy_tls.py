"""A cell on three machines changes to TLS, and the clients of ZooKeeper use it from a fourth one.

The machines are network namespaces. All tests share one run of `deploy_change_to_tls.py`.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from _cells import clean_environment
from _peers import zookeeper_command
from _waiting import PATIENCE_S

pytestmark = [pytest.mark.slow, pytest.mark.requires("namespaces")]

SCRIPT = Path(__file__).with_name("deploy_change_to_tls.py")
TESTS = SCRIPT.parents[1]


class Observed(dict[str, Any]):
    """The observations of the script. A test that asks for a missing one fails with the script's log."""

    log = ""

    def __missing__(self, name: str) -> None:
        pytest.fail(f"the script ended before it reported {name!r}:\n{self.log}", pytrace=False)


@pytest.fixture(scope="module")
def observed(tmp_path_factory: pytest.TempPathFactory) -> Observed:
    path = os.pathsep.join(map(str, (TESTS.parent, TESTS, TESTS / "server")))
    with subprocess.Popen(
        [sys.executable, SCRIPT, tmp_path_factory.mktemp("machines"), *(["zkCli"] if zookeeper_command() else [])],
        env=clean_environment(PYTHONPATH=path),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as script:
        try:
            out, err = script.communicate(timeout=3 * PATIENCE_S)
        finally:
            with contextlib.suppress(ProcessLookupError):  # after a timeout, its replicas and clients still run
                os.killpg(script.pid, signal.SIGKILL)
    found = Observed(pair for line in out.splitlines() for pair in json.loads(line).items())
    found.log = err
    return found


def test_a_change_to_tls_loses_no_acknowledged_write(observed: Observed) -> None:
    """A client writes during each step, also while a replica is stopped. Afterwards each replica has all its writes."""
    acknowledged = set(observed["acknowledged"])
    assert acknowledged
    assert [acknowledged - set(stored) for stored in observed["stored"]] == 3 * [set()], observed.log


def test_each_replica_reports_when_it_is_no_longer_insecure(observed: Observed) -> None:
    """`synod_insecure` goes from 1 to 0 with the restart of each replica, and stays 0 without `accept_plain`."""
    assert observed["insecure"] == [[1, 1, 1], [0, 1, 1], [0, 0, 1], [0, 0, 0], [0, 0, 0]]


def test_kazoo_connects_from_a_fourth_machine(observed: Observed) -> None:
    """An unmodified kazoo takes a lock, writes and reads, in a cell that accepts only TLS."""
    assert observed["kazoo"] == "over TLS"


@pytest.mark.requires("zookeeper")
def test_zkcli_connects_from_a_fourth_machine(observed: Observed) -> None:
    """The commands of the guide for `zkCli` work with the replicas' host names, in a cell that accepts only TLS."""
    assert "Created /java" in observed["zkCli"], observed["zkCli"] + observed.log

"""Replicas and commands of both releases show the workers of both."""

import json
import subprocess
import sys

import pytest

from _cells import config_document, write_config
from _waiting import wait_for
from releases import PREVIOUS
from releases.processes import NEW, PATIENCE_S, SIDE_BY_SIDE, SYNOD, Site

pytestmark = SIDE_BY_SIDE

WORKER = """
import contextlib, synod

def invert(request, system):
    return 1 / request.value

with synod.DistributedSystem(["a"], namespace=synod.__version__, handler=invert, session_timeout_ms=60_000) as system:
    for value in (1, 0, 0, 0, 0, 0):
        with contextlib.suppress(synod.HandlerFailed):
            system.process_request(synod.Request("read", value=value))
    system.serve_forever()
"""


@pytest.mark.parametrize("replica", [PREVIOUS, NEW])
def test_workers_of_both_releases_are_shown(tmp_path, replica):
    def loads():
        namespaces = json.loads(site.run(NEW, *SYNOD, "services", "--json"))["namespaces"]
        return [(worker["handled"], worker["failed"]) for one in namespaces for worker in one["workers"]]

    document = config_document(tmp_path)
    config = write_config(tmp_path / "replica.toml", document)
    site = Site(tmp_path, SYNOD_CELL=document["listen"]["client"])
    site.run(replica, *SYNOD, "format", config)
    with site.process(replica, *SYNOD, "serve", config):
        site.run(replica, *SYNOD, "ls", "/", "--timeout", str(PATIENCE_S))
        with site.process(PREVIOUS, "-c", WORKER), site.process(NEW, "-c", WORKER):
            wait_for(lambda: loads() == [(6, 5), (6, 5)], "the reports of both workers")
            for command in (PREVIOUS, NEW):
                lines = site.run(command, *SYNOD, "services").splitlines()
                assert sum("0/8" in line for line in lines) == 2
                assert sum("invert" in line for line in lines) == 4  # each worker, and its one operation
                doctor = subprocess.run(
                    [sys.executable, *SYNOD, "doctor", "--json"],
                    capture_output=True,
                    check=False,
                    **site.options(command),
                )
                failing = [
                    one for one in json.loads(doctor.stdout)["findings"] if one["id"] == "service-worker-failing"
                ]
                assert len(failing) == 2

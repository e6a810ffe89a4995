"""`synod run` replaces its instances after the machine's address has changed."""

import os
import shutil
import subprocess
import sys

import pytest

from _waiting import wait_for

APPLICATION = """
import synod
from fastapi import FastAPI
from synod.framework.http.serving import _address_watch

_address_watch.CHECK_S = 0.2
app = synod.Service("shop", FastAPI(), key="/items/{id}", host="box")
"""

MACHINE = """
mount --bind hosts /etc/hosts
ip link set lo up
ip address add 192.0.2.1/32 dev lo
ip address add 192.0.2.2/32 dev lo
exec "$@"
"""

PATIENCE_S = 90


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_instances_move_to_the_new_address(tmp_path):
    has_tools = all(map(shutil.which, ("ip", "ss", "nsenter", "unshare")))
    if not has_tools or subprocess.run(["unshare", "-nm", "true"], check=False).returncode:
        pytest.skip("needs root and iproute2")
    hosts, log = tmp_path / "hosts", tmp_path / "log"
    hosts.write_text("127.0.0.1 localhost\n192.0.2.1 box\n")
    (tmp_path / "shop.py").write_text(APPLICATION)
    command = ["unshare", "-nm", "sh", "-ec", MACHINE, "sh", sys.executable, "-m", "synod", "run", "shop:app"]
    variables = {name: value for name, value in os.environ.items() if name != "SYNOD_CELL"}

    def inside(line):
        return subprocess.check_output(["nsenter", "-n", "-t", str(server.pid), *line.split()], text=True)

    with (
        log.open("w") as output,
        subprocess.Popen(command, cwd=tmp_path, env=variables, stdout=output, stderr=output) as server,
    ):
        try:
            wait_for(lambda: "SIGHUP restarts" in log.read_text(), "the start", PATIENCE_S)
            hosts.write_text("127.0.0.1 localhost\n192.0.2.2 box\n")
            inside("ip address delete 192.0.2.1/32 dev lo")
            wait_for(lambda: "all instances were restarted" in log.read_text(), "the restart", PATIENCE_S)
            listeners = inside("ss -ltn")
        finally:
            server.terminate()
    assert "192.0.2.2:" in listeners
    assert "192.0.2.1:" not in listeners

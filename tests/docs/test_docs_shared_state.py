"""The guide's recipes for a process's signals and logs work as they are printed."""

import subprocess
import sys

import synod
from _cells import clean_environment
from _docs import example, page

PAGE = page("guide/shared-state")
HOLDER = """
import time, synod
with synod.DistributedSystem(["node1"]) as system, system.lock("report"):
    print("locked", flush=True)
    time.sleep(60)
"""
REFUSED_WRITE = """
import synod
from concurrent.futures import ThreadPoolExecutor
logging.info("my own line")
with synod.DistributedSystem(["node1"], lock_timeout=1) as system, system.lock("report"), ThreadPoolExecutor() as threads:
    assert not threads.submit(system.process_request, synod.Request("write", "report", 1)).result()
"""


def test_sigterm_releases_the_lock_immediately(hosts):
    command = [sys.executable, "-c", example(PAGE, "sigterm") + HOLDER]
    environment = clean_environment() | {"SYNOD_CELL": hosts}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "locked\n"
        process.terminate()
    assert process.returncode == 0
    with synod.DistributedSystem(["node1"], cell=hosts) as system:
        assert system.get_lock("report", timeout=0)


def test_the_log_file_has_the_warnings_of_synod_but_no_routine_messages(tmp_path):
    command = [sys.executable, "-c", example(PAGE, "logs") + REFUSED_WRITE]
    done = subprocess.run(command, cwd=tmp_path, env=clean_environment(), capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    log = (tmp_path / "app.log").read_text()
    assert "my own line" in log
    assert "WARNING:synod" in log
    assert "INFO:synod" not in log

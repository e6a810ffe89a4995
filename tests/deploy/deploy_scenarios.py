"""Runs a scenario of `deploy_join` in a process of its own."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

from _cells import clean_environment

SCRIPT = Path(__file__).with_name("deploy_join.py")
TESTS = SCRIPT.parents[1]


def output_of(*arguments: object) -> str:
    """Run Python, which must succeed, and leave none of its processes behind."""
    with subprocess.Popen(
        [sys.executable, *map(str, arguments)],
        env=clean_environment(PYTHONPATH=os.pathsep.join(map(str, (TESTS.parent, TESTS)))),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as script:
        try:
            output, _ = script.communicate()
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(script.pid, signal.SIGKILL)
    assert script.returncode == 0, output
    return output

"""`synod dashboard` as a real process."""

import contextlib
import re
import subprocess
import sys

from _cells import clean_environment
from _forks import started
from _waiting import PATIENCE_S


@contextlib.contextmanager
def dashboard(*options, **environment):
    """Run the command, and yield its URL."""
    arguments = [sys.executable, "-m", "synod", "dashboard", *options]
    process = started(arguments, env=clean_environment(**environment), stdout=subprocess.PIPE)
    with process.stdout:
        try:
            yield re.search(r"http://\S+", process.stdout.readline().decode())[0]
        finally:
            process.terminate()
            code = process.wait(PATIENCE_S)
    assert code == 0

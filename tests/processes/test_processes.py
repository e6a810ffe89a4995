"""Child processes are stopped in any state."""

import signal
import sys
from pathlib import Path

from synod.processes import ChildProcess, stop_all


def started(script: str, log: Path) -> ChildProcess:
    script = f"import signal, sys, time\n{script}\nprint('ready', flush=True)\ntime.sleep(600)"
    child = ChildProcess([sys.executable, "-c", script], log, pipe_stdout=True)
    assert child.read_line(60) == "ready\n"
    return child


def test_a_paused_child_is_terminated(tmp_path: Path) -> None:
    child = started("", tmp_path / "log")
    child.send_signal(signal.SIGSTOP)
    stop_all([child], 60)
    assert child.poll() == -signal.SIGTERM


def test_a_child_that_ignores_sigterm_is_killed(tmp_path: Path) -> None:
    child = started("signal.signal(signal.SIGTERM, signal.SIG_IGN)", tmp_path / "log")
    stop_all([child], 0.05)
    assert child.poll() == -signal.SIGKILL


def test_the_last_error_is_found_only_near_the_end_of_the_log(tmp_path: Path) -> None:
    child = started("print('synod: first', 'synod: second', 'other', sep='\\n', file=sys.stderr)", tmp_path / "log")
    stop_all([child], 60)
    assert (child.last_error(lines=3), child.last_error(lines=1)) == ("second", None)

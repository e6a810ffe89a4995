"""A command that a test starts as a fork answers, fails and ends like one in an interpreter of its own."""

import signal
import subprocess
from pathlib import Path

import pytest

from _cells import SYNOD
from _forks import started
from _waiting import PATIENCE_S

PIPES = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}


@pytest.mark.parametrize("words", [["get", "-h"], ["get", "/a", "--cell", "a:1:2"]])
def test_a_fork_prints_and_returns_the_same(words: list[str]) -> None:
    """The second command is a usage error."""
    fork, other = started([*SYNOD, *words], **PIPES), subprocess.Popen([*SYNOD, *words], **PIPES)
    assert fork.communicate(PATIENCE_S) == other.communicate(timeout=PATIENCE_S)
    assert fork.returncode == other.returncode


def test_a_fork_that_was_killed_is_gone_when_the_test_knows() -> None:
    """Until then no other process can get its id."""
    waiting = started([*SYNOD, "get", "/a", "--cell", "127.0.0.1:1", "--timeout", "600"], **PIPES)
    with waiting:
        assert waiting.poll() is None
        with pytest.raises(subprocess.TimeoutExpired):
            waiting.wait(0)
        waiting.kill()
        assert waiting.wait(PATIENCE_S) == -signal.SIGKILL
        assert not Path(f"/proc/{waiting.pid}").exists()

"""examples/crawler saves each page once although a worker is killed, and its audit notices a crawler that does not."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from _cells import clean_environment
from _waiting import PATIENCE_S

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).parents[2] / "examples" / "crawler"
DOWNLOAD = "response = http.get(url)"


@contextlib.contextmanager
def demo(folder):
    """Run the demonstration in its own process group, which must be empty afterward."""
    with subprocess.Popen(
        [sys.executable, "-u", folder / "demo.py"],
        env=clean_environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            yield process
            with pytest.raises(ProcessLookupError):
                os.killpg(process.pid, 0)
        except BaseException:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            raise


def output_of(process, *, exit_code):
    output, _ = process.communicate(timeout=4 * PATIENCE_S)
    assert process.returncode == exit_code, output
    return output


def test_every_page_is_saved_once_although_a_worker_is_killed():
    with demo(EXAMPLE) as process:
        output = output_of(process, exit_code=0)
    assert "heartbeat expired" in output
    assert "Traceback" not in output
    assert output.endswith("audit passed: each of 30 pages was saved once\n")


@pytest.mark.parametrize(
    ("correct", "bug", "finding"),
    [
        (DOWNLOAD, f'system.delete(f"todo/{{url}}"); {DOWNLOAD}', "/page/15 was saved 0 times"),
        ("(None, [*copies", "(None if copies else True, [*copies", "/page/15 was saved 2 times"),
    ],
    ids=["removed-from-the-list-too-early", "removed-from-the-list-too-late"],
)
def test_the_audit_finds_a_bug(correct, bug, finding, tmp_path):
    folder = Path(shutil.copytree(EXAMPLE, tmp_path / "crawler"))
    source = (folder / "crawler.py").read_text()
    assert correct in source
    (folder / "crawler.py").write_text(source.replace(correct, bug))
    with demo(folder) as process:
        assert finding in output_of(process, exit_code=1)


@pytest.mark.parametrize("whole_group", [True, False], ids=["terminal", "parent-only"])
def test_ctrl_c_leaves_no_process(whole_group):
    with demo(EXAMPLE) as process:
        assert any("killed" in line for line in process.stdout)
        (os.killpg if whole_group else os.kill)(process.pid, signal.SIGINT)
        assert "interrupted" in output_of(process, exit_code=1)

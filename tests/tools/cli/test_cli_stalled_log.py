"""A log that nobody reads stops no process, and one that is read loses nothing."""

import io
import json
import logging
import os
import subprocess
import sys

import pytest

from _waiting import PATIENCE_S, wait_for
from synod.runtime.log_writer import StderrHandler, write_in_thread

REPLICA = "import logging, os; from synod.server import log_to_stderr; log_to_stderr('json', 1)\n"
FLOOD = "for n in range(5_000): logging.warning('%d %s', n, 500 * '.')\n"


@pytest.mark.slow
@pytest.mark.parametrize("is_blocking", [True, False])
def test_each_message_is_written_or_counted(tmp_path, is_blocking):
    program = f"{REPLICA}os.set_blocking(2, {is_blocking})\n{FLOOD}os.mkdir('done'); input()"
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", program], cwd=tmp_path, **pipes) as process:
        try:
            wait_for((tmp_path / "done").exists, "the end of the flood", 30)
            expected = dropped = 0
            while expected < 5_000:
                number, text = json.loads(process.stderr.readline())["text"].split(" ", 1)
                if "dropped" in text:
                    expected, dropped = expected + int(number), dropped + int(number)
                else:
                    assert int(number) == expected
                    expected += 1
        finally:
            process.kill()
    assert 0 < dropped < expected == 5_000


@pytest.mark.slow
def test_a_process_with_a_full_log_can_exit():
    with subprocess.Popen([sys.executable, "-c", REPLICA + FLOOD], stderr=subprocess.PIPE) as process:
        assert process.wait(PATIENCE_S) == 0


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_the_last_line_before_a_crash_is_written_also_in_a_forked_child():
    patient = "import synod.runtime.log_writer as writer; writer.WRITE_S = 60\n"  # this machine may be busy
    program = f"{REPLICA}{patient}os.fork(); logging.error('last words'); os._exit(1)"
    assert (
        subprocess.run([sys.executable, "-c", program], capture_output=True, check=False).stderr.count(b'"last words"')
        == 2
    )


def test_a_replaced_stream_gets_its_lines(monkeypatch):
    monkeypatch.setattr(sys, "stderr", io.StringIO())
    write_in_thread(sys.stderr)
    StderrHandler().handle(logging.makeLogRecord({"msg": "商店"}))
    assert sys.stderr.getvalue() == "商店\n"

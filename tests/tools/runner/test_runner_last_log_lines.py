"""A busy instance keeps its last log lines at a crash, and a log that has stalled does not stop it."""

import os
import re
import socket
import subprocess
import sys

import pytest

from _waiting import PATIENCE_S, wait_for

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform == "win32", reason="Windows has the rules of a replica"),
]

IMPORTS = "import ctypes, logging, os, threading; import synod.runtime.log_writer as writer\n"
INSTANCE = "from synod.tools.runner._logging import configure_instance; configure_instance('info', access_log=True)\n"
REPLICA = "from synod.server import log_to_stderr; log_to_stderr('json', 1)\n"
HANGING_DISK = (
    "writer.unbuffered_writer = lambda _: lambda _: threading.Event().wait(); vars(os).pop('RWF_NOWAIT', 0)\n"
)
BUSY = """
def compute():
    while True:
        ctypes.PyDLL(None).usleep(80_000)  # keeps the interpreter's lock, as a long call of json or re does
threading.Thread(target=compute, daemon=True).start()
"""
CRASH = """
for n in range(5):
    logging.getLogger("shop").error("last words %d", n)
os._exit(7)
"""
LAST_WORDS = [b"last words %d" % n for n in range(5)]


def crash(setup, log):
    assert subprocess.call([sys.executable, "-c", IMPORTS + setup + CRASH], stderr=log, timeout=PATIENCE_S / 2) == 7


def test_a_busy_instance_keeps_its_last_lines(tmp_path):
    with (tmp_path / "log").open("ab") as log:
        crash("writer.BUSY_S = 60\n" + INSTANCE + BUSY, log)  # this machine may be busy too
    assert re.findall(rb"last words \d", (tmp_path / "log").read_bytes()) == LAST_WORDS


def test_a_burst_of_lines_blocks_one_step_of_an_event_loop_only_for_its_first_lines(tmp_path):
    """Waiting for each line of the burst would take minutes. The next step waits again."""
    burst = """
import asyncio
async def main():
    for n in range(2_000):
        logging.getLogger("shop").error("burst %d", n)
    await asyncio.sleep(0)
    logging.getLogger("shop").error("last words")
    os._exit(7)
asyncio.run(main())
"""
    with (tmp_path / "log").open("ab") as log:
        crash("writer.BUSY_S = 60; writer.TURNS = 10**9\n" + INSTANCE + BUSY + burst, log)
    lines = (tmp_path / "log").read_text().splitlines()
    assert [line.partition(": ")[2] for line in lines] == [*(f"burst {n}" for n in range(2_000)), "last words"]


@pytest.mark.skipif(not hasattr(os, "RWF_NOWAIT"), reason="needs Linux")
def test_a_line_for_the_journal_does_not_depend_on_the_thread():
    reader, log = socket.socketpair()
    with reader, reader.makefile("rb") as lines:
        with log:
            crash("writer.LogWriter._run = lambda _: None\n" + INSTANCE, log)
        assert re.findall(rb"last words \d", lines.read()) == LAST_WORDS


@pytest.mark.parametrize(
    "setup",
    [
        "writer.BUSY_S = 3_600\n" + INSTANCE,
        "writer.TURNS = 10**9; writer.BUSY_S = 0.1\n" + INSTANCE,
        "writer.TURNS = 10**9; writer.BUSY_S = 3_600\n" + REPLICA,
    ],
    ids=["turns", "time", "replica"],
)
def test_each_limit_ends_the_wait_for_a_hanging_disk(tmp_path, setup):
    with (tmp_path / "log").open("ab") as log:
        crash(HANGING_DISK + setup, log)
    assert not (tmp_path / "log").read_bytes()


def test_lines_stay_whole_and_in_order_while_the_reader_stalls(tmp_path):
    """The pipe accepts only a part of one line. The access log always goes through the thread."""
    flood = """
for n in range(40):
    logging.getLogger("uvicorn.access" if n > 10 and n % 2 else "shop").error("%d %s", n, 20_000 * ".")
os.mkdir("done")
for n in range(40, 1_000):
    logging.getLogger("uvicorn.access" if n % 2 else "shop").error("%d .", n)
"""
    program = IMPORTS + "writer.EXIT_S = 60\n" + INSTANCE + flood
    with subprocess.Popen([sys.executable, "-c", program], cwd=tmp_path, stderr=subprocess.PIPE) as process:
        try:
            wait_for((tmp_path / "done").exists, "the end of the flood", 30)
            lines = process.stderr.read().decode().splitlines()
        finally:
            process.kill()
    assert [line.partition(": ")[2] for line in lines] == [
        f"{n} {(20_000 if n < 40 else 1) * '.'}" for n in range(1_000)
    ]

"""A program ends normally although it has never closed the cell that runs inside it."""

import subprocess
import sys

import pytest

from _cells import clean_environment

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs the exit handlers of glibc")]


def run(program):
    done = subprocess.run(
        [sys.executable, "-c", program],
        env=clean_environment(),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    return done.returncode, done.stdout, done.stderr


def test_a_timer_that_falls_due_after_the_interpreter_has_ended_crashes_nothing():
    # This is the thread of a cell, but without the cell's ticks, which often happen to block the thread in time.
    program = """
import asyncio, ctypes
from synod.client._internal import threads
from synod.server import event_loop

libc = ctypes.CDLL(None)
libc.__cxa_atexit(libc.usleep, ctypes.c_void_p(3_000_000), None)  # the process outlives its interpreter

async def set_timer():
    asyncio.get_running_loop().call_later(2, int)

threads.LoopThread("cell", event_loop()).call(set_timer)
"""
    assert run(program) == (0, "", "")


def test_an_exit_handler_that_precedes_the_import_can_use_the_cell():
    program = """
import atexit
atexit.register(lambda: print(asyncio.run(read())))

import asyncio, synod
cell = synod.local()
cell.create("/a", b"kept")

async def read():
    async with cell.connect() as client:
        return (await client.get("/a"))[0]
"""
    assert run(program) == (0, "b'kept'\n", "")

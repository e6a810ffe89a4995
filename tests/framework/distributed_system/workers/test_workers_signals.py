"""A worker stops at a signal, whichever of its threads the kernel gives that signal to."""

import subprocess
import sys

import pytest

from _cells import clean_environment

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="reads the state of a thread")]

PROGRAM = """
import os, pathlib, signal, sys, threading, time, traceback, synod

def is_main_thread_waiting():
    stack = traceback.extract_stack(sys._current_frames()[threading.main_thread().ident])
    names = [frame.name for frame in stack]
    is_asleep = "State:\\tS" in pathlib.Path(f"/proc/self/task/{os.getpid()}/status").read_text()
    return "serve_forever" in names and names[-1] == "_wait" and is_asleep

def take_the_signal():
    while not is_main_thread_waiting():
        time.sleep(0.01)
    signal.pthread_kill(threading.get_ident(), signal.Signals[sys.argv[1]])

signal.signal(signal.SIGINT, signal.default_int_handler)
with synod.DistributedSystem(["node1"], join=False, handler=max) as system:
    threading.Thread(target=take_the_signal).start()
    try:
        system.serve_forever()
        print("returned")
    except KeyboardInterrupt:
        print("interrupted")
"""


@pytest.mark.parametrize(("name", "expected"), [("SIGTERM", "returned\n"), ("SIGINT", "interrupted\n")])
def test_serve_forever_ends_at_a_signal_that_another_thread_has_received(name, expected):
    command = [sys.executable, "-c", PROGRAM, name]
    assert subprocess.check_output(command, env=clean_environment(), text=True, timeout=30) == expected

"""The programs of the README and the tour run as printed, and Ctrl-C ends their waits."""

import re
import sys
from pathlib import Path

import pytest
from _terminals import IS_WINDOWS, ROOT, programs_of

from synod.server import free_ports

TOUR = programs_of("docs/start/distributed-system.md")
START = "import asyncio, os, threading, synod\nNODES = ['node1', 'node2', 'node3']\n"


def test_the_first_program(user):
    assert "node1 is back" in user.start(sys.executable, ROOT / ".ci/first_program.py").finish()


@pytest.mark.parametrize("number", [i for i, text in enumerate(TOUR) if not re.search("join=True|pytest", text)])
def test_the_tour(user, number):
    printed = user.python(TOUR[number]).finish(typed=b"\n").splitlines()
    assert set(re.findall(r"print\(.*\)  # (.*)", TOUR[number])) <= set(printed)


def test_the_tests_of_the_tour(user):
    Path("test_tour.py").write_text(next(text for text in TOUR if "pytest" in text))
    assert "1 passed" in user.start(sys.executable, "-m", "pytest").finish()


def test_the_tour_joins_a_cell(user):
    """The secret's certificates end in the year 9999, which the C library of Windows cannot convert."""
    cell = f"127.0.0.1:{free_ports(3).start}"
    user.variables["SYNOD_SECRET"] = user.synod("secret").prints(r"(synod1-\S+)\n")[0]
    machine = user.python(next(text for text in TOUR if "join=True" in text).replace('"a", "b", "c"', repr(cell)))
    machine.prints(r"(?m)^2$")
    assert ("production only on Linux" in machine.output) == (sys.platform != "linux")
    user.variables["SYNOD_CELL"] = cell
    user.synod("doctor").prints("Checked")
    assert "leader" in user.synod("status").finish()
    assert "visits" in user.synod("state", "system:default", "--export").finish()
    machine.press_ctrl_c().prints("KeyboardInterrupt")


@pytest.mark.skipif(not IS_WINDOWS, reason="Linux has no such names")
@pytest.mark.parametrize("names", [["a", "A", "b"], ["main", "aux", "spare"]])
def test_names_that_cannot_be_folders_are_refused(user, names):
    program = user.python(f"import synod; synod.DistributedSystem({names}, data_dir='data').write('k', 1)")
    program.prints(f"DataDirError: .*'{names[1]}'.*Choose another name")
    assert not list(Path("data").glob("*/identity.json"))


def test_a_data_dir_has_one_user_and_survives_a_crash(user):
    opening = START + "system = synod.DistributedSystem(NODES, data_dir='data')\n"
    first = user.python(opening + "system.write('k', b'\\n\\r\\n\\x1a'); print('saved'); input(); os._exit(0)")
    first.prints("saved")
    user.python(opening).prints(r"is in use by a running process \(pid \d+\)")
    first.finish(typed=b"\n")
    assert "0a0d0a1a" in user.python(opening + "print(system.read('k').hex())").finish()


@pytest.mark.parametrize("call", ["system.get_lock('held', timeout=3600)", "list(system.watch('key'))"])
def test_ctrl_c_ends_a_wait(user, call):
    program = user.python(f"""{START}
import sys, time
system, is_held = synod.DistributedSystem(NODES), threading.Event()
def hold():
    system.get_lock('held')
    is_held.set()
    blocked = 0
    while blocked < 10:
        blocked = blocked + 1 if 'synod' in sys._current_frames()[threading.main_thread().ident].f_code.co_filename else 0
        time.sleep(0.05)
    print('blocked')
    threading.Event().wait()
threading.Thread(target=hold, daemon=True).start()
is_held.wait()
try:
    {call}
except KeyboardInterrupt:
    print('interrupted')
""")
    program.prints("blocked")
    assert "interrupted" in program.press_ctrl_c().finish()


def test_a_blocking_system_leaves_ctrl_c_to_the_programs_event_loop(user):
    program = user.python(f"""{START}
async def main():
    with synod.DistributedSystem(NODES):
        threading.Timer(0.5, print, ['asleep']).start()
        await asyncio.sleep(3600)
asyncio.run(main())
""")
    program.prints("asleep")
    program.press_ctrl_c().prints("KeyboardInterrupt")


@pytest.mark.skipif(not IS_WINDOWS, reason="only there does a signal arrive in another thread")
def test_a_signal_that_races_with_its_handler_prints_nothing(user):
    source = """
        import asyncio, signal, threading
        from synod.runtime.platform import add_signal_handler

        def press(handled):
            for _ in range(1500):
                signal.raise_signal(signal.SIGINT)
                handled.acquire()

        async def main():
            handled = threading.Semaphore(0)
            add_signal_handler(asyncio.get_running_loop(), signal.SIGINT, handled.release)
            await asyncio.to_thread(press, handled)

        asyncio.run(main())
    """
    assert user.python(source).finish() == ""


def test_a_job_moves_to_the_other_worker_after_ctrl_c(user):
    user.up("--replicas", 1)
    worker = next(text for text in programs_of("docs/start/quickstart.md") if "synod.Jobs" in text)
    first = user.python(worker)
    first.prints("report sent")
    second = user.python(worker)
    first.press_ctrl_c().finish()
    second.prints("report sent")
    assert "send_report" in user.synod("jobs").finish()

"""`synod run` serves the README's bank."""

import contextlib
import os
import socket
import sys
from pathlib import Path

import httpx
from _terminals import WAIT_S, programs_of, wait_for_exit

from synod.runtime.platform import raise_open_files_limit
from synod.server import free_ports

BANK = next(text for text in programs_of("README.md") if "# bank.py" in text)
READY = r"instance (\d+) is ready"

PROBES = """
import asyncio, subprocess, sys, time

@api.get("/shout")
async def shout():
    program = "import sys; print(sys.stdin.read().upper(), end=''); sys.exit(3)"
    child = await asyncio.create_subprocess_exec(sys.executable, "-c", program, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    output, _ = await child.communicate(b"a" * 500_000)
    return output.count(b"A"), child.returncode

@api.get("/spawn")
def spawn():
    program = "import os, time; print(os.getpid()); time.sleep(600)"
    return int(subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE).stdout.readline())

@api.get("/hang")
async def hang():
    time.sleep(600)
"""

# The Python of conda-forge, which runs under Wine, has a higher limit than the one from python.org.
SELECT_LIMIT = """
import select
def limited(*arguments, select=select.select):
    if max(map(len, arguments[:3])) > 512:
        raise ValueError("too many file descriptors in select()")
    return select(*arguments)
select.select = limited
"""


class Bank:
    def __init__(self, user, *options, more=PROBES):
        Path("bank.py").write_text(BANK + more)
        self.port = free_ports(1).start
        self.command = user.synod("run", "bank:app", "--port", self.port, *options)

    def instances(self, count):
        return [int(pid) for pid in self.command.prints(READY, count)]

    def call(self, method, path, **options):
        url = f"http://127.0.0.1:{self.port}{path}"
        return httpx.request(method, url, timeout=WAIT_S, trust_env=False, **options).json()

    def transfer(self, **options):
        return self.call("POST", "/transfers?sender=ann&to=bob&amount=10", **options)["bob"]


def test_killed_instances_are_replaced_and_ctrl_c_stops_all(user):
    bank = Bank(user, "--instances", 3)
    first, once = bank.instances(3), {"Idempotency-Key": "1"}
    assert bank.transfer(headers=once) == 110
    grandchild = bank.call("GET", "/spawn")
    for pid in first:
        os.kill(pid, 9)
    wait_for_exit(grandchild, *first)
    assert bank.transfer(headers=once) == 110  # the supervisor holds this request for a new instance
    instances = bank.instances(6)
    assert bank.transfer() == 120
    bank.command.press_ctrl_c().finish()
    # Wine 8 may never close the sockets of a process that is killed inside `select`, so the port can outlive every process.
    wait_for_exit(*instances)


def test_a_reload_keeps_the_data_and_the_instance_ends_with_its_parent(user):
    bank = Bank(user, "--reload")
    bank.instances(1)
    assert bank.transfer() == 110
    Path("bank.py").write_text(BANK + "def (")
    bank.command.prints("SyntaxError")
    Path("bank.py").write_text(BANK.replace("+= amount", "+= 2 * amount"))
    instances = bank.instances(2)
    assert bank.transfer() == 130
    bank.command.process.kill()
    wait_for_exit(*instances)


def test_a_handler_can_run_a_subprocess(user):
    bank = Bank(user)
    bank.instances(1)
    assert bank.call("GET", "/shout") == [500_000, 3]
    bank.command.press_ctrl_c().finish()


def test_a_hung_instance_shows_its_stack_and_is_replaced(user):
    bank = Bank(user, "--hang-timeout", 5)
    bank.instances(1)
    with socket.create_connection(("127.0.0.1", bank.port)) as caller:
        caller.sendall(b"GET /hang HTTP/1.1\r\nHost: bank\r\n\r\n")
        bank.command.prints(r"line \d+ in hang")
        bank.instances(2)
    assert bank.transfer() == 110


def test_an_instance_serves_more_than_512_connections(user):
    raise_open_files_limit()
    bank = Bank(user, more=SELECT_LIMIT)
    instances = bank.instances(1)
    with contextlib.ExitStack() as stack:
        callers = [stack.enter_context(socket.create_connection(("127.0.0.1", bank.port), WAIT_S)) for _ in range(600)]
        assert bank.transfer() == 110
        for caller in callers[::50]:
            caller.sendall(b"GET /.synod/ready HTTP/1.1\r\nHost: bank\r\n\r\n")
            assert caller.recv(12) == b"HTTP/1.1 200"
    assert bank.instances(1) == instances


def test_the_tests_of_the_tutorial_pass(user):
    *parts, tests = programs_of("docs/start/tutorial.md")
    Path("bank.py").write_text("\n".join(parts))
    Path("test_bank.py").write_text(tests)
    assert "passed" in user.start(sys.executable, "-m", "pytest").finish()

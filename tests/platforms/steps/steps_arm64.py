"""The README's programs run on arm64, and its replicas form a cell with those of x86-64.

The tests themselves run on x86-64. They start the programs with the emulated Python that `.ci/arm64` has installed.
"""

import json
import os
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from _terminals import ROOT, SYNOD, WAIT_S, programs_of, wait_until

from synod.server import free_ports

pytestmark = pytest.mark.skipif("ARM64_VENV" not in os.environ, reason="`make arm64` runs these")

ARM64_PYTHON = Path(os.environ.get("ARM64_VENV", ""), "bin", "python")
ARM64_SYNOD = ARM64_PYTHON.with_name("synod")

WRITER = """
import sys, synod

def add_order(orders):
    return [*orders, {"for": "安 café", "cents": 2**63 + len(orders), "share": 1 / (len(orders) + 3)}]

with synod.DistributedSystem(["a", "b", "c"], cell=sys.argv[1], join=False, request_timeout=60) as system:
    for _ in range(20):
        orders = system.update("orders", add_order, default=[])
    expected = []
    while len(expected) < len(orders):
        expected = add_order(expected)
    assert orders == expected
    print(len(orders), "orders")
"""


def save_program(name):
    Path(name).write_text(next(text for text in programs_of("README.md") if text.startswith(f"# {name}")), "utf-8")


def three_machines(user):
    """Give the user a secret and a cell, and return the addresses of its machines."""
    hosts = [f"127.0.0.{number}:{port}" for number, port in enumerate(free_ports(9)[::3], start=1)]
    user.variables["SYNOD_SECRET"] = user.start(ARM64_SYNOD, "secret").prints(r"(synod1-\S+)\n")[0]
    user.variables["SYNOD_CELL"] = ",".join(hosts)
    return hosts


def start_on(user, host, *words):
    """Start a command on one of the machines, each of which has its own data directory."""
    address, _, _ = host.partition(":")
    return user.start("env", f"SYNOD_HOST={address}", f"SYNOD_DATA_DIR=data-{address}", *words)


def test_the_environment_is_arm64_also_in_child_processes(user):
    child = "import platform; print(platform.machine())"
    parent = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {child!r}])"
    assert user.start(ARM64_PYTHON, "-c", parent).finish() == "aarch64\n"


def test_the_first_program(user):
    assert "node1 is back" in user.start(ARM64_PYTHON, ROOT / ".ci/first_program.py").finish()


def test_the_first_program_keeps_counting_on_two_of_three_machines(user):
    save_program("nodes.py")
    hosts = three_machines(user)
    machines = [start_on(user, host, ARM64_PYTHON, "nodes.py", *hosts) for host in hosts]

    def counts_of(machine):
        return re.findall(r" counts (\d+)\n", machine.output)

    for machine in machines:
        machine.prints(" counts ")
    machines[0].process.kill()
    for machine in machines[1:]:
        machine.prints(" counts ", times=len(counts_of(machine)) + 2)  # one response may precede the kill
    counts = [count for machine in machines for count in counts_of(machine)]
    assert len(counts) == len(set(counts))


def test_the_bank_serves_concurrent_transfers(user):
    """An instance whose event loop is behind asks the kernel about its callers, and QEMU responds only in part."""
    save_program("bank.py")
    port = free_ports(1).start
    bank = user.start(ARM64_SYNOD, "run", "bank:app", "--instances", 3, "--port", port, "--start", WAIT_S)
    bank.prints(r"instance \d+ is ready", times=3)

    with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=WAIT_S, trust_env=False) as http:

        def transfer(amount):
            return http.post(f"/transfers?sender=ann&to=bob&amount={amount}")

        assert transfer(70).json() == {"bob": 170, "ann": 30}
        assert transfer(70).json() == {"detail": "not enough money"}
        with ThreadPoolExecutor(8) as callers:
            responses = list(callers.map(transfer, [1] * 30))
    assert [response.status_code for response in responses] == [200] * 30
    assert sorted(response.json()["ann"] for response in responses) == list(range(30))
    bank.press_ctrl_c().finish()


def test_replicas_of_both_processors_lead_in_turn_and_agree(user):
    hosts = three_machines(user)
    for host, synod in zip(hosts, (ARM64_SYNOD, SYNOD, SYNOD), strict=True):
        start_on(user, host, synod, "up", "--join", ",".join(hosts))
    Path("writer.py").write_text(WRITER, "utf-8")

    def replicas():
        status = user.synod("status", "--json")
        if status.process.wait(WAIT_S) != 0:
            return []
        return json.loads(status.output)["replicas"]

    wait_until(lambda: [replica.get("votes") for replica in replicas()] == [True] * 3, "three voters")
    orders = 0
    for leader in replicas():
        user.synod("transfer-leader", "--to", leader["id"], "--timeout", WAIT_S).finish()
        for python in (ARM64_PYTHON, sys.executable):
            orders += 20
            assert f"{orders} orders" in user.start(python, "writer.py", ",".join(hosts)).finish()
        assert {replica["leader"] for replica in replicas()} == {leader["id"]}

    last_write = max(replica["applied_slot"] for replica in replicas())
    user.synod("backup", "cell.synod").finish()  # for a backup, all replicas compute a digest of their state

    def have_one_digest():
        digests = [(replica["digest_slot"], replica["digest"]) for replica in replicas()]
        recent = [digest for digest in digests if digest[0] >= last_write]
        return len(recent) == 3 and len(set(recent)) == 1

    wait_until(have_one_digest, "the same digest of all writes on all replicas")

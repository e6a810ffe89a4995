"""`synod torment` finds real bugs: each test breaks the code of a cell, and expects a finding from the clients'
history.

Each test creates the situation in which its bug shows, so that the result does not depend on chance.
"""

import json
import os
import random
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from _waiting import PATIENCE_S
from synod.client import Cell, connect
from synod.tools.torment import FaultProxy, History, check_history, read_history
from synod.tools.torment._replicas import Replicas
from synod.tools.torment._workloads import Registers, _read_of, _written

ROOT = Path(__file__).resolve().parents[3]
RUN_S = 280
"""Longest time for a run; on an idle machine it takes far less."""
REGISTERS = "each register is linearizable"
DISKS = "an emptied or older disk never votes beside those that have seen more"
SEES_NOTHING = """def refusal(self, *hello: object, **more: object) -> None:
        return

    def judged("""

ABOUT = {"seed": 0, "seconds": 0, "replicas": 0, "faults": [], "missing": {}, "network": "proxy"}


def broken(directory: Path, *breaks: tuple[str, str, str]) -> dict[str, str]:
    """Return an environment with a copy of the code, in which some rules are replaced.

    Each break is a module, the text of the rule, and what stands there instead.

    The copy also has shorter timeouts, because a broken cell may make no progress. Only the wait for an election that
    must not happen is longer: it ends with that election.
    """
    shutil.copytree(ROOT / "src", directory / "src", ignore=shutil.ignore_patterns("__pycache__", "*.so"))
    for name in ("_run.py", "_nemesis.py"):
        path = directory / "src" / "synod" / "tools" / "torment" / name
        patient = re.sub(
            r"^(HEALED_S|EQUAL_S|SETTLED_S|MEMBERS_S): Final = .*",
            r"\1: Final = 3.0",
            path.read_text(),
            flags=re.MULTILINE,
        )
        patient = re.sub(r"^VOTE_S: Final = .*", "VOTE_S: Final = 60.0", patient, flags=re.MULTILINE)
        path.write_text(re.sub(r"^START_S: Final = .*", "START_S: Final = 12.0", patient, flags=re.MULTILINE))
    for module, rule, instead in breaks:
        path = directory / "src" / "synod" / module
        text = path.read_text()
        assert text.count(rule) == 1, f"{module} has another form: break it elsewhere"
        path.write_text(text.replace(rule, instead))
    return {"PYTHONPATH": str(directory / "src"), "TMPDIR": str(directory)}


def torment(environment: dict[str, str], *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "synod", "torment", *arguments],
        capture_output=True,
        text=True,
        timeout=RUN_S,
        check=False,
        env={**os.environ, **environment},
    )


@pytest.mark.thorough
@pytest.mark.timeout(RUN_S)
async def test_stale_reads_are_caught(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replicas answer reads without a confirmation by the leader.

    A partitioned replica shows old values. Both checks of registers find that, and no other check reports anything.
    """
    environment = broken(
        tmp_path,
        (
            "core/replica/_client_reads.py",
            "if self.now < c.serves_until and not c.queue and op != OP_SYNC and self._can_answer(c):",
            "if not c.queue and self._can_answer(c):",
        ),
    )
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    wires = FaultProxy()
    replicas = Replicas(tmp_path / "cell", 3, wires)
    path = tmp_path / "history.jsonl"
    try:
        wires.start()
        for i in replicas.ids:
            replicas.start(i)
        assert not await replicas.wait_ready(PATIENCE_S)
        leader = await replicas.leader()
        assert leader is not None
        behind = next(i for i in replicas.ids if i != leader)
        with History(path, ABOUT) as history:
            async with connect(replicas.host(leader)) as writer, connect(replicas.host(behind)) as reader:
                await writer.create("/register", b"")
                await reader.sync("/")
                wires.cut({(i, behind) for i in replicas.ids if i != behind}, drop=False)
                await attempt(history, 1, writer, "write")
                await attempt(history, 2, reader, "read")
    finally:
        replicas.stop()
        wires.stop()
    verdict = check_history(read_history(path).records)
    assert {finding.promise.partition(",")[0] for finding in verdict.findings} == {REGISTERS}
    assert len({finding.promise for finding in verdict.findings}) == 2
    # Checking the kept history gives the same result.
    again = torment({}, "--check", str(path))
    assert again.returncode == 1
    assert verdict.findings[0].what in again.stdout


async def attempt(history: History, number: int, cell: Cell, op: str) -> None:
    """Do one attempt, as a client of the load does; it must succeed."""
    worker = Registers(number, "", "", history, random.Random(0))
    if op == "read":
        await worker.attempt(op, "register", cell.get("/register"), _read_of)
    else:
        await worker.attempt(op, "register", cell.set("/register", b"new"), _written, value="new")
    assert worker.successes == 1


@pytest.mark.thorough
@pytest.mark.timeout(RUN_S + 20)
def test_votes_after_a_loss_of_data_are_caught(tmp_path: Path) -> None:
    """An emptied replica forms a quorum with one that was down.

    Five rules are broken, since each of them prevents that: a disk that is not named does not vote, peers reject such a
    disk and one that has
    forgotten what they have seen, a replica stops when the log has requests that another disk of its own has sent, and a
    candidate does not lead while a chosen slot is missing.
    """
    environment = broken(
        tmp_path,
        ("base/_configuration.py", "(member.disk == disk if member.disk else is_veteran)", "True"),
        ("core/replica/_peers.py", "return member.disk != hello.disk", "return False"),
        ("core/replica/_peer_history.py", "def refusal(", SEES_NOTHING),
        ("core/replica/_frontend.py", "if not self.outbox.holds(seq, batch):", "if False:"),
        (
            "core/paxos/_paxos.py",
            "elif (lost := candidacy.first_lost_slot(self._learner.mark, self._learner.target)) is not None:",
            "elif lost := 0:",
        ),
    )
    done = torment(environment, "--seconds", "5", "--seed", "2", "--json", "--faults", "emptied-disk")
    assert done.returncode == 1, done.stdout + done.stderr
    assert DISKS in {finding["promise"] for finding in json.loads(done.stdout)["findings"]}


@pytest.mark.thorough
@pytest.mark.timeout(RUN_S + 20)
def test_a_missing_sync_is_caught(tmp_path: Path) -> None:
    """A power cut undoes acknowledged writes.

    With this seed, the first fault affects all replicas, and undoes all unsynced writes of two of them.
    """
    environment = broken(tmp_path, ("core/storage/_log.py", "            _sync(self._active.file)\n", ""))
    done = torment(environment, "--seconds", "2", "--seed", "732", "--json", "--faults", "power-cut")
    assert done.returncode == 1, done.stdout + done.stderr

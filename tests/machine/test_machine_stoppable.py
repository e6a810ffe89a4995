"""`synod stoppable` for machines with `--join`, as the shipped unit and manifest run it."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from _cells import FEW_SHARDS, synod
from _waiting import wait_for
from machine.machine_processes import PATIENCE_S, Machines, machines  # noqa: F401 -- a fixture
from synod.tools.cli import _stoppable


def exit_code(cell: Machines, number: int, *options: str) -> int:
    return synod("stoppable", *options, environment={"SYNOD_DATA_DIR": str(cell.path / f"data-{number}")}).returncode


@pytest.mark.slow
def test_a_stop_waits_only_while_it_would_end_the_majority(machines: Machines, monkeypatch) -> None:  # noqa: F811
    machines.begin()
    assert exit_code(machines, 0, "--wait=100") == 0
    machines.stop(0)
    assert exit_code(machines, 0) == 0

    monkeypatch.setattr(_stoppable, "DOWN_S", 0)
    wait_for(lambda: exit_code(machines, 1, "--unless-down") == 1, "a refusal to stop the second voter")

    machines.running[2].kill()
    assert exit_code(machines, 1, "--unless-down", "--wait=100") == 0
    assert exit_code(machines, 1) == 1


@pytest.mark.slow
def test_only_one_of_two_machines_may_reserve_its_stop(machines: Machines) -> None:  # noqa: F811 -- a fixture
    """The plain check reserves nothing. A reservation outlasts a change of leader, and ends with a restart."""
    machines.begin()
    assert [exit_code(machines, number, "--wait=100") for number in range(3)] == [0, 0, 0]

    def race() -> list[int]:
        with ThreadPoolExecutor() as pool:
            codes = pool.map(lambda number: exit_code(machines, number, "--reserve"), (1, 2))
        return [number for number, code in zip((1, 2), codes, strict=True) if code == 0]

    [first] = wait_for(race, "a reservation")
    second = 3 - first
    machines.command("transfer-leader")
    assert exit_code(machines, second, "--wait=100") == 0
    assert exit_code(machines, second, "--reserve") == 1
    machines.stop(first)
    machines.start(first)
    assert exit_code(machines, second, "--reserve", "--wait=100") == 0


GATED = f"""{FEW_SHARDS}
import os, time, synod
from starlette.applications import Starlette

while os.path.exists("hangs-" + os.environ["SYNOD_DATA_DIR"]):
    time.sleep(0.1)
app = synod.Service("shop", Starlette(), key="/items/{{sku}}")
"""


@pytest.mark.slow
def test_the_last_serving_machine_waits_until_another_serves(machines: Machines) -> None:  # noqa: F811 -- a fixture
    (machines.path / "shop.py").write_text(GATED)
    (gate := machines.path / "hangs-data-1").touch()
    ports = f"--internal-ports={machines.entries[3].port}-{machines.entries[5].port}"
    for number, count in enumerate((1, 1, 0)):
        machines.start(
            number, "run", "shop:app", "--port=0", ports, "--start=10m", "--linger=0", f"--instances={count}"
        )
    machines.says(0, "1 instance at")
    assert '"service":"shop"' in (machines.path / "data-0/application.json").read_text()

    def is_held_for_one_voter() -> bool:
        done = synod("stoppable", str(machines.path / "data-0"), "--reserve")
        assert done.returncode == 1
        return "on these voters: 2. " in " ".join(done.stderr.split())

    wait_for(is_held_for_one_voter, "a refusal that omits the machine in maintenance mode", PATIENCE_S)
    gate.unlink()
    assert exit_code(machines, 0, "--reserve", "--wait=100") == 0
    # The last machine would stop without a majority, and its mark would then look like a crash.
    assert {"instances", "served"} & set(machines.command("ls", "/shards/shop").replace("/", " ").split()) == {
        "instances"
    }


@pytest.mark.slow
def test_the_only_voter_and_an_unlisted_machine_do_not_wait(machines: Machines) -> None:  # noqa: F811
    for number in (0, 1):
        machines.start(number, listed="0")
    machines.ready(0, 1)
    assert (exit_code(machines, 0), exit_code(machines, 1)) == (0, 0)
    assert (exit_code(machines, 0, "--reserve"), exit_code(machines, 1, "--reserve")) == (0, 0)


@pytest.mark.parametrize("arguments", [(), (".",), ("missing",)])
def test_a_wrong_directory_is_never_called_safe(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    done = synod("stoppable", *arguments, cwd=tmp_path)
    assert (done.returncode, done.stdout) == (2, "")

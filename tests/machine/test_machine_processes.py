"""`synod up --join` and `synod run --join` as real processes, which take the place of machines on loopback."""

import json
import os
import random
import re
import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest

from _cells import contents, http, sentence, synod
from _edge_sites import children_of
from _waiting import wait_for
from machine.machine_processes import APP, PATIENCE_S, Machines, new_secret
from machine.machine_processes import machines as machines
from synod.certs import Keyring, Secret
from synod.machine._survey import Surveyor


@pytest.mark.slow
def test_three_machines_form_a_cell_and_heal_a_wiped_one(machines: Machines) -> None:
    """A wrong secret changes nothing, the write survives, and the leader refuses a request for an old generation."""
    machines.begin()
    machines.stop(1, wipe=True)
    machines.start(1, secrets=(new_secret(),))
    machines.says(1, f"has another SYNOD_SECRET (its fingerprint is {machines.secret.fingerprint}")
    machines.stop(1)
    assert contents(machines.path / "data-1") == {"lock": b""}
    machines.start(1)
    machines.ready(1)
    members = machines.members()
    assert members.member(2).incarnation > 1
    assert "value" in machines.command("get", "/kept")

    surveyor, stale = Surveyor(Keyring((machines.secret,))), {"id": 3, "generation": 0}
    answers = lambda: [surveyor.change(entry.address("http"), "remove", stale) for entry in machines.entries[:3]]  # noqa: E731
    wait_for(lambda: "is for generation 0" in str(answers()), "the leader's refusal")
    assert machines.members().generation == members.generation
    secret = machines.secret.reveal().encode()
    small = [path for path in machines.path.rglob("*") if path.is_file() and path.suffix not in (".seg", ".tmp")]
    assert [path for path in small if secret in path.read_bytes()] == []


@pytest.mark.slow
@pytest.mark.parametrize("variables", [{}, {"SYNOD_CONFIG": "/dev/null"}], ids=["default", "no login file"])
def test_a_service_runs_beside_its_replica(machines: Machines, variables) -> None:
    """No child gets the secret, SIGHUP restarts only the instances, and SIGTERM ends everything."""
    (machines.path / "shop.py").write_text(APP)
    port = machines.public_port
    internal = f"{machines.entries[1].port}-{machines.entries[5].port}"
    options = ["--name=shop", "--key=/items/{sku}", f"--port={port}", f"--internal-ports={internal}", "--linger=0"]
    machines.start(0, "run", "shop:app", *options, listed="0", **variables)
    machines.says(0, "1 instance at")
    machines.says(0, f"a new, empty cell, and this one keeps its data in {machines.path / 'data-0'}")
    answer = wait_for(lambda: (got := http(port, "/"))[0] == 200 and got[1], "a response")
    assert "SYNOD_CONFIG" in answer
    assert "SYNOD_SECRET" not in answer
    machines.running[0].send_signal(signal.SIGHUP)
    machines.says(0, "all instances were restarted")
    assert (machines.path / "0.log").read_text().count("serves clients at") == 1
    machines.stop(0)
    assert Surveyor(Keyring((machines.secret,))).is_stoppable(machines.entries[0].address("http")) is None


@pytest.mark.slow
@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_to_the_replica_is_not_blamed_on_its_disk(machines: Machines, stop: signal.Signals) -> None:
    """An operator who followed that advice would move intact data aside."""
    machines.start(0, listed="0")
    machines.ready(0)
    [replica] = children_of(machines.running[0].pid)
    os.kill(replica, stop)
    log = machines.path / "0.log"
    wait_for(lambda: log.read_text().count("serves clients at") == 2, "the restart of the replica", PATIENCE_S)
    assert "A signal stopped it" in log.read_text()
    assert "damaged" not in log.read_text()


@pytest.mark.parametrize(
    ("words", "variables", "said"),
    [
        (["up", "--join", "127.0.0.1"], {"SYNOD_SECRET": ""}, "synod secret"),
        (["up", "--join", "127.0.0.1"], {"SYNOD_SECRET": new_secret().reveal()[:-1]}, "Copy the whole secret"),
        (["up", "--join", "127.0.0.1,127.0.0.2"], {}, "1, 3, 5 or 7"),
        (["up", "--join", "127.0.0.1", "--replicas", "5"], {}, "--replicas cannot be combined"),
        (["up", "--join", "127.0.0.1", "--set", "limits.nothing=1"], {}, "unknown key limits.nothing"),
        (["up", "--join", "127.0.0.1", "--set", "id=2"], {}, "which sets it"),
        (["up", "--restore", "monday.synod"], {}, "needs --join"),
        (["up"], {"SYNOD_JOIN": ""}, "SYNOD_JOIN is set, but empty"),
    ],
)
def test_a_wrong_command_changes_nothing(tmp_path: Path, words: list[str], variables: dict, said: str) -> None:
    """It exits with one sentence."""
    done = synod(*words, environment={"SYNOD_SECRET": new_secret().reveal(), **variables}, cwd=tmp_path)
    assert done.returncode == 2
    assert said in sentence(done.stderr)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.thorough
def test_a_lost_cell_waits_and_is_restored(machines: Machines) -> None:
    """Restoring takes a new secret and empty directories, and `--restore` is harmless once the cell has begun."""
    machines.begin()
    backup = str(machines.path / "monday.synod")
    machines.command("backup", backup)
    machines.stop(0, 1, wipe=True)
    machines.start(0, "up", "--restore", backup)
    machines.says(0, f"the cell has data at {machines.entries[2]} only")
    machines.stop(0, 2, wipe=True)
    machines.start(0, "up", "--restore", backup)
    machines.says(0, "Use a new secret")
    assert machines.running.pop(0).wait(PATIENCE_S) == 2
    machines.secret = machines.secret.for_restore(time.time())
    for number in range(3):
        machines.start(number, "up", "--restore", backup)
    machines.ready(0, 1, 2)
    machines.says(0, f"the cell was restored from {backup}")
    assert "value" in machines.command("get", "/kept")
    machines.command("set", "/kept", "later")
    machines.stop(0, wipe=True)
    machines.start(0, "up", "--restore", backup)
    machines.ready(0)
    assert "later" in machines.command("get", "/kept")


@pytest.mark.thorough
def test_one_survivor_starts_a_new_cell_with_the_same_credentials(machines: Machines) -> None:
    """The new cell has other addresses and higher tokens. Machines of the old cell stay out, with or without their disks."""
    machines.begin()
    user, rescued = {"SYNOD_CONFIG": str(machines.path / "app.toml")}, str(machines.path / "rescued.synod")
    machines.command("user", "add", "app", "--out", user["SYNOD_CONFIG"])
    old_token = int(machines.command("lock", "/old", "--", "printenv", "SYNOD_FENCING_TOKEN"))
    assert "in use" in synod("backup", "--from-dir", str(machines.path / "data-0"), rescued).stderr
    machines.stop(0, 1, 2)
    positions = {}
    for number in range(3):
        done = synod("backup", "--from-dir", str(machines.path / f"data-{number}"), f"{rescued}{number}", "--json")
        positions[f"{rescued}{number}"] = json.loads(done.stdout)["position"]
    old = machines.secret
    machines.secret = Secret.parse(
        synod("secret", "--for-restore", environment={"SYNOD_SECRET": old.reveal()}).stdout.strip()
    )
    (machines.path / "data-0").rename(machines.path / "aside")
    for number in (0, 3, 4):
        machines.start(number, "up", "--restore", max(positions, key=positions.__getitem__), listed="034")
    machines.ready(0, 3, 4)
    login = machines.path / "app.toml"
    login.write_text(re.sub(r"(?m)^cell = .*", f'cell = "{machines.list("34")}"', login.read_text()))
    wait_for(lambda: synod("get", "/kept", environment=user).stdout == "value\n", "a login")
    assert int(machines.command("lock", "/new", "--", "printenv", "SYNOD_FENCING_TOKEN")) > old_token

    shutil.rmtree(machines.path / "data-2")
    for number in (1, 2):
        machines.start(number, secrets=(old,))
        machines.says(number, "has been restored as a new cell")
    assert machines.members().generation == 0


@pytest.mark.thorough
def test_the_secret_is_rotated_in_three_deploys(machines: Machines) -> None:
    """The cell keeps its id, and heals a machine that has only ever had the new secret."""
    machines.begin()
    old, new = machines.secret, new_secret()
    for secrets in ((old, new), (new, old), (new,)):
        for number in range(3):
            machines.stop(number, wipe=secrets == (new,) and number == 2)
            machines.start(number, secrets=secrets)
            machines.ready(number)
    machines.secret = new
    assert machines.members().cell.id == old.cell_id
    assert "value" in machines.command("get", "/kept")


@pytest.mark.thorough
def test_a_token_of_a_leaked_secret_ends_with_the_second_renewal(machines: Machines) -> None:
    """A new secret revokes no token, and the new CA's certificate is public."""
    machines.begin()
    stolen, renewed = machines.path / "stolen.toml", machines.path / "app.toml"
    machines.command("user", "add", "app", "--out", str(stolen))
    token = re.search(r"(?m)^token = .*", stolen.read_text())[0]
    machines.stop(0, 1, 2)
    leaked = machines.secret
    machines.secret = Secret.parse(synod("secret", "--new-cell-within", "never").stdout.strip())
    for number in range(3):
        machines.start(number)
    machines.ready(0, 1, 2)
    assert machines.members().cell.id == leaked.cell_id

    def read(login: Path) -> subprocess.CompletedProcess:
        return synod("get", "/kept", environment={"SYNOD_CONFIG": str(login)})

    machines.command("user", "renew", "app", "--out", str(renewed))
    stolen.write_text(re.sub(r"(?m)^token = .*", token, renewed.read_text()))
    assert read(stolen).stdout == "value\n"
    machines.command("user", "renew", "app", "--out", str(renewed))
    wait_for(lambda: "were rejected" in read(stolen).stderr, "the refusal of the stolen token")
    assert read(renewed).stdout == "value\n"


@pytest.mark.thorough
def test_a_cell_grows_shrinks_and_replaces_a_machine(machines: Machines) -> None:
    """The list names the machines that vote, and the data outlives each change."""
    machines.begin()
    for number in (3, 4):
        machines.start(number, listed="01234")
    machines.ready(3, 4)
    added = [member.id for member in machines.members(5).all[3:]]
    for number in (3, 4):
        machines.stop(number)
        machines.start(number)
        machines.says(number, "keeps its vote until")
    for id_ in added:
        machines.command("member", "remove", str(id_), done_if="there is no replica")
    for number in (3, 4):
        machines.says(number, "is not listed, so it runs no replica")
    machines.stop(3, 4)
    machines.start(5, listed="015")
    machines.says(5, "which this list lacks, still answers")
    machines.stop(2)
    machines.says(5, "this machine votes as replica 3")
    assert machines.members().member(3).address == machines.entries[5].address("peer")
    assert "value" in machines.command("get", "/kept")


@pytest.mark.thorough
def test_a_wrong_list_is_named_and_can_be_corrected(machines: Machines) -> None:
    """No cell begins until the lists are equal, and no directory has to be emptied."""
    machines.start(0)
    machines.start(1, listed="013")
    machines.start(2)
    machines.says(1, "Give all machines the same list")
    machines.stop(1)
    machines.start(1)
    machines.ready(0, 1, 2)
    assert machines.members().generation == 0


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(10))
def test_machines_that_start_in_random_order_form_one_cell(machines: Machines, seed: int) -> None:
    """Every machine votes in the same cell, and none has had to replace its disk."""
    rng = random.Random(seed)
    for number in rng.sample(range(3), 3):
        machines.start(number)
        time.sleep(rng.random() / 2)  # the order and spacing of the starts are the input
    machines.ready(0, 1, 2)
    members = machines.members()
    assert (members.generation, [member.incarnation for member in members.all]) == (0, [1, 1, 1])

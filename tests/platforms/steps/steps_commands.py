"""`synod up` and the commands around it."""

import gzip
import json
import os
import subprocess
from pathlib import Path

import pytest
from _terminals import IS_WINDOWS, SYNOD, wait_for_exit

from synod.server import free_ports
from synod.tools.cli._app import SUBCOMMANDS

UNIX_ONLY = ("cron", "install", "lock", "migrate", "once", "proxy", "reload", "torment")


def test_each_command_loads_or_refuses_in_one_line(user):
    for name in SUBCOMMANDS:
        if IS_WINDOWS and name in UNIX_ONLY:
            assert user.synod(name).finish(2) == f"synod: `synod {name}` needs Linux or macOS. On Windows, use WSL.\n"
        else:
            assert "Usage" in user.synod(name, "--help").finish()


def test_text_is_stored_and_printed_unchanged(user):
    user.up("--replicas", 1)
    Path("any.py").touch()
    for number, value in enumerate(["~/a $$5 %PATH%", "*.py", "苹果 사과"]):
        user.synod("create", f"/库存-재고-{number}", value).finish()
        assert user.synod("get", f"/库存-재고-{number}").finish().strip() == value
    assert "库存-재고-0" in user.synod("ls", "/").finish()


@pytest.mark.skipif(not IS_WINDOWS, reason="other shells expand it")
def test_a_tilde_in_a_path_is_the_home_folder(user):
    user.variables["USERPROFILE"] = str(Path.cwd())
    user.up("--replicas", 1, "--data-dir", "~/cell")
    user.synod("backup", "~/copy.synod").finish()
    assert [Path(name).exists() for name in ("cell", "copy.synod", "~")] == [True, True, False]


def test_a_cell_survives_a_kill_and_its_replicas_end_with_it(user):
    port = free_ports(3).start
    up, replicas = user.up(port=port)
    assert "in use" in user.synod("up", "--client-port", port, "--data-dir", "second").finish(2)
    user.synod("create", "/note", "kept").finish()
    up.press_ctrl_c().finish()
    wait_for_exit(*replicas)

    # The kill comes after the restart, because Wine 8 may never free the port of a killed process.
    up, replicas = user.up(port=port)
    os.kill(replicas[0], 9)
    user.synod("create", "/after", "the kill").finish()
    assert "kept" in user.synod("get", "/note").finish()
    up.process.kill()
    wait_for_exit(*replicas)


def test_a_backup_is_restored_through_pipes(user):
    user.up("--replicas", 1)
    user.synod("create", "/note", "one\ntwo").finish()
    backup = subprocess.check_output([SYNOD, "backup", "-"], env=user.variables)
    user.synod("verify", "-").finish(typed=backup)
    for _ in range(2):
        user.synod("backup", "series", "--keep", 1).finish()
    assert len(list(Path("series").iterdir())) == 1

    Path("copy.gz").write_bytes(gzip.compress(backup))
    port = free_ports(3).start
    advice = user.synod("restore", "copy.gz", "--data-dir", "my cell", "--client-port", port).finish()
    assert ('--data-dir "my cell"' if IS_WINDOWS else "--data-dir 'my cell'") in advice
    user.up("--data-dir", "my cell", port=port)
    assert "one\ntwo" in user.synod("get", "/note").finish()


def test_the_demo_passes_its_audit(user):
    with Path("requests.jsonl").open("w") as file:
        for number in range(600):
            request = {"id": str(number), "type": "write", "key": f"item-{number % 30}", "op": "reserve", "quantity": 1}
            print(json.dumps(request), file=file)
    report = user.synod("demo", "--requests", "requests.jsonl").finish()
    assert "killed instance" in report
    assert "The audit passed" in report


@pytest.mark.skipif("EXCHANGE_FOLDER" not in os.environ, reason="`make windows` runs this on two systems in turn")
def test_data_moves_between_systems(user):
    """Each turn opens a system's directory, a cell's directory and a backup of the turn before, and adds to them."""
    folder, turn = Path(os.environ["EXCHANGE_FOLDER"]), int(os.environ["EXCHANGE_TURN"])
    append = """
        import synod
        with synod.DistributedSystem(["节点", "node2", "node3"], {}) as system:
            print("value:", system.update("库存", lambda old: old + b"\\n\\r\\n\\x1a", default=b"").hex(), end=".")
    """
    expected = f"value: {'0a0d0a1a' * turn}."
    assert expected in user.python(append.format(f"data_dir={str(folder / 'system')!r}")).finish()

    if turn == 1:
        (folder / "port").write_text(str(free_ports(3).start))
    up, _ = user.up("--data-dir", folder / "cell", port=(folder / "port").read_text())
    assert expected in user.python(append.format("")).finish()
    user.synod("backup", folder / f"{turn}.synod").finish()
    up.press_ctrl_c().finish()

    if turn > 1:
        port = free_ports(3).start
        user.synod("restore", folder / f"{turn - 1}.synod", "--data-dir", "restored", "--client-port", port).finish()
        user.up("--data-dir", "restored", port=port)
        assert expected in user.python(append.format("")).finish()

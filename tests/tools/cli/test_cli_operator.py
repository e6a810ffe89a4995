"""Operators' commands from other machines: over TLS, with the operator's login."""

import asyncio
import json
import socket
import ssl
from dataclasses import replace
from pathlib import Path

import pytest

from _cells import contents, sentence, synod
from _certificates import CELL_ID
from _tls import client_context, serving, user_files
from synod.admin import ReplicaEndpoint
from synod.base import OutcomeUnknown
from synod.certs import Bundle, Machine
from synod.client import ACL, PERM_ALL, Unavailable, connect
from synod.tools.cli import _member
from synod.tools.cli._operator import connected

OPERATORS = {"auth": {"operators": ["CN=admin,O=prod"]}}


class Room:
    """A working directory with a user's login, in which commands are run."""

    def __init__(self, directory: Path, port: int) -> None:
        self.cell = f"localhost:{port}"
        self._directory = directory
        self.login = directory / "token.toml"

    async def types(self, user: str, *command: str):
        files = user_files(self._directory, "admin" if user == "admin" else "app")
        login = {"SYNOD_CA": str(files.ca)}
        if user == "token":
            login = {"SYNOD_CONFIG": str(self.login)}
        elif user != "nobody":
            login |= {"SYNOD_CERT": str(files.cert), "SYNOD_KEY": str(files.key)}
        return await asyncio.to_thread(synod, *command, cell=self.cell, environment=login)


async def test_operators_commands_work_over_tls_only_for_operators(tmp_path) -> None:
    """The commands are the same as on a replica's machine.

    A user with a token can see the status, and cannot change members.
    """
    async with serving(tmp_path / "cell", alone=True, **OPERATORS) as server:
        machine = Room(tmp_path, server.config.client.port)
        done = await machine.types("admin", "member", "list", "--json")
        assert (done.returncode, done.stderr) == (0, "")
        assert [member["id"] for member in json.loads(done.stdout)["members"]] == [1]
        done = await machine.types("admin", "backup", str(tmp_path / "saved"))
        assert (done.returncode, done.stderr) == (0, "")
        assert (
            sentence((await machine.types("admin", "transfer-leader")).stderr)
            == "there is no other voter that could become the leader"
        )

        done = await machine.types("app", "member", "list")
        assert done.returncode == 1
        assert sentence(done.stderr).startswith("CN=app,O=prod is not an operator of this cell. Nothing was changed. ")
        done = await machine.types("app", "backup", str(tmp_path / "stolen"))
        assert (done.returncode, (tmp_path / "stolen").exists()) == (1, False)

        assert (await machine.types("admin", "user", "add", "app", "--out", str(machine.login))).returncode == 0
        done = await machine.types("token", "status", "--json")
        assert json.loads(done.stdout)["serving"]
        done = await machine.types("token", "member", "list")
        assert done.returncode == 1
        assert "only operators may do this, and the request has no client certificate" in sentence(done.stderr)
        done = await machine.types("nobody", "status")
        assert "requires a login: set SYNOD_CONFIG to a client.toml with credentials" in done.stdout


async def test_locks_are_shown_to_every_login_and_broken_by_operators(tmp_path) -> None:
    """As far as access lists let a login see them."""
    async with serving(tmp_path / "cell", alone=True, **OPERATORS) as server:
        machine = Room(tmp_path, server.config.client.port)
        assert (await machine.types("admin", "user", "add", "app", "--out", str(machine.login))).returncode == 0
        login = client_context(user_files(tmp_path, "app"))
        async with connect(machine.cell, tls=login) as client, client.lock("/locks/a", identifier="import"):
            own = [ACL(PERM_ALL, "auth", "")]
            await client.create("/locks/own", acl=own)
            await client.create("/locks/own/x__lock__", b"", ephemeral=True, sequential=True, acl=own)
            for user, hidden in (("app", False), ("admin", False), ("token", True)):
                assert "holds  import" in (await machine.types(user, "locks", "/locks/a")).stdout
                assert ("cannot read" in (await machine.types(user, "locks", "/locks/own")).stdout) == hidden
            assert "login" in sentence((await machine.types("nobody", "locks")).stderr)
            for user in ("token", "app"):
                done = await machine.types(user, "locks", "/locks/a", "--break")
                assert done.returncode == 1
                assert "nothing was changed" in sentence(done.stderr).lower()
            said = (await machine.types("admin", "locks", "/locks/own", "--break")).stdout
            assert said.partition("\n")[2].startswith("no client holds this lock\npreviously: ")


async def test_a_login_that_does_not_fit_is_named(tmp_path) -> None:
    """The advice to set SYNOD_CONFIG would not help a user who has set it."""
    async with serving(tmp_path / "cell", alone=True, **OPERATORS) as server:
        machine = Room(tmp_path, server.config.client.port)
        assert (await machine.types("admin", "user", "add", "app", "--out", str(machine.login))).returncode == 0
        good = machine.login.read_text()
        machine.login.write_text(good.replace('token = "', 'token = "not'))
        told = "rejects the credentials of app: `synod user renew app` issues new ones"
        assert told in (await machine.types("token", "status")).stdout
        done = await machine.types("token", "member", "list")
        assert (done.returncode, told in sentence(done.stderr)) == (3, True)

        # On the replica's own machine, a login for the cell's other names is not used for localhost.
        machine.login.write_text(good.replace(machine.cell, "db1.example.com:2181"))
        told = f"accepts only TLS: pass one of db1.example.com:2181 with --cell, because your client config file {machine.login}"
        assert told in (await machine.types("token", "status")).stdout
        done = await machine.types("token", "member", "list")
        assert (done.returncode, told in sentence(done.stderr)) == (3, True)


def test_a_new_member_whose_answer_was_lost_can_still_get_its_config(tmp_path, monkeypatch) -> None:
    """The message names the command that writes the file of its machine, since `add` would be refused."""
    bundle = Bundle.create(tmp_path / "prod", ["127.0.0.1"])

    def lost(*_: object) -> None:
        raise OutcomeUnknown("the replica did not answer")

    monkeypatch.setattr(_member, "find_member", lambda *_: ReplicaEndpoint(1, "", leads=True, cell_id=bundle.cell_id))
    monkeypatch.setattr(_member, "change", lost)
    asked = {"id": 2, "address": "127.0.0.2:7101"}
    for action, again in (("member-add", "member replace 2 --bundle"), ("member-move", "member move 2 127.0.0.2:7101")):
        with pytest.raises(OutcomeUnknown, match=f"shows the change, run `synod {again}"):
            _member.for_machine("127.0.0.1:1", str(bundle.directory), action, asked, 1.0)
    assert not (bundle.directory / "127.0.0.2.tar").exists()
    assert Bundle.open(bundle.directory) == bundle


async def test_a_refused_new_member_changes_nothing(tmp_path) -> None:
    """The members and the directory with the CA stay the same. The directory must belong to the same cell."""
    made = tmp_path / "prod"
    bundle = Bundle.create(made, ["127.0.0.1"])
    async with serving(tmp_path / "cell", alone=True, **OPERATORS) as server:
        machine = Room(tmp_path, server.config.client.port)
        add = ("member", "add", "1", "127.0.0.9:7101", "--bundle", str(made))
        done = await machine.types("admin", *add)
        assert done.returncode == 2
        assert "prod is not the directory of the cell at localhost:" in sentence(done.stderr)
        replace(bundle, cell_id=CELL_ID, machines=(Machine(2, "127.0.0.1"),)).save()
        before = contents(made)
        done = await machine.types("admin", *add)
        assert done.returncode == 1
        assert sentence(done.stderr) == "replica 1 is already a member"
        assert contents(made) == before


def test_a_closed_port_is_named() -> None:
    """A firewall often lets clients pass, and not operators. A backup may take minutes, and the connection may not."""
    with socket.create_server(("127.0.0.1", 0), backlog=1) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        context = ssl.create_default_context()
        with pytest.raises(
            Unavailable, match=rf"cannot connect to {address}: .* open to this machine. Nothing was changed"
        ):
            connected(address, 0.1, context)


async def test_operators_commands_check_the_host_in_the_certificate(tmp_path) -> None:
    """Otherwise, another machine with any certificate of the cell could read the requests or send a false backup."""
    async with serving(tmp_path / "cell", alone=True, http_host="127.0.0.2", **OPERATORS) as server:
        done = await Room(tmp_path, server.config.client.port).types("admin", "member", "list")
        assert done.returncode == 3
        assert "the replica has a certificate for another name" in sentence(done.stderr)

"""Programs stop working when their token is revoked, and recover when its file is valid again. The cell is a real one."""

import asyncio
import contextlib
import os
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import fastapi
import httpx2
import pytest

import synod
from _cells import clean_environment
from _cells import synod as run_synod
from _edge_sites import Headquarters
from _waiting import PATIENCE_S, wait_for, wait_until
from synod.base import AuthFailed
from synod.client._internal import close_process_cell
from synod.client.recipes import Queue

pytestmark = pytest.mark.slow

SESSION_TIMEOUT_MS = 4_000
CREDENTIALS = "no longer accepts this client's credentials"


class User:
    """A user whose programs read `file`."""

    def __init__(self, cell: Headquarters, name: str, directory: Path) -> None:
        self._cell, self.name = cell, name
        self.file, self.newest = directory / "client.toml", directory / "newest.toml"
        self.command("add", f"--out={self.file}")

    def command(self, verb: str, *options: str) -> None:
        operator = {"SYNOD_SECRET": self._cell.secret.reveal(), "SYNOD_CONFIG": os.devnull, "SYNOD_TOKEN_FILE": ""}
        done = run_synod("user", verb, self.name, *options, cell=self._cell.cell, environment=operator)
        assert done.returncode == 0, done.stderr

    def revoke(self) -> None:
        for _ in range(2):
            self.command("renew", f"--out={self.newest}")

    def deliver(self) -> None:
        self.newest.replace(self.file)


@pytest.fixture(scope="module")
def headquarters(tmp_path_factory) -> Iterator[Headquarters]:
    with contextlib.closing(Headquarters(tmp_path_factory.mktemp("cell"))) as made:
        made.start(app=None)
        yield made


@pytest.fixture
def user(headquarters: Headquarters, tmp_path: Path, monkeypatch) -> User:
    made = User(headquarters, f"user-{os.urandom(4).hex()}", tmp_path)
    monkeypatch.setenv("SYNOD_CONFIG", str(made.file))
    return made


async def revoke(user: User, cell: synod.Cell) -> None:
    await asyncio.to_thread(user.revoke)
    await wait_until(lambda: cell.refusal)


async def test_calls_fail_and_waits_continue_until_the_file_is_valid(user: User, caplog) -> None:
    """With the client's timeout, a call that waited for a connection would outlast the test."""
    async with synod.connect(timeout=3_600, session_timeout_ms=SESSION_TIMEOUT_MS) as cell:
        held, queue = cell.lock("/locks/leader"), Queue(cell, "/queues/mail")
        limit = cell.limit("/limits/mail", rate=1, without_cell="allow")
        await held.acquire()
        changes = aiter(cell.watch("/watched"))
        await anext(changes)
        waits = asyncio.gather(cell.lock("/locks/leader").acquire(), queue.take(), anext(changes))
        timed = cell.lock("/locks/leader")
        timed_wait = asyncio.create_task(timed.acquire(timeout=3_600))
        await wait_until(lambda: timed.has_waited)
        await revoke(user, cell)
        with pytest.raises(synod.Unavailable, match=CREDENTIALS):
            await asyncio.wait_for(timed_wait, PATIENCE_S)
        assert "credentials" in held.acquisition.reason
        assert not held.is_valid  # until the holder knows that, its writes raise LockLost
        assert f"once {user.file} has a valid token" in caplog.text
        for call in (
            lambda: cell.get("/"),
            lambda: cell.create("/never"),
            lambda: cell.lock("/locks/other").acquire(timeout=3_600),
            lambda: queue.take(timeout=3_600),
            lambda: cell.claim("/jobs/never", due=1),
            limit.take,
        ):
            with pytest.raises(synod.Unavailable, match=CREDENTIALS):
                await asyncio.wait_for(call(), PATIENCE_S)

        user.deliver()
        await cell.wait_connected(timeout=PATIENCE_S)
        await cell.create("/watched", b"new")
        await queue.put(b"letter")
        is_acquired, item, change = await asyncio.wait_for(waits, PATIENCE_S)
        assert (is_acquired, item.data, change.data) == (True, b"letter", b"new")
        assert await limit.take()
        assert (held.is_valid, await cell.exists("/never")) == (False, None)
        assert "accepts this client's credentials again" in caplog.text


async def test_the_log_says_why_a_new_file_does_not_help(user: User, caplog) -> None:
    """The file is a link into a linked directory, which is swapped as Kubernetes does."""
    directory, revoked = user.file.parent, user.file.read_text()
    token = tomllib.loads(revoked)["token"]

    def mount(version: str, text: str | None, mode: int = 0o600) -> None:
        (directory / version).mkdir()
        if text is not None:
            (directory / version / "login").write_text(text)
            (directory / version / "login").chmod(mode)
        (directory / "next").symlink_to(version)
        (directory / "next").replace(directory / "data")

    mount("first", revoked)
    user.file.unlink()
    user.file.symlink_to("data/login")
    async with synod.connect() as cell:
        await revoke(user, cell)
        valid = user.newest.read_text()
        for version, text, mode, said in (
            ("missing", None, 0o600, "cannot be read"),
            ("empty", "", 0o600, "is missing or overridden now"),
            ("half", valid[: valid.index("token =") + 15], 0o600, "is not valid TOML"),
            ("public", valid, 0o644, "every user can read"),
            ("wrong", revoked.replace(token, token[::-1]), 0o600, "rejects the new token"),
        ):
            mount(version, text, mode)
            await wait_until(lambda said=said: said in caplog.text)
            assert cell.refusal
        mount("valid", valid)
        await cell.wait_connected(timeout=PATIENCE_S)
    assert caplog.text.count(CREDENTIALS) == 1
    assert token not in caplog.text
    assert tomllib.loads(valid)["token"] not in caplog.text


async def test_jobs_run_again_when_a_removed_user_is_added_again(user: User, monkeypatch) -> None:
    """The token has its own file here."""
    token_file, runs = user.file.with_name("token"), []
    token_file.touch(0o600)
    token_file.write_text(tomllib.loads(user.file.read_text())["token"])
    monkeypatch.setenv("SYNOD_TOKEN_FILE", str(token_file))

    @synod.every(1)
    async def tick() -> None:
        runs.append(None)

    async with synod.connect(session_timeout_ms=SESSION_TIMEOUT_MS) as cell, synod.Jobs("shop", tick, cell=cell):
        await wait_until(lambda: runs)
        await asyncio.to_thread(user.command, "remove")
        await wait_until(lambda: cell.refusal)
        await asyncio.to_thread(user.command, "add", f"--out={user.newest}")
        runs.clear()
        token_file.write_text(tomllib.loads(user.newest.read_text())["token"])
        await wait_until(lambda: runs)


async def test_a_fenced_service_stops_and_names_its_token_until_the_file_is_valid(user: User) -> None:
    """A fenced service keeps writing during an outage, but a removed user must not."""
    api, writes = fastapi.FastAPI(), []

    @api.post("/carts/{name}")
    async def add(name: str) -> None:
        writes.append(name)

    app = synod.Service("carts", api, key="/carts/{name}", fenced=True, session_timeout_ms=SESSION_TIMEOUT_MS)
    async with app, httpx2.AsyncClient(transport=httpx2.ASGITransport(app), base_url="http://carts") as web:

        async def is_ready() -> bool:
            return (await web.get("/.synod/ready")).status_code == 200

        await web.post("/carts/before")
        await revoke(user, app.cell)
        readiness = await web.get("/.synod/ready")
        assert (readiness.status_code, "valid token" in readiness.text) == (503, True)
        assert (await web.post("/carts/meanwhile")).status_code == 503
        user.deliver()
        await wait_until(is_ready)
        await web.post("/carts/after")
        assert writes == ["before", "after"]


def count(request: synod.Request, system: synod.DistributedSystem) -> int:
    system.write(request.key, total := (system.read(request.key) or 0) + 1)
    return total


def test_a_system_and_its_workers_recover(user: User) -> None:
    request = synod.Request("write", "visits")
    with synod.DistributedSystem(["a", "b", "c"], handler=count, session_timeout_ms=SESSION_TIMEOUT_MS) as system:
        assert system.process_request(request).value == 1
        lock = system.get_lock("nightly")
        user.revoke()
        wait_for(lambda: system.cell.cell.refusal)
        assert not lock.is_valid
        system.release_lock(lock)  # until then, the lost lock refuses each write first
        for call in (
            lambda: system.process_request(request),
            lambda: system.read("visits"),
            lambda: system.items(),
            lambda: system.write("visits", 0),
            lambda: system.get_lock("other"),
        ):
            with pytest.raises(synod.NotApplied, match=CREDENTIALS):
                call()
        user.deliver()
        wait_for(lambda: not system.cell.cell.refusal)
        assert system.process_request(request).value == 2


async def test_a_watch_of_a_prefix_that_starts_meanwhile_waits(user: User) -> None:
    async with synod.AsyncDistributedSystem(
        ["a"], namespace=user.name, session_timeout_ms=SESSION_TIMEOUT_MS
    ) as system:
        await system.write("flags/new", 1)
        await revoke(user, system.cell)
        change = asyncio.ensure_future(anext(system.watch(prefix="flags/")))
        with pytest.raises(synod.NotApplied, match=CREDENTIALS):
            await system.read("flags/new")
        user.deliver()
        assert await asyncio.wait_for(change, PATIENCE_S) == ("flags/new", 1)


async def test_a_refused_write_of_state_names_the_token(user: User) -> None:
    api = fastapi.FastAPI()
    api.post("/carts/{name}")(lambda name: name)
    app = synod.Service(user.name, api, key="/carts/{name}", state=True, session_timeout_ms=SESSION_TIMEOUT_MS)
    async with app, httpx2.AsyncClient(transport=httpx2.ASGITransport(app), base_url="http://carts") as web:
        await revoke(user, app.cell)
        response = await web.post("/carts/meanwhile")
        assert (response.status_code, "valid token" in response.text) == (503, True), response.text


def test_the_process_cell_raises_until_the_file_is_valid(user: User) -> None:
    """A view must not get a client whose locks would make it wait."""
    try:
        cell = synod.process_cell()
        user.revoke()
        wait_for(lambda: cell.cell.refusal)
        with pytest.raises(AuthFailed, match=CREDENTIALS):
            synod.process_cell()
        user.deliver()
        wait_for(lambda: not cell.cell.refusal)
        assert synod.process_cell() is cell
        assert cell.exists("/")
    finally:
        close_process_cell()


async def test_a_client_of_systemds_copy_is_closed(user: User, monkeypatch) -> None:
    """Only a restart brings that program a new file."""
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(user.file.parent))
    async with synod.connect() as cell:
        await revoke(user, cell)
        assert cell.is_closed


async def test_a_command_that_waits_for_a_lock_exits(user: User) -> None:
    async with synod.connect() as cell:
        lock = cell.lock("/locks/command")
        await lock.acquire()
        command = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "synod", "lock", lock.path, "--", "true"),
            env=clean_environment(SYNOD_CONFIG=str(user.file)),
            stderr=subprocess.PIPE,
        )

        async def is_waiting() -> bool:
            return len(await lock.contenders()) == 2

        try:
            await wait_until(is_waiting)
            await revoke(user, cell)
            _, errors = await asyncio.wait_for(command.communicate(), PATIENCE_S)
        finally:
            with contextlib.suppress(ProcessLookupError):
                command.kill()
        assert command.returncode
        assert b"credentials" in errors

"""The idempotency keys that an instance with `atomic=True` adds to forwarded writes: who sees them, and what they may store."""

import asyncio
import contextlib
import sqlite3

import httpx2
import pytest

import synod
from framework.service.keys.transactions.transactions_world import bump, running
from synod.framework.runs import GENERATED_KEY_PREFIX
from synod.framework.service.keys.retries import AutomaticKeys, _automatic_keys
from synod.framework.service.kinds import Write

BYTES_MAX = 1 << 20


async def key_of_run(_node):
    bump()
    return synod.current_run().idempotency_key


@pytest.mark.usefixtures("synod_cell")
async def test_only_a_forwarded_write_gets_a_key_and_only_while_there_is_space(monkeypatch, caplog):
    async with running() as world:
        local, remote = world.key_at(0, "a"), world.key_at(1, "b")
        assert (await world.post(local, key_of_run)).json() is None
        assert (await world.post(remote, key_of_run)).json().startswith(GENERATED_KEY_PREFIX)
        assert (await world.post(remote, key_of_run, once="mine")).json() == "mine"

        monkeypatch.setattr(_automatic_keys, "AUTOMATIC_BYTES_MAX", BYTES_MAX)
        for _ in range(40):  # more than their reservations would allow
            assert (await world.post(remote, key_of_run)).json() is not None
        monkeypatch.setattr(_automatic_keys, "AUTOMATIC_BYTES_MAX", 80_000)
        assert [(await world.post(remote, key_of_run)).json() for _ in range(2)] == [None, None]
        assert await world.values([remote]) == [44]
        assert caplog.text.count("stored for automatic retries") == 1


@pytest.mark.usefixtures("synod_cell")
async def test_a_forwarded_write_looks_like_a_local_one_to_its_handler():
    async def two_blocks(_node):
        with contextlib.closing(sqlite3.connect(":memory:")) as db:
            db.execute("CREATE TABLE rows (n)")
            for n in range(2):
                with synod.fenced(db):
                    db.execute("INSERT INTO rows VALUES (?)", (n,))
            return db.execute("SELECT count(*) FROM rows").fetchone()[0]

    async with running() as world:
        for node in (0, 1):
            key = world.key_at(node, "a")
            assert (await world.post(key, two_blocks)).json() == 2
            assert "idempotency-key" not in (await world.http.post(f"/k/{key}/headers")).json()


@pytest.mark.usefixtures("synod_cell")
async def test_no_key_is_added_if_a_retry_would_surprise_the_owner_or_replace_a_newer_write():
    async with running() as world:
        remote = world.key_at(1, "b")
        assert (await world.http.post(f"/k/{remote}/replace")).json() is None
        directory = world.first.app._instance.ownership.directory
        directory.instances = {name: entry._replace(is_atomic=False) for name, entry in directory.instances.items()}
        assert (await world.post(remote, key_of_run)).json() is None


class Sender:
    """An instance that forwards writes, with a clock that only the test advances."""

    def __init__(self, instances=1, key="/k/a"):
        self.now, self.instances, self.key = 0.0, instances, key
        self.keys = AutomaticKeys("bank", 4.0, lambda: self.now)

    def fill(self, body_bytes, is_resent=False):
        """Forward writes until one gets no key, and return how many have got one."""
        for count in range(10_000):
            write = Write("request", self.key or "/", [], None)
            write.key, write.is_resent = self.key, is_resent
            key = self.keys.take(write, lambda _: None, self.instances)
            if key is None:
                return count
            key.send({"type": "http.response.start", "status": 200, "headers": []})
            key.send({"type": "http.response.body", "body": bytes(body_bytes)})
            self.keys.settle(key, write)
        pytest.fail("the records have no bound")


@pytest.mark.parametrize("instances", [1, 4])
def test_the_records_of_all_instances_stay_within_their_bound(monkeypatch, instances):
    monkeypatch.setattr(_automatic_keys, "AUTOMATIC_BYTES_MAX", BYTES_MAX)
    assert BYTES_MAX / 2 < Sender(instances).fill(4000) * 4000 * instances <= BYTES_MAX


@pytest.mark.parametrize(("is_resent", "kept_s"), [(False, 154), (True, 600)], ids=["sent once", "resent"])
@pytest.mark.parametrize("key", ["/k/a", ""], ids=["a key", "the root path"])
def test_space_returns_when_the_records_expire(monkeypatch, key, is_resent, kept_s):
    monkeypatch.setattr(_automatic_keys, "AUTOMATIC_BYTES_MAX", BYTES_MAX)
    sender = Sender(key=key)
    count = sender.fill(100, is_resent)
    sender.now = kept_s - 1
    assert sender.fill(100) == 0
    sender.now = kept_s
    assert sender.fill(100) == count


async def everything_in(cell, path="/"):
    """Return the names and values of all znodes."""
    try:
        value, names = (await cell.get(path))[0], await cell.children(path)
    except synod.NoNode:
        return b""
    below = await asyncio.gather(*(everything_in(cell, f"{path.rstrip('/')}/{name}") for name in names))
    return b"".join([path.encode(), value or b"", *below])


@pytest.mark.usefixtures("synod_cell")
@pytest.mark.parametrize("atomic", [True, False])
async def test_the_cell_has_only_the_responses_that_clients_have_asked_to_store(atomic):
    async def token(_node):
        bump()
        return f"token-{synod.current_run().key[-2:]}-{bump()}"

    async def login(node):
        return await node.do("f1", world.plan(token))

    async with running(atomic=atomic) as world:
        cell, key = world.first.app.cell, world.key_at(1, "b")
        async with httpx2.AsyncClient(transport=synod.Transport(cell)) as http:
            through_transport = (await http.post(f"http://bank/k/{key}/async/{world.plan(login)}")).json()
        forwarded = (await world.post(key, login)).json()
        asked_for = (await world.post(key, login, once="mine")).json()
        stored = await everything_in(cell)
        assert [text.encode() in stored for text in (through_transport, forwarded, asked_for)] == [False, False, True]


@pytest.mark.usefixtures("synod_cell")
async def test_a_request_that_keeps_its_key_during_a_move_does_not_publish_its_generated_key():
    seen, done = asyncio.Future(), asyncio.Event()

    async def hold(_node):
        seen.set_result(synod.current_run().idempotency_key)
        await done.wait()

    async with running() as world:
        request = asyncio.create_task(world.post(world.key_at(1, "b"), hold))
        generated = await seen
        leaving = asyncio.create_task(world.nodes[1].app.close())
        while b'"idempotency_key"' not in (stored := await everything_in(world.first.app.cell)):  # noqa: ASYNC110 -- no event
            await asyncio.sleep(0.02)
        done.set()
        await asyncio.gather(request, leaving)
        assert generated.encode() not in stored

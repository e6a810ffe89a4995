"""The idempotency keys that an instance with `atomic=True` adds to forwarded writes: who sees them, and what they may store."""

import contextlib
import sqlite3

import pytest
from transactions_world import bump, running

import synod
from synod.framework.service.asgi import GENERATED_KEY_PREFIX
from synod.framework.service.owned_keys.retries import OPTIONS_IN_SCOPE, AutomaticKeys, _automatic_keys
from synod.framework.service.peers import RESENT
from synod.framework.service.routes import Keyed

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

    def __init__(self, instances=1):
        self.now, self.instances = 0.0, instances
        self.keys = AutomaticKeys("bank", 4.0, lambda: self.now)

    def fill(self, body_bytes, headers=()):
        """Forward writes until one gets no key, and return how many have got one."""
        for count in range(10_000):
            scope = {"path": "/k/a", "headers": [*headers], OPTIONS_IN_SCOPE: Keyed()}
            key = self.keys.take(scope, lambda _: None, self.instances)
            if key is None:
                return count
            key.send({"type": "http.response.start", "status": 200, "headers": []})
            key.send({"type": "http.response.body", "body": bytes(body_bytes)})
            self.keys.settle(key, scope)
        pytest.fail("the records have no bound")


@pytest.mark.parametrize("instances", [1, 4])
def test_the_records_of_all_instances_stay_within_their_bound(monkeypatch, instances):
    monkeypatch.setattr(_automatic_keys, "AUTOMATIC_BYTES_MAX", BYTES_MAX)
    assert BYTES_MAX / 2 < Sender(instances).fill(4000) * 4000 * instances <= BYTES_MAX


@pytest.mark.parametrize(("headers", "kept_s"), [((), 154), ((RESENT,), 600)], ids=["sent once", "resent"])
def test_space_returns_when_the_records_expire(monkeypatch, headers, kept_s):
    monkeypatch.setattr(_automatic_keys, "AUTOMATIC_BYTES_MAX", BYTES_MAX)
    sender = Sender()
    count = sender.fill(100, headers)
    sender.now = kept_s - 1
    assert sender.fill(100) == 0
    sender.now = kept_s
    assert sender.fill(100) == count

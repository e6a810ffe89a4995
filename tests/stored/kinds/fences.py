"""What services and guards store in your own database, and in the cell beside it: tokens, answers, steps, and the table of owners."""

import contextlib
import json
import sqlite3
import time

import pytest
from fastapi import FastAPI, HTTPException

import synod
from stored.sample import FOREVER_S, Kind
from stored.services import post, serving


class GuardRows(Kind):
    """`SqliteGuard` and `fenced` share the table of tokens. Only 0.1.0 stores a token that is no number."""

    since = "0.1.0"

    def write(self, sample):
        tokens = {"number": 7, "large": 2**62} | ({} if sample.is_since("0.2.0") else {"text": "a", "blob": b"b"})
        with contextlib.closing(sqlite3.connect("guards.db")) as database:
            guard = synod.SqliteGuard(database)
            for user in ("guard", "fenced"):
                for name, token in tokens.items():
                    guard.check(f"{user}-{name}", token)
            database.commit()

    def check(self, sample):
        with contextlib.closing(sqlite3.connect("guards.db")) as database:
            for user, transaction in {
                "guard": synod.SqliteGuard(database).transaction,
                "fenced": lambda key, token: synod.fenced(database, key=key, token=token),
            }.items():
                for name, token in {"number": 7, "large": 2**62, "text": 5, "blob": 5}.items():
                    if name in ("text", "blob"):  # any number replaces it
                        with transaction(f"{user}-{name}", token):
                            pass
                    with pytest.raises(synod.StaleToken), transaction(f"{user}-{name}", token - 1):
                        pass
                    with transaction(f"{user}-{name}", token):
                        pass


UNFINISHED_STEPS = """
SELECT resource, id FROM synod_answers s WHERE id LIKE '%#%.%#%' AND NOT EXISTS (SELECT 1 FROM synod_answers f
WHERE f.resource = s.resource AND f.id || '#' = substr(s.id, 1, length(f.id)) || substr(s.id, length(f.id) + 2, 1))
"""
"""The query of the upgrade to 0.13.0, which lists the unnamed steps of unfinished requests."""


def naming(place, name):
    """Return the statement of that upgrade which gives a recorded step its name."""
    return f"UPDATE synod_answers SET id = replace(id, '{place}', '={name}')"


def create(connect, writer, *, has_outage):
    """The record of an unnamed step names its function, which must keep its name."""
    api = FastAPI()

    @api.post("/orders/{order}/pay")
    async def pay(order: str):
        with contextlib.closing(connect()) as database, synod.fenced(database) as write:
            if not write.is_repeat:
                database.execute("INSERT INTO log VALUES ('paid')")
                write.answer = {"key": synod.current_run().key, "by": writer}
        return write.answer

    @api.post("/orders/{order}/ship")
    async def ship(order: str):
        with contextlib.closing(connect()) as database:
            with synod.fenced(database, final=False, step=None if writer == "release" else "pack"):
                database.execute("INSERT INTO log VALUES ('packed')")
            with synod.fenced(database, final=False, step="label") as label:
                database.execute("INSERT INTO log VALUES ('labeled')")
                if not label.is_repeat:
                    label.answer = writer
            if has_outage:
                raise HTTPException(500, "outage")
            with synod.fenced(database):
                database.execute("INSERT INTO log VALUES ('shipped')")
        return label.answer

    return synod.Service("shop", api, key="/orders/{order}", fenced=True)


def connect_to_sqlite(sample, file):
    database = sqlite3.connect(file)
    if sample.is_writing:  # an answer expires after a day of the database's clock
        database.create_function("strftime", 2, lambda *_: int(time.time()) + FOREVER_S)
    return database


class Answers(Kind):
    """A request has finished. Since 0.3.0, another one has committed two of its three steps."""

    since = "0.2.0"

    def connect(self, sample):
        return connect_to_sqlite(sample, "shop.db")

    def execute(self, sample, statement):
        with contextlib.closing(self.connect(sample)) as database, database:
            cursor = database.execute(statement)
            return cursor.fetchall() if cursor.description else None

    async def write(self, sample):
        async with synod.connect(sample.cell) as cell:
            self.execute(sample, "CREATE TABLE log (item text)")
            async with serving(create(lambda: self.connect(sample), "release", has_outage=True)) as http:
                (await post(http, "/orders/17/pay", "first")).raise_for_status()
                if sample.is_since("0.3.0"):
                    assert (await post(http, "/orders/17/ship", "second")).status_code == 500
                sample.record("shards", len(json.loads((await cell.get("/shards/shop/table"))[0])["owners"]))
        [[stored_at]] = self.execute(sample, "SELECT min(stored_at) FROM synod_answers")
        assert stored_at > time.time() + FOREVER_S // 2

    async def check(self, sample):
        from synod.formats.services import Table

        async with synod.connect(sample.cell) as cell:
            assert Table.decode((await cell.get("/shards/shop/table"))[0]).count == sample.recorded("shards")

        assert len(self.execute(sample, UNFINISHED_STEPS)) == sample.is_since("0.3.0")
        self.execute(sample, naming("#ship.1#1", "pack"))
        [[token]] = self.execute(sample, "SELECT max(token) FROM synod_fences")
        async with serving(create(lambda: self.connect(sample), "check", has_outage=False)) as http:
            answer = {"key": "/orders/17", "by": "release"}
            assert (await post(http, "/orders/17/pay", "first")).json() == answer
            assert (await post(http, "/orders/17/pay?other=1", "first")).status_code == 422
            if sample.is_since("0.12.0"):  # a row has the credentials of the request
                assert (await post(http, "/orders/17/pay", "first", user="bob")).status_code == 422
            labeled_by = "release" if sample.is_since("0.3.0") else "check"
            assert (await post(http, "/orders/17/ship", "second")).json() == labeled_by
            assert self.log(sample) == ["labeled", "packed", "paid", "shipped"]
            assert (await post(http, "/orders/17/pay", "third")).json() == answer | {"by": "check"}
        assert self.log(sample) == ["labeled", "packed", "paid", "paid", "shipped"]
        [[new_token]] = self.execute(sample, "SELECT max(token) FROM synod_fences")
        assert new_token > token

    def log(self, sample):
        return sorted(item for [item] in self.execute(sample, "SELECT item FROM log"))


class StepsOfALoop(Kind):
    """Unnamed steps are numbered. Once their rows have names, a retry continues after them."""

    since = "0.12.0"

    def pack(self, sample, token, items):
        """Commit one step for each item, and return all items that are packed."""
        with contextlib.closing(connect_to_sqlite(sample, "steps.db")) as database:
            database.execute("CREATE TABLE IF NOT EXISTS packed (item text)")
            for item in items:
                step = None if sample.is_writing else item
                with synod.fenced(database, key="order", token=token, idempotency_key="first", final=False, step=step):
                    database.execute("INSERT INTO packed VALUES (?)", [item])
            return [item for [item] in database.execute("SELECT item FROM packed ORDER BY item")]

    def write(self, sample):
        assert self.pack(sample, 1, ["café", "milk"]) == ["café", "milk"]

    def check(self, sample):
        with contextlib.closing(connect_to_sqlite(sample, "steps.db")) as database, database:
            assert len(database.execute(UNFINISHED_STEPS).fetchall()) == 2
            database.execute(naming("#pack.1#1", "café"))
            database.execute(naming("#pack.1#2", "milk"))
        assert self.pack(sample, 3, ["café", "milk", "tea"]) == ["café", "milk", "tea"]

"""A retry skips a recorded block only if that drops no write, and if nothing builds on the writes that it discards."""

import contextlib
import datetime as dt
import sqlite3
import time
import uuid
from dataclasses import dataclass

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import synod
from framework.stores.kinds import POSTGRES, SQLITE, each
from synod.base import LocalProtocolError
from synod.framework.runs import Run


def attempt(*, is_call=False):
    run = Run("/items/a", 5, lambda: 1.0, idempotency_key="1")
    if is_call:
        run.note_is_call()
    return run.as_current()


@pytest.fixture
def db(sqlite):
    with contextlib.closing(sqlite3.connect(sqlite)) as connection:
        yield connection


def insert(db, name):
    return db.execute("INSERT INTO items VALUES (?, 1)", [name]).lastrowid


def names(db):
    return "".join(name for (name,) in db.execute("SELECT name FROM items WHERE stock = 1 ORDER BY name"))


@each(*SQLITE, *POSTGRES, usual=True)
async def test_a_loop_of_final_blocks_is_retried_only_with_the_same_items(store):
    async def add(items):
        with attempt(is_call=True):
            async with store.connect() as connection:
                for item in items:
                    async with store.kind.fenced(connection):
                        await store.kind.run(connection, f"INSERT INTO items VALUES ('{item}' || random(), 1)")

    await add("wx")
    with pytest.raises(LocalProtocolError, match=r"variable item has another value.*step="):
        await add("yz")
    await add("wxyz")
    assert await store.look("SELECT sum(stock) FROM items") == 4


@dataclass
class Line:
    name: str


class Plain:
    def __init__(self, name):
        self.name, self.connection_number = name, uuid.uuid4()


def checked(db, items):
    for item in items:
        with synod.fenced(db) as write:
            if not write.was_applied:
                insert(db, item)


def by_index(db, items):
    for index in range(len(items)):
        with synod.fenced(db) as write:
            if not write.was_applied:
                insert(db, items[0] if index == 0 else items[index])


def with_objects(kind):
    def loop(db, items):
        queue = [*map(kind, items)]
        while queue:
            item = queue.pop(0)
            with synod.fenced(db) as write:
                if not write.was_applied:
                    insert(db, item.name)

    return loop


def in_helper(db, items):
    def add(item):
        with synod.fenced(db) as write:
            if not write.was_applied:
                insert(db, item)

    for item in items:
        add(item)


@pytest.mark.parametrize("loop", [checked, with_objects(Line), with_objects(Plain), in_helper])
def test_a_loop_that_checks_for_a_retry_skips_no_other_item(db, loop):
    """It runs no statement for a recorded pass. It is in a task, which may have several final blocks."""
    with attempt(is_call=True):
        loop(db, "x")
    with attempt(is_call=True), pytest.raises(LocalProtocolError, match="step="):
        loop(db, "yz")
    with attempt(is_call=True):
        loop(db, "xyz")
    assert names(db) == "xyz"


def test_a_list_that_a_loop_indexes_counts_as_its_item(db):
    with attempt(is_call=True):
        by_index(db, "x")
    with attempt(is_call=True), pytest.raises(LocalProtocolError, match="variable items"):
        by_index(db, "y")


def test_a_task_does_not_take_one_final_block_for_another(db):
    def task(*, fails):
        if "x" not in names(db):
            with synod.fenced(db):
                insert(db, "x")
        if not fails:
            with synod.fenced(db):
                insert(db, "y")

    with attempt(is_call=True):
        task(fails=True)
    with attempt(is_call=True), pytest.raises(LocalProtocolError, match="its own name"):
        task(fails=False)


def test_a_task_with_new_values_in_each_attempt_is_applied_once(db):
    def task():
        first, second = uuid.uuid4().hex, uuid.uuid4().hex
        with synod.fenced(db):
            insert(db, first)
        with synod.fenced(db):
            insert(db, second)

    for _ in range(2):
        with attempt(is_call=True):
            task()
    assert len(names(db)) == 64


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    name: Mapped[str] = mapped_column(primary_key=True)
    stock: Mapped[int]


def test_an_object_of_an_orm_is_the_same_item_after_its_change(db, sqlite):
    engine = sa.create_engine(f"sqlite:///{sqlite}", poolclass=sa.NullPool)
    db.executescript("INSERT INTO items VALUES ('b', 0), ('c', 0)")

    def restock(query):
        with attempt(is_call=True), Session(engine, expire_on_commit=False) as session:
            for item in session.scalars(query.order_by(Item.name)).all():
                with synod.fenced(session):
                    item.stock += 1

    restock(sa.select(Item).limit(1))
    with pytest.raises(LocalProtocolError, match="variable item"):
        restock(sa.select(Item).where(Item.stock == 0))
    restock(sa.select(Item))
    assert names(db) == "abc"


def test_named_steps_cure_a_loop_whose_items_differ(db):
    for items in ("x", "yz"):
        with attempt():
            for item in items:
                with synod.fenced(db, step=f"item-{item}"):
                    insert(db, item)
    assert names(db) == "xyz"


def test_a_step_that_ignores_write_hands_on_no_id_that_is_not_stored(db):
    def generated_before():
        name = uuid.uuid4().hex
        with synod.fenced(db, step="insert"):
            insert(db, name)
        return name

    def generated_inside():
        with synod.fenced(db, step="start"):
            row = insert(db, uuid.uuid4().hex)
        return {"row": row}

    def under_a_lock():
        with synod.fenced(db, key="b", token=1, idempotency_key="1"):
            return insert(db, uuid.uuid4().hex)

    for create, context in (
        (generated_before, attempt),
        (generated_inside, attempt),
        (under_a_lock, contextlib.nullcontext),
    ):
        with context():
            create()
        with context(), pytest.raises(LocalProtocolError, match=r"write\.answer"):
            create()


def test_a_step_that_hands_its_id_on_in_the_answer_is_retried(db):
    def create():
        name = uuid.uuid4().hex
        with synod.fenced(db, step="start") as start:
            start.answer = row = insert(db, name)
        return start.answer, row > 0

    with attempt():
        first = create()
    with attempt():
        assert create() == first


def test_one_name_for_all_passes_of_a_loop_drops_no_item(db):
    """Under a lock, the second pass looks like a retry."""

    def add(items):
        for item in items:
            with synod.fenced(db, key="a", token=1, idempotency_key="1", step="add"):
                insert(db, item)

    with pytest.raises(LocalProtocolError, match="variable item"):
        add("xy")
    assert names(db) == "x"


def test_statistics_that_a_step_keeps_are_not_its_item(db):
    class Importer:
        def __init__(self):
            self.counts, self.seen = {"rows": 0}, []

        def run(self, items):
            seen = self.seen
            for item in items:
                with synod.fenced(db):
                    db.execute("INSERT OR REPLACE INTO items VALUES (?, 1)", [item])
                    self.counts["rows"] += 1
                    seen.append(item)

    importer = Importer()
    for items in ("x", "xy"):
        with attempt(is_call=True):
            importer.run(items)
    assert names(db) == "xy"


def test_the_time_and_the_random_id_of_a_pass_are_not_its_item(db):
    def task(items):
        started = dt.datetime.now(dt.UTC).isoformat()
        for item in items:
            now = time.time()
            reference = str(uuid.uuid4())
            with synod.fenced(db):
                insert(db, f"{started} {now} {reference} {item}")

    with attempt(is_call=True):
        task("x")
    with attempt(is_call=True), pytest.raises(LocalProtocolError, match="variable item"):
        task("y")
    with attempt(is_call=True):
        task("xy")
    assert sorted(name[-1] for (name,) in db.execute("SELECT name FROM items WHERE stock = 1")) == ["x", "y"]


def test_a_random_id_for_all_passes_must_not_change(db):
    def task(items):
        batch = uuid.uuid4().hex
        for item in items:
            with synod.fenced(db):
                insert(db, batch + item)

    with attempt(is_call=True):
        task("x")
    with attempt(is_call=True), pytest.raises(LocalProtocolError, match="variable batch"):
        task("xy")


def test_the_last_item_of_a_loop_in_a_caller_is_not_skipped(db):
    """Each attempt passes the block once."""
    with attempt(is_call=True):
        in_helper(db, "x")
    with attempt(is_call=True), pytest.raises(LocalProtocolError, match="variable item"):
        in_helper(db, "y")


def test_a_loop_that_tries_a_helper_again_has_no_items(db):
    replies = iter("xy")

    def store():
        reply = next(replies)
        with synod.fenced(db):
            insert(db, reply)

    for _ in range(2):
        with attempt(is_call=True):
            store()
    assert names(db) == "x"


@pytest.mark.parametrize("step", [None, "parent"])
def test_no_block_refers_to_a_random_id_that_is_not_stored(db, step):
    def task(*, fails):
        parent = uuid.uuid4().hex
        with synod.fenced(db, step=step):
            insert(db, parent)
        if not fails:
            with synod.fenced(db):
                insert(db, f"child of {parent}")

    with attempt(is_call=True):
        task(fails=True)
    with attempt(is_call=True), pytest.raises(LocalProtocolError, match=r"variable parent.*write\.answer"):
        task(fails=False)
    assert "child" not in names(db)


def test_a_task_passes_its_random_id_on_in_the_answer(db):
    def task(*, fails):
        with synod.fenced(db) as parent:
            if not parent.was_applied:
                parent.answer = uuid.uuid4().hex
                insert(db, parent.answer)
        if not fails:
            with synod.fenced(db):
                insert(db, f"x{parent.answer}")
        return parent.answer

    with attempt(is_call=True):
        first = task(fails=True)
    with attempt(is_call=True):
        task(fails=False)
    assert names(db) == f"{first}x{first}"

"""Requests with several blocks: each block is applied once, wherever an attempt fails."""

import contextlib
import sqlite3
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import synod
from framework.stores.kinds import POSTGRES, SQLITE, Kind, Store, each
from synod.base import LocalProtocolError
from synod.framework.runs import Run

ONE_OF_EACH = (Kind("sqlite3"), Kind("psycopg"))


@pytest.fixture
def connection(sqlite: str) -> Iterator[sqlite3.Connection]:
    with contextlib.closing(sqlite3.connect(sqlite)) as connection:
        yield connection


def attempt(token: int = 5, fingerprint: str = "f") -> Any:
    return Run("/items/a", token, lambda: 1.0, idempotency_key="1", fingerprint=fingerprint).as_current()


def task_attempt() -> Any:
    run = Run("/items/a", 5, lambda: 1.0, idempotency_key="1")
    run.note_is_call()
    return run.as_current()


def add(connection: sqlite3.Connection, amount: int) -> int:
    return int(connection.execute("UPDATE items SET stock = stock + ? RETURNING stock", [amount]).fetchall()[0][0])


@each(*SQLITE, *POSTGRES, usual=True)
async def test_each_step_is_applied_once(store: Store) -> None:
    """Attempts stop after one, two and three blocks. A retried step gives the answer that it stored the first time."""
    kind, seen = store.kind, []
    async with store.connect() as connection:
        for token, blocks in ((5, 1), (5, 2), (6, 3), (6, 1)):
            with attempt(token):
                for number in range(blocks):
                    async with kind.fenced(connection, step=None if number == 2 else f"step-{number}") as write:
                        await store.set_stock(connection, await store.stock(connection) + 10**number)
                        write.answer = await store.stock(connection)
                    seen.append((write.answer, write.was_applied, write.is_repeat))
    assert seen == [
        *[(1, False, False)],
        *[(1, True, False), (11, False, False)],
        *[(1, True, False), (11, True, False), (111, False, False)],
        *[(111, True, True)],
    ]
    assert await store.look() == 111


@each(*ONE_OF_EACH)
async def test_a_retried_step_keeps_the_former_owner_out(store: Store) -> None:
    """Its writes are discarded, but its token is stored: what it has read stays valid until the final block."""
    async with store.connect() as connection:
        for token in (5, 6):
            with attempt(token):
                async with store.kind.fenced(connection, step="first"):
                    pass
        with pytest.raises(synod.StaleToken):
            async with store.kind.fenced(connection, key="/items/a", token=5):
                pytest.fail("the body ran")


@each(*ONE_OF_EACH)
async def test_steps_under_a_lock_are_applied_once(store: Store) -> None:
    async with store.connect() as connection:
        for token, blocks in ((1, 1), (11, 2), (12, 3)):
            for number in range(blocks):
                async with store.kind.fenced(connection, key="a", token=token, idempotency_key="1%", step=f"{number}"):
                    await store.set_stock(connection, await store.stock(connection) + 10**number)
    assert await store.look() == 111


def test_a_failed_step_can_be_tried_again(connection: sqlite3.Connection) -> None:
    """The first attempt needs two tries for its step, and the second attempt needs one."""
    for divisors in ((0, 1), (1,)):
        with attempt():
            for divisor in divisors:
                with contextlib.suppress(ZeroDivisionError), synod.fenced(connection, step="divide"):
                    add(connection, 1 // divisor)
    assert add(connection, 0) == 1


def test_a_step_without_a_name_is_refused(connection: sqlite3.Connection) -> None:
    """Only a name shows which item a step has worked on. The first run fails, also without an idempotency key."""
    for context, lock in ((attempt(), {}), (contextlib.nullcontext(), {"key": "a", "token": 1})):
        with context, pytest.raises(synod.UserError, match="step="), synod.fenced(connection, final=False, **lock):
            add(connection, 1)
    with attempt(), synod.fenced(connection, final=False, step="add"):
        assert add(connection, 1) == 1


def test_a_block_of_a_task_is_recognized_after_a_release_has_moved_its_line(connection: sqlite3.Connection) -> None:
    """Deployments cause retries."""
    for edit in ("", "    print(end='')\n"):
        names = {"synod": synod, "add": add}
        exec(f"def pay(db):\n{edit}    with synod.fenced(db):\n        add(db, 1)", names)
        with task_attempt():
            names["pay"](connection)
    assert add(connection, 0) == 1


def test_named_steps_may_differ_between_attempts(connection: sqlite3.Connection) -> None:
    """A name is also recognized under the same lock. Using it twice in one attempt would drop a write, and is refused."""
    for names in (["a"], ["bb", "a"]):
        with attempt():
            for name in names:
                with synod.fenced(connection, step=name):
                    add(connection, 10 ** len(name))
            with pytest.raises(LocalProtocolError, match="already passed step='a'"), synod.fenced(connection, step="a"):
                pytest.fail("the body ran")
    for _ in range(2):
        with synod.fenced(connection, key="b", token=1, idempotency_key="1", step="a"):
            add(connection, 1)
    assert add(connection, 0) == 111


@each(*ONE_OF_EACH)
async def test_a_second_pass_under_one_lock_needs_its_own_name(store: Store) -> None:
    """A retry under the same lock has the same values. With a new lock, as the error advises, it may have others."""
    async with store.connect() as connection:

        async def reserve(amount: int, token: int = 1) -> None:
            async with store.kind.fenced(connection, key="a", token=token, idempotency_key="1", step="reserve"):
                await store.set_stock(connection, await store.stock(connection) + amount)

        await reserve(1)
        await reserve(1)
        with pytest.raises(LocalProtocolError, match=r"variable amount.*its own name"):
            await reserve(10)
        await reserve(100, token=2)
    assert await store.look() == 1


def test_alternative_steps_under_one_lock_share_a_name(connection: sqlite3.Connection) -> None:
    step: dict[str, Any] = {"key": "a", "token": 1, "idempotency_key": "1", "step": "reserve"}
    with synod.fenced(connection, **step):
        add(connection, 1)
    with synod.fenced(connection, **step) as write:
        assert write.was_applied


def test_another_request_cannot_continue_the_steps(connection: sqlite3.Connection) -> None:
    """It has the same idempotency key and another body."""

    def step() -> None:
        with synod.fenced(connection, step="first"):
            pass

    with attempt():
        step()
    with attempt(fingerprint="g"), pytest.raises(synod.IdempotencyKeyReused):
        step()


def test_a_step_is_not_stored_as_the_answer_of_its_request(connection: sqlite3.Connection) -> None:
    """A retry must not mistake a step for a complete request."""
    query = "SELECT answer FROM synod_answers WHERE id = '1'"
    with attempt():
        with synod.fenced(connection, step="first") as write:
            write.answer = "step"
        assert connection.execute(query).fetchall() == []
        with synod.fenced(connection) as write:
            write.answer = "done"
    assert connection.execute(query).fetchall() == [('"done"',)]


@pytest.mark.parametrize("is_new_release", [False, True])
def test_a_block_of_a_task_is_not_taken_for_its_namesake(
    connection: sqlite3.Connection,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_new_release: bool,
) -> None:
    """In a new release, the class may only have been renamed, but skipping the block could drop a write."""

    def release(*classes: str) -> Any:
        method = " def create():\n  with synod.fenced(db): add(db, 1)\n"
        file, module = tmp_path / "".join(classes), ModuleType("checkout")
        file.write_text("".join(f"class {name}:\n{method}" for name in classes))
        vars(module).update(__file__=str(file), synod=synod, add=add, db=connection)
        exec(file.read_text(), vars(module))
        monkeypatch.setitem(sys.modules, "checkout", module)
        return module

    first = release("Reservations", "Payments")
    with task_attempt():
        first.Reservations.create()
    with task_attempt():
        if is_new_release:
            with pytest.raises(LocalProtocolError, match=r"Holds\.create.*Reservations\.create.*step="):
                release("Holds").Holds.create()
        else:
            with pytest.raises(LocalProtocolError, match=r"Payments\.create.*Reservations\.create.*step="):
                first.Payments.create()
    assert add(connection, 0) == 1

"""`synod.fenced` with every kind of connection: one checked transaction, and no request applied twice."""

import asyncio
import contextlib
from typing import Any

import pytest

import synod
from framework.stores.kinds import POSTGRES, SQLITE, Kind, Store, each
from synod.base import LocalProtocolError
from synod.framework.stores import _transaction

ALL = (*SQLITE, *POSTGRES)


@each(*ALL)
async def test_a_block_is_one_transaction_that_has_checked_its_token(store: Store) -> None:
    """It is committed at its end and rolled back if it raises, and a later owner's token refuses earlier ones."""
    kind = store.kind
    async with store.connect() as connection:
        async with kind.fenced(connection, key="a", token=5) as write:
            assert (write.key, write.token, write.is_repeat) == ("a", 5, False)
            await store.set_stock(connection, 1)
        assert await store.look() == 1
        with pytest.raises(ZeroDivisionError):
            async with kind.fenced(connection, key="a", token=7):
                await store.set_stock(connection, 2 // (await store.stock(connection) - 1))
        assert await store.look() == 1
        with pytest.raises(synod.StaleToken, match="token 4 for a is stale: 5 was seen"):
            async with kind.fenced(connection, key="a", token=4):
                pytest.fail("the body ran")
        async with kind.fenced(connection, key="b", token="4"):  # another key has its own tokens; digits are a token
            await store.set_stock(connection, 3)
        async with kind.fenced(connection, key="a", token=5):  # 7 was rolled back
            await store.set_stock(connection, await store.stock(connection) + 1)
    assert await store.look() == 4


@each(*ALL, usual=True)
async def test_a_repeated_request_is_applied_once_and_answered_equally(store: Store) -> None:
    """Also by another owner, and also if the body forgets to look at `is_repeat`: what it writes is not kept."""
    kind, answers = store.kind, []
    for token in (5, 5, 6):
        async with store.connect() as connection:
            request = {"key": "a", "token": token, "idempotency_key": "order-17", "fingerprint": "f"}
            async with kind.fenced(connection, **request) as write:
                await store.set_stock(connection, await store.stock(connection) + 1)
                write.answer = {"stock": await store.stock(connection), "bins": ("x", "y"), 1: "\u00e9 \x00 \ud83d"}
            answers.append((write.is_repeat, write.answer))
    answer = {"stock": 1, "bins": ["x", "y"], "1": "\u00e9 \x00 \ud83d"}
    assert answers == [(False, answer), (True, answer), (True, answer)]
    assert await store.look() == 1


@each(*ALL, usual=True)
async def test_an_idempotency_key_belongs_to_one_request(store: Store) -> None:
    """Another request with it is refused, by an error that callers can turn into a 422. Another key may use it too."""
    kind = store.kind
    async with store.connect() as connection:
        for key in ("a", "b"):
            async with kind.fenced(connection, key=key, token=5, idempotency_key="1", fingerprint="f") as write:
                assert not write.is_repeat
        with pytest.raises(synod.IdempotencyKeyReused, match="'1' was used for another request to a"):
            async with kind.fenced(connection, key="a", token=5, idempotency_key="1", fingerprint="g"):
                pytest.fail("the body ran")
        with pytest.raises(synod.StaleToken):  # a stale owner must not even look
            async with kind.fenced(connection, key="a", token=4, idempotency_key="1", fingerprint="f"):
                pytest.fail("the body ran")


@each(*ALL, usual=True)
async def test_a_failed_write_leaves_no_answer(store: Store) -> None:
    """The answer is stored in the transaction of the write, so a repeat after a failure runs."""
    kind = store.kind
    async with store.connect() as connection:
        with pytest.raises(ZeroDivisionError):
            async with kind.fenced(connection, key="a", token=5, idempotency_key="1") as write:
                write.answer = 1 // (await store.stock(connection))
        async with kind.fenced(connection, key="a", token=5, idempotency_key="1") as write:
            assert not write.is_repeat
            write.answer = 2
    assert await store.look("SELECT answer FROM synod_answers") == "2"


@each(*ALL, usual=True)
async def test_an_open_transaction_is_refused_and_left_as_it_is(store: Store) -> None:
    """Its writes are not fenced, so the block neither commits them nor rolls them back."""
    kind = store.kind
    if kind.options.get("autocommit") is False or "connect_args" in kind.options:
        pytest.skip("this connection always has a transaction")
    if kind.options.get("isolation_level") == "AUTOCOMMIT":
        pytest.skip("this connection never has uncommitted writes")
    async with store.connect() as connection:
        if not kind.is_sqlalchemy:
            await kind.run(connection, "BEGIN") if kind != Kind("psycopg") else None
        await store.set_stock(connection, 1)
        with pytest.raises(LocalProtocolError, match="A transaction is already open"):
            async with kind.fenced(connection, key="a", token=5):
                pytest.fail("the body ran")
        assert await store.stock(connection) == 1
        by_hand = kind.name == "asyncpg" or kind.options.get("autocommit")
        await (kind.run(connection, "COMMIT") if by_hand else kind.commit(connection))
    assert await store.look() == 1


@each(*ALL, usual=True)
async def test_a_block_inside_another_one_is_refused(store: Store) -> None:
    """One connection has one transaction. The outer block goes on."""
    kind = store.kind
    async with store.connect() as connection, kind.fenced(connection, key="a", token=5):
        with pytest.raises(LocalProtocolError, match="inside another block"):
            async with kind.fenced(connection, key="b", token=5):
                pytest.fail("the body ran")
        await store.set_stock(connection, 1)
    assert await store.look() == 1


@each(*ALL, usual=True)
async def test_a_body_that_ends_the_transaction_gets_an_error(store: Store) -> None:
    """Its later writes are not checked. They are rolled back, and no answer is stored."""
    kind, request = store.kind, {"key": "a", "token": 5, "idempotency_key": "1"}

    async def write_on(connection: Any) -> None:
        async with kind.fenced(connection, **request):
            await store.set_stock(connection, 1)
            await kind.run(connection, "ROLLBACK")

    async with store.connect() as connection:
        with pytest.raises(LocalProtocolError, match="block has ended the transaction"):
            await write_on(connection)
        assert await store.look() == 0
        async with kind.fenced(connection, **request) as write:  # the connection can be used as always
            assert not write.is_repeat
            await store.set_stock(connection, 7)
    assert await store.look() == 7


@each(*ALL, usual=True)
@pytest.mark.parametrize("how", ["method", "statement"])
async def test_a_commit_in_the_body_never_stores_an_unrecorded_write(store: Store, how: str) -> None:
    """The commit is refused. Where SQLite cannot refuse it, the write is recorded, and a retry does not apply it again."""
    kind, request = store.kind, {"key": "a", "token": 5, "idempotency_key": "1"}
    by_statement = how == "statement" or kind.name == "asyncpg"
    if not by_statement and kind == Kind("sqlite3", {"autocommit": True}):
        pytest.skip("commit() does nothing in this mode")

    async def add(connection: Any, *, commits: bool) -> None:
        async with kind.fenced(connection, **request):
            await store.set_stock(connection, await store.stock(connection) + 1)
            if commits:
                await (kind.run(connection, "COMMIT") if by_statement else kind.commit(connection))

    async with store.connect() as connection:
        if kind.is_postgres or not (by_statement or kind.name == "sqlite3"):
            with pytest.raises(LocalProtocolError, match=r"commit\(\) is not allowed.*Nothing was committed"):
                await add(connection, commits=True)
            assert await store.look() == 0
            await add(connection, commits=False)
        else:
            with pytest.raises(LocalProtocolError, match="block has ended the transaction"):
                await add(connection, commits=True)
            with pytest.raises(LocalProtocolError, match="request was not applied again"):
                await add(connection, commits=True)
        await kind.commit(connection)  # allowed again after the block
    assert await store.look() == 1


@each(*ALL, usual=True)
async def test_two_owners_at_once_lose_no_update(store: Store) -> None:
    """Both believe that they own the key, and add to what they have read. Each accepted write counts, 40 times."""
    kind, accepted = store.kind, []

    async def own(token: int) -> None:
        async with store.connect() as connection:
            for _ in range(20):
                with contextlib.suppress(synod.StaleToken):
                    async with kind.fenced(connection, key="a", token=token):
                        await store.set_stock(connection, await store.stock(connection) + 1)
                    accepted.append(token)

    async with store.connect() as connection, kind.fenced(connection, key="a", token=0):
        pass
    await asyncio.gather(*(asyncio.to_thread(asyncio.run, own(token)) for token in (1, 2)))
    assert await store.look() == len(accepted)
    assert accepted.count(2) == 20


@each(Kind("aiosqlite"), *(kind for kind in POSTGRES if kind.is_async), usual=True)
async def test_a_cancelled_write_leaves_no_transaction(store: Store) -> None:
    """Wherever it is cancelled: all is written or nothing, and the connection can be used again, or is closed."""
    kind = store.kind

    async def write(connection: Any, number: int) -> None:
        async with kind.fenced(connection, key="a", token=1, idempotency_key=str(number)) as write:
            await store.set_stock(connection, number)
            write.answer = number

    async with store.connect() as connection:
        await write(connection, 0)
    turns = 0
    while True:
        turns += 1 + turns // 4
        async with store.connect() as connection:
            task = asyncio.create_task(write(connection, turns))
            for _ in range(turns):
                await asyncio.sleep(0)
            was_done = task.done()
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
            async with kind.fenced(connection, key="a", token=1, idempotency_key=str(turns)) as again:
                assert again.is_repeat == (await store.stock(connection) == turns)
                assert again.answer == (turns if again.is_repeat else None)
        if was_done:
            break


async def test_a_cancelled_wait_for_other_writers_leaves_no_transaction(
    sqlite: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLite may let it begin long after its task has gone. That transaction would lock out all writers for good."""
    monkeypatch.setattr(_transaction, "_SETTLE_S", 0.0)
    store = Store(Kind("aiosqlite"), sqlite)

    async def write() -> None:
        async with synod.fenced(connection, key="a", token=1):
            await store.set_stock(connection, 1)

    async with store.connect() as connection, Kind("sqlite3", {"isolation_level": None}).connect(sqlite) as other:
        await write()
        other.execute("BEGIN IMMEDIATE")
        waiting = asyncio.create_task(write())
        for _ in range(20):  # until it waits for the other one
            await asyncio.sleep(0)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        other.execute("COMMIT")
        await write()
        other.execute("UPDATE items SET stock = 2")

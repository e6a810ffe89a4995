"""Checks of tokens: no write of an earlier holder, no lost update, and no database that stays locked."""

import sqlite3
import threading

import pytest

from synod.base import BadArguments, LocalProtocolError
from synod.recipes import SqliteGuard, StaleToken, TokenGuard

MODES = [{}, {"isolation_level": None}, {"isolation_level": "IMMEDIATE"}]
MODES += [{"autocommit": False}, {"autocommit": True}]


@pytest.fixture
def store(tmp_path):
    """Returns a function that opens the same database in a given way."""
    opened = []

    def connect(**mode):
        opened.append(sqlite3.connect(tmp_path / "store", timeout=5, check_same_thread=False, **mode))
        return opened[-1]

    with connect() as connection:
        connection.execute("CREATE TABLE items (name TEXT PRIMARY KEY, stock INTEGER NOT NULL)")
        connection.execute("INSERT INTO items VALUES ('a', 0)")
    yield connect
    for connection in opened:
        connection.close()


def stock_of(connection):
    return connection.execute("SELECT stock FROM items WHERE name = 'a'").fetchone()[0]


@pytest.mark.parametrize("mode", MODES, ids=str)
def test_a_transaction_checks_the_token_first_and_is_atomic(store, mode):
    """This holds for every way in which Python begins transactions."""
    guard, reader = SqliteGuard(store(**mode)), store()
    with guard.transaction("a", 5) as connection:
        connection.execute("UPDATE items SET stock = stock + 1 WHERE name = 'a'")
    assert stock_of(reader) == 1
    with pytest.raises(sqlite3.IntegrityError), guard.transaction("a", 7) as connection:
        connection.execute("INSERT INTO items VALUES ('b', 1), ('a', 1)")
    with pytest.raises(StaleToken, match="Nothing was written"), guard.transaction("a", 4):
        pytest.fail("the body ran")
    with guard.transaction("a", 5):  # 7 was rolled back
        pass
    assert stock_of(reader) == 1


def test_a_stale_token_says_that_earlier_writes_are_rolled_back(store):
    """With `autocommit=False` they are in the same transaction, and the program may go on after the error."""
    connection = store(autocommit=False)
    guard = SqliteGuard(connection)
    with guard.transaction("a", 5):
        pass
    connection.execute("UPDATE items SET stock = 7 WHERE name = 'a'")
    with pytest.raises(StaleToken, match="Earlier uncommitted writes were rolled back"):
        guard.transaction("a", 4).__enter__()
    connection.commit()
    assert stock_of(store()) == 0


@pytest.mark.parametrize(
    "end",
    [
        lambda connection: connection.commit(),
        lambda connection: connection.__exit__(None, None, None),
        lambda connection: connection.executescript("UPDATE items SET stock = 3"),
    ],
    ids=["commit", "with", "executescript"],
)
@pytest.mark.parametrize("writes_on", [True, False])
def test_a_body_that_ends_the_transaction_gets_an_error(store, end, writes_on):
    """Its later writes are not checked, and may come after those of a later holder."""
    connection = store()

    def write() -> None:
        with SqliteGuard(connection).transaction("stock", 1):
            connection.execute("UPDATE items SET stock = 3")
            end(connection)
            if writes_on:
                connection.execute("UPDATE items SET stock = 2")

    with pytest.raises(LocalProtocolError, match="block has ended the transaction"):
        write()
    assert not connection.in_transaction
    assert stock_of(connection) == 3


@pytest.mark.parametrize("mode", MODES, ids=str)
def test_a_body_that_rolls_back_is_not_told_that_its_writes_are_stored(store, mode):
    """The caller would go on as if they were. The next body has a transaction of its own again."""
    guard = SqliteGuard(store(**mode))

    def write(end: str) -> None:
        with guard.transaction("stock", 1) as connection:
            connection.execute("UPDATE items SET stock = stock + 3")
            connection.execute(end)

    with pytest.raises(LocalProtocolError, match="gone if it rolled back"):
        write("ROLLBACK")
    assert stock_of(store()) == 0
    with pytest.raises(sqlite3.OperationalError, match="no such table"):
        write("SELECT * FROM missing")
    assert stock_of(store()) == 0
    write("SELECT 1")
    assert stock_of(store()) == 3


@pytest.mark.parametrize("mode", MODES, ids=str)
def test_a_statement_that_still_runs_is_reported_as_sqlite_does(store, mode):
    """The transaction cannot be committed, and only SQLite's own error says why."""

    def write() -> None:
        with SqliteGuard(store(**mode)).transaction("stock", 1) as connection:
            unread = connection.execute("INSERT INTO items VALUES ('b', 1), ('c', 1) RETURNING name")
            assert unread.fetchone() == ("b",)

    with pytest.raises(sqlite3.OperationalError, match="in progress"):
        write()
    assert store().execute("SELECT count(*) FROM items").fetchone() == (1,)


@pytest.mark.parametrize("mode", MODES, ids=str)
def test_two_holders_that_overlap_lose_no_update(store, mode):
    """Both think that they hold the lock, but each overwrites only the data that it has read in its transaction."""
    refused = []

    def work(token):
        guard = SqliteGuard(store(**mode))
        for _ in range(20):
            try:
                with guard.transaction("a", token) as connection:
                    stock = stock_of(connection)
                    connection.execute("UPDATE items SET stock = ? WHERE name = 'a'", (stock + 1,))
            except StaleToken:
                refused.append(token)

    threads = [threading.Thread(target=work, args=(token,)) for token in (1, 2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert stock_of(store()) + len(refused) == 40
    assert set(refused) <= {1}


@pytest.mark.parametrize("mode", MODES, ids=str)
def test_a_guard_does_not_keep_the_database_locked(store, mode):
    """Its table is created and committed at once, or by the first check."""
    guard = SqliteGuard(store(**mode))
    with store() as other:
        other.execute("UPDATE items SET stock = 9")
    with guard.transaction("a", 1) as connection:
        assert stock_of(connection) == 9


def test_a_check_that_would_protect_nothing_is_refused(store):
    """Without a transaction, the check and the write would be separate."""
    connection = store(isolation_level=None)
    guard = SqliteGuard(connection)
    with pytest.raises(LocalProtocolError, match="none is open"), connection:
        guard.check("a", 1)
    connection.execute("BEGIN IMMEDIATE")
    guard.check("a", 1)
    with pytest.raises(LocalProtocolError, match="already open"), guard.transaction("a", 2):
        pytest.fail("the body ran")
    connection.execute("COMMIT")
    with pytest.raises(StaleToken), guard.transaction("a", 0):
        pytest.fail("the body ran")


def test_a_check_begins_the_transaction_where_python_does(store):
    """This is for programs that let Python begin transactions."""
    connection = store()
    guard = SqliteGuard(connection)
    with connection:
        guard.check("a", 2)
        connection.execute("UPDATE items SET stock = 2")
    with pytest.raises(StaleToken), connection:
        guard.check("a", 1)
    assert stock_of(store()) == 2


def test_a_guard_in_memory_refuses_lower_tokens():
    """It compares with the highest token seen, for each resource separately."""
    guard = TokenGuard()
    guard.check("a", 3)
    guard.check("a", 3)
    guard.check("b", 1)
    with pytest.raises(StaleToken, match="3 was seen"):
        guard.check("a", 2)


WRONG_TOKENS = ["", "abc", " 5", "5.0", "-5", "\u0665", "9" * 30, 1 << 63, None, True, 5.5, b"5", [5]]
"""Values that are no tokens. SQLite sorts some of them after every number, and raises for others."""


@pytest.mark.parametrize("wrong", WRONG_TOKENS, ids=ascii)
def test_an_invalid_token_is_refused_and_not_stored(store, wrong):
    """This holds for every call with a token; the next valid token is accepted as before."""
    connection = store()
    guard, memory = SqliteGuard(connection), TokenGuard()
    with pytest.raises(BadArguments, match="fencing token must be an integer"), guard.transaction("a", wrong):
        pytest.fail("the body ran")
    with pytest.raises(BadArguments, match="Nothing was written"):
        guard.check("a", wrong)
    with pytest.raises(BadArguments, match="SYNOD_FENCING_TOKEN"):
        memory.check("a", wrong)
    assert not connection.in_transaction
    with guard.transaction("a", 1):
        memory.check("a", 1)


def test_digits_are_a_token(store):
    """A command of `synod lock` gets the token as a text in its environment; tokens compare as numbers."""
    guard, memory = SqliteGuard(store()), TokenGuard()
    for token in ("9", "10", 11):
        with guard.transaction("a", token):
            memory.check("a", token)
    with pytest.raises(StaleToken), guard.transaction("a", "9"):
        pytest.fail("the body ran")
    with pytest.raises(StaleToken):
        memory.check("a", "9")


@pytest.mark.parametrize("stored", ["", b"\x05"], ids=repr)
def test_a_text_that_an_earlier_version_stored_is_replaced(store, stored):
    """SQLite sorts it after every number, so it would refuse all tokens."""
    connection = store(isolation_level=None)
    guard = SqliteGuard(connection)
    connection.execute("INSERT INTO synod_fences VALUES ('a', ?)", (stored,))
    with guard.transaction("a", 5):
        pass
    with pytest.raises(StaleToken), guard.transaction("a", 4):
        pytest.fail("the body ran")

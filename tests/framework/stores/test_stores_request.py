"""What `synod.fenced` takes from its caller, and what it gives back: keys, tokens, requests, answers, and bad input."""

import asyncio
import contextlib
import sqlite3
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiosqlite
import hypothesis
import hypothesis.strategies as st
import pytest

import synod
from framework.stores.kinds import Kind, Store, each
from synod.base import BadArguments, LocalProtocolError
from synod.framework.runs import Run
from synod.framework.stores import _fenced, _log, _sql, _transaction

ONE_OF_EACH = (Kind("sqlite3"), Kind("psycopg"))


@pytest.fixture
def connection(sqlite: str) -> Iterator[sqlite3.Connection]:
    connection = sqlite3.connect(sqlite, check_same_thread=False)
    yield connection
    connection.close()


def run_of(idempotency_key: str | None = None, token: int = 5) -> Run:
    return Run("/items/a", token, lambda: 1.0, idempotency_key=idempotency_key, fingerprint="f")


# -- the request --------------------------------------------------------------------------------------------------------


async def test_a_request_to_a_service_needs_no_arguments(connection: sqlite3.Connection) -> None:
    """Key, token and idempotency key are those of the run, also in a thread that it starts."""

    def write() -> tuple[Any, ...]:
        with synod.fenced(connection) as write:
            write.answer = "done"
        return write.key, write.token, write.idempotency_key, write.is_repeat

    with run_of("1").as_current():
        assert await asyncio.to_thread(write) == ("/items/a", 5, "1", False)
    with run_of("1", token=6).as_current():
        assert write() == ("/items/a", 6, "1", True)
    with run_of("1", token=4).as_current(), pytest.raises(synod.StaleToken):
        write()


@each(*ONE_OF_EACH)
async def test_services_with_equal_keys_share_a_database(store: Store) -> None:
    """Their tokens are not comparable, and an idempotency key of one says nothing about the other's requests."""
    kind, seen = store.kind, []
    async with store.connect() as connection:
        for service, token in (("shop", 5), ("billing", 9), ("shop", 5), ("billing", 9)):
            with Run("/orders/17", token, lambda: 1.0, idempotency_key="1", service=service).as_current():
                async with kind.fenced(connection) as write:
                    write.answer = service
            seen.append((write.key, write.is_repeat, write.answer))
        with Run("/orders/17", 4, lambda: 1.0, service="shop").as_current(), pytest.raises(synod.StaleToken):
            async with kind.fenced(connection):
                pytest.fail("the body ran")
    assert seen == [("/orders/17", is_repeat, name) for is_repeat in (False, True) for name in ("shop", "billing")]
    assert await store.look("SELECT max(token) FROM synod_fences WHERE resource = 'shop/orders/17'") == 5


def test_a_lock_inside_a_request_is_not_the_request(connection: sqlite3.Connection) -> None:
    """A block with a key and a token of its own is no repeat of the request."""
    with run_of("1").as_current():
        for _ in range(2):
            with synod.fenced(connection, key="report", token=7) as write:
                assert (write.key, write.token, write.idempotency_key, write.is_repeat) == ("report", 7, None, False)


def test_the_second_answer_of_a_request_is_refused(connection: sqlite3.Connection) -> None:
    """Otherwise the second block would find the answer of the first, and its write would silently be left out."""
    with run_of("1").as_current():
        with synod.fenced(connection):
            pass
        with (
            pytest.raises(LocalProtocolError, match="name every block but the last"),
            synod.fenced(connection),
        ):
            pytest.fail("the body ran")
    with run_of("1").as_current(), synod.fenced(connection) as write:
        assert write.is_repeat


async def test_the_second_answer_of_another_thread_is_refused(sqlite: str) -> None:
    """Threads and child tasks have a context of their own. Also at the moment when the first block has just committed."""

    class Watched(sqlite3.Connection):
        """Begins a second block as soon as the first one has committed, and before that one can go on."""

        def execute(self, sql: str, *values: Any) -> sqlite3.Cursor:
            cursor = super().execute(sql, *values)
            if sql == "COMMIT":
                refused()
            return cursor

    def write(factory: type[sqlite3.Connection] = sqlite3.Connection) -> None:
        connection = sqlite3.connect(sqlite, factory=factory)
        try:
            with synod.fenced(connection):
                connection.execute("UPDATE items SET stock = stock + 1")
        finally:
            connection.close()

    def refused() -> None:
        with pytest.raises(LocalProtocolError, match="name every block but the last"):
            write()

    with run_of("1").as_current():
        await asyncio.to_thread(write, Watched)
        await asyncio.to_thread(refused)
        await asyncio.create_task(asyncio.to_thread(refused))
        refused()


def test_a_request_may_have_several_idempotency_keys(connection: sqlite3.Connection) -> None:
    """One for each order of a batch. A repeat of the batch finds the answer to each."""
    for is_repeat in (False, True):
        with run_of().as_current():
            for order in ("1", "2"):
                with synod.fenced(connection, idempotency_key=order) as write:
                    assert write.is_repeat == is_repeat


def test_a_refusal_after_an_unknown_outcome_does_not_say_that_nothing_was_written(sqlite: str) -> None:
    """The request repeats its block, as the error asks it to, and a later owner has written meanwhile.

    `synod.Service` answers then. Its caller would send the request again if it heard that nothing was written.
    """

    class Broken(sqlite3.Connection):
        def execute(self, sql: str, *values: Any) -> sqlite3.Cursor:
            cursor = super().execute(sql, *values)
            if sql == "COMMIT":
                raise ConnectionResetError
            return cursor

    def write(factory: type[sqlite3.Connection] = sqlite3.Connection) -> None:
        with contextlib.closing(sqlite3.connect(sqlite, factory=factory)) as connection, synod.fenced(connection):
            pass

    run = run_of("1")
    with run.as_current():
        with pytest.raises(synod.OutcomeUnknown):
            write(Broken)
        assert run.has_written
        with run_of("2", token=6).as_current():
            write()
        with pytest.raises(synod.StaleToken, match="an earlier block of the request may have written"):
            write()


def test_a_block_with_a_key_of_its_own_is_a_write_of_the_request(connection: sqlite3.Connection) -> None:
    """`synod.Service` must not answer that nothing was done if the next block is refused: its caller would repeat both."""
    run = run_of("1", token=4)
    with run_of("2").as_current(), synod.fenced(connection):
        pass
    with run.as_current():
        with synod.fenced(connection, key="audit/a", token=run.token):
            pass
        assert run.has_written
        with (
            pytest.raises(synod.StaleToken, match="an earlier block of the request may have written"),
            synod.fenced(connection),
        ):
            pytest.fail("the body ran")


def test_an_answer_that_was_not_committed_does_not_count(sqlite: str) -> None:
    """The request may write again, as the error asks it to."""

    class Full(sqlite3.Connection):
        def execute(self, sql: str, *values: Any) -> sqlite3.Cursor:
            if sql == "COMMIT":
                raise sqlite3.OperationalError("database or disk is full")
            return super().execute(sql, *values)

    run = run_of("1")
    with run.as_current():
        full = sqlite3.connect(sqlite, factory=Full)
        with pytest.raises(sqlite3.OperationalError, match="full"), synod.fenced(full):
            pass
        full.close()
        assert (run.answered, run.has_written) == ([], False)
        connection = sqlite3.connect(sqlite)
        with synod.fenced(connection) as write:
            assert not write.is_repeat
        connection.close()
        assert (run.answered, run.has_written) == (["1"], True)


@each(*ONE_OF_EACH)
async def test_a_thread_that_outlives_its_request_writes_nothing(store: Store) -> None:
    """The next run of the key may have the same token, so the store cannot tell the two apart."""
    kind, late, following = store.kind, run_of(), run_of()
    async with store.connect() as connection:
        with late.as_current():
            async with kind.fenced(connection, step="first"):
                stock = await store.stock(connection)
            late.lose("it took more than 60 s")
            with following.as_current():
                async with kind.fenced(connection):
                    await store.set_stock(connection, 5)
            with pytest.raises(
                synod.LockLost, match=r"lost /items/a: it took more than 60 s\. This block has written nothing"
            ):
                async with kind.fenced(connection):
                    pytest.fail(f"the body ran, and would write {stock + 1}")
    assert await store.look() == 5


@each(*ONE_OF_EACH)
async def test_a_request_that_ends_during_a_block_writes_nothing(store: Store) -> None:
    """Its caller has been told that it was cancelled."""
    kind, run = store.kind, run_of("1")

    async def write(connection: Any) -> None:
        async with kind.fenced(connection):
            await store.set_stock(connection, 1)
            run.lose("a newer request has replaced it")

    async with store.connect() as connection:
        with run.as_current(), pytest.raises(synod.LockLost, match="This block has written nothing"):
            await write(connection)
        assert (run.answered, run.has_written) == ([], False)
        with run_of("1").as_current():
            async with kind.fenced(connection) as write:
                assert (write.is_repeat, await store.stock(connection)) == (False, 0)


def test_a_cancelled_request_can_save_its_work(connection: sqlite3.Connection) -> None:
    """It holds its key until its cleanup has finished."""
    run = run_of("1")
    run.cancel("a newer request has replaced it")
    with run.as_current(), synod.fenced(connection):
        connection.execute("UPDATE items SET stock = 1")
    assert (connection.execute("SELECT stock FROM items").fetchone(), run.blocks) == ((1,), 1)


@each(*ONE_OF_EACH)
async def test_a_creation_leaves_no_permanent_row(store: Store) -> None:
    """Each creation has its own key. The stored answer, which expires, is enough to recognize a retry."""
    async with store.connect() as connection:
        for token, is_repeat in ((5, False), (6, True)):
            with Run("/.synod/new/" + 32 * "a", token, lambda: 1.0, idempotency_key="1", service="shop").as_current():
                async with store.kind.fenced(connection) as write:
                    assert write.is_repeat == is_repeat
            assert await store.look("SELECT count(*) FROM synod_fences") == 0


@each(*ONE_OF_EACH)
async def test_tokens_of_another_cell_are_logged_with_a_cure(
    store: Store, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cure frees the keys of this service only. An owner whose lease has expired may really be stale."""
    monkeypatch.setattr(_log, "_logged_at", {})

    async def write(service: str, token: int, lease_s: float = 1.0) -> None:
        with Run("/items/a", token, lambda: lease_s, service=service).as_current():
            async with store.connect() as connection, store.kind.fenced(connection):
                pass

    await write("shop", 9)
    await write("shops", 9)
    for lease_s, logged in ((0.0, 0), (1.0, 1), (1.0, 1)):
        with pytest.raises(synod.StaleToken):
            await write("shop", 5, lease_s)
        assert len(caplog.messages) == logged
    assert "written under another cell" in caplog.text
    await store.look(caplog.messages[0].partition("run: ")[2])
    await write("shop", 5)
    with pytest.raises(synod.StaleToken):
        await write("shops", 5)


def test_writes_go_on_while_the_cell_is_away(connection: sqlite3.Connection) -> None:
    """The lease has lapsed then, and the token alone decides."""
    run = Run("/items/a", 5, lambda: 0.0)
    with run.as_current():
        assert run.lost
        with synod.fenced(connection):
            connection.execute("UPDATE items SET stock = 1")
    assert connection.execute("SELECT stock FROM items").fetchone() == (1,)


def test_a_long_run_checks_twice_and_answers_once(connection: sqlite3.Connection) -> None:
    """It reads in a first block, works without a transaction, and writes in the last one."""
    answers = []
    for _ in range(2):
        with run_of("1").as_current():
            with synod.fenced(connection, step="first") as write:
                (stock,) = connection.execute("SELECT stock FROM items").fetchone()
            if not write.is_repeat:
                with synod.fenced(connection) as write:
                    connection.execute("UPDATE items SET stock = ?", (stock + 1,))
                    write.answer = stock + 1
            answers.append((write.is_repeat, write.answer))
    assert answers == [(False, 1), (True, 1)]


def test_without_a_request_the_error_says_both_ways(connection: sqlite3.Connection) -> None:
    """A caller has to know where the token comes from."""
    for arguments in ({}, {"key": "a"}, {"token": 5}, {"idempotency_key": "1"}):
        with pytest.raises(synod.UserError, match=r"synod\.Service.*or hold a lock and pass key=.*Nothing was written"):
            synod.fenced(connection, **arguments)


@pytest.mark.parametrize("wrong", ["", "a\0b", "\ud800", 1025 * "a", 5, b"a"], ids=ascii)
def test_a_key_that_a_database_cannot_hold_is_refused(connection: sqlite3.Connection, wrong: Any) -> None:
    """Decoded paths and headers can hold anything. Each database would fail in its own way, or store another text."""
    with pytest.raises(synod.UserError, match="The key must be a string of 1 to 1,024 bytes"):
        synod.fenced(connection, key=wrong, token=1)
    with pytest.raises(synod.UserError, match="The idempotency key must be"):
        synod.fenced(connection, key="a", token=1, idempotency_key=wrong)


@each(*ONE_OF_EACH)
async def test_the_longest_keys_can_be_stored(store: Store) -> None:
    """Both of them together are in one index."""
    letters = "".join(chr(0x4E00 + number * 37 % 20_000) for number in range(_fenced.KEY_BYTES_MAX // 3))
    async with store.connect() as connection:
        for is_repeat in (False, True):
            async with store.kind.fenced(connection, key=letters, token=1, idempotency_key=letters[::-1]) as write:
                assert write.is_repeat == is_repeat


def test_an_invalid_token_is_refused(connection: sqlite3.Connection) -> None:
    """As the other guards do it."""
    with pytest.raises(BadArguments, match="fencing token must be an integer"):
        synod.fenced(connection, key="a", token="5.0")


# -- the answer ---------------------------------------------------------------------------------------------------------

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
)


@hypothesis.settings(max_examples=40)
@hypothesis.given(JSON)
def test_every_json_value_comes_back(answer: Any) -> None:
    """The first caller and each repeat get the same."""
    connection = sqlite3.connect(":memory:")
    for is_repeat in (False, True):
        with synod.fenced(connection, key="a", token=1, idempotency_key="1") as write:
            write.answer = None if is_repeat else answer
        assert write.is_repeat == is_repeat
        assert write.answer == answer
    connection.close()


@pytest.mark.parametrize("idempotency_key", [None, "1"])
@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({1, 2}, "cannot be stored as JSON"),
        (b"a", "cannot be stored"),
        (float("nan"), "cannot be"),
        ("a" * (1 << 20), "1,048,578 bytes"),
    ],
    ids=["set", "bytes", "nan", "long"],
)
def test_an_answer_that_cannot_be_stored_undoes_the_write(
    connection: sqlite3.Connection, wrong: Any, message: str, idempotency_key: str | None
) -> None:
    """Also without an idempotency key, so that the first test of a handler finds it, and not the first repeat."""

    def write() -> None:
        with synod.fenced(connection, key="a", token=1, idempotency_key=idempotency_key) as write:
            connection.execute("UPDATE items SET stock = 1")
            write.answer = wrong

    with pytest.raises(synod.UserError, match=f"{message}.*Nothing was written"):
        write()
    assert connection.execute("SELECT stock FROM items").fetchone() == (0,)


def test_a_write_whose_answer_is_not_stored_is_undone(connection: sqlite3.Connection) -> None:
    """Otherwise a repeat would apply it again. Here the database refuses the answer."""
    with synod.fenced(connection, key="a", token=1):
        pass
    connection.execute(
        "CREATE TRIGGER full BEFORE INSERT ON synod_answers WHEN NEW.answer != '' BEGIN SELECT RAISE(ABORT, 'full'); END"
    )

    def write() -> None:
        with synod.fenced(connection, key="a", token=1, idempotency_key="1"):
            connection.execute("UPDATE items SET stock = 1")

    with pytest.raises(sqlite3.IntegrityError, match="full"):
        write()
    assert connection.execute("SELECT stock FROM items").fetchone() == (0,)


@each(*ONE_OF_EACH)
async def test_an_answer_is_kept_for_a_day(store: Store) -> None:
    """Then the request counts as a new one, and each write deletes up to ten expired answers."""
    kind = store.kind

    async def write(connection: Any, number: int) -> bool:
        async with kind.fenced(connection, key="a", token=1, idempotency_key=str(number)) as write:
            pass
        return write.is_repeat

    async with store.connect() as connection:
        for number in range(25):
            await write(connection, number)
        await kind.run(connection, f"UPDATE synod_answers SET stored_at = stored_at - {_sql.ANSWER_KEPT_S - 60}")
        await kind.commit(connection)
        assert await write(connection, 24)
        await kind.run(connection, "UPDATE synod_answers SET stored_at = stored_at - 120")
        await kind.run(
            connection, "UPDATE synod_answers SET stored_at = stored_at + 1 WHERE id = '24'"
        )  # not the oldest
        await kind.commit(connection)
        assert not await write(connection, 24)
    assert await store.look("SELECT count(*) FROM synod_answers") == 15


# -- the connection -----------------------------------------------------------------------------------------------------


def test_an_unknown_connection_gets_the_list_of_known_ones(connection: sqlite3.Connection) -> None:
    """Also a cursor, or a pool."""
    for wrong in (connection.cursor(), None, "postgresql://"):
        with pytest.raises(
            synod.UserError, match=r"does not support .*Nothing was written. Pass .*sqlite3.*psycopg.*SQLAlchemy"
        ):
            synod.fenced(wrong, key="a", token=1)


async def test_the_wrong_with_is_explained(connection: sqlite3.Connection, sqlite: str) -> None:
    """The kind of the connection decides which one it is."""
    with pytest.raises(synod.UserError, match="Use `with synod"):
        async with synod.fenced(connection, key="a", token=1):
            pytest.fail("the body ran")
    async with aiosqlite.connect(sqlite) as other:
        with (
            pytest.raises(synod.UserError, match="Use `async with synod"),
            synod.fenced(other, key="a", token=1),
        ):
            pytest.fail("the body ran")


def test_threads_cannot_share_a_transaction(connection: sqlite3.Connection) -> None:
    """The second one is refused, since its writes would be committed or undone with those of the first."""
    caught: list[BaseException] = []

    def write() -> None:
        try:
            with synod.fenced(connection, key="b", token=1):
                pytest.fail("the body ran")
        except LocalProtocolError as error:
            caught.append(error)

    with synod.fenced(connection, key="a", token=1):
        thread = threading.Thread(target=write)
        thread.start()
        thread.join()
    assert "inside another block" in str(caught[0])
    with synod.fenced(connection, key="b", token=1):
        pass


def test_rows_may_have_any_form(connection: sqlite3.Connection) -> None:
    """A program sets it for its own statements."""
    connection.row_factory = lambda *_: pytest.fail("used")
    connection.text_factory = bytes
    for is_repeat in (False, True):
        with synod.fenced(connection, key="a", token=1, idempotency_key="1", fingerprint="f") as write:
            write.answer = "\u00e9"
        assert (write.is_repeat, write.answer) == (is_repeat, "\u00e9")


def test_sqlite_guard_and_fenced_know_each_others_tokens(connection: sqlite3.Connection) -> None:
    """A program can change from one to the other while both are in use."""
    guard = synod.SqliteGuard(connection)
    with guard.transaction("a", 5):
        pass
    with pytest.raises(synod.StaleToken), synod.fenced(connection, key="a", token=4):
        pytest.fail("the body ran")
    with synod.fenced(connection, key="a", token=6):
        pass
    with pytest.raises(synod.StaleToken), guard.transaction("a", 5):
        pytest.fail("the body ran")


@pytest.mark.parametrize("is_first", [True, False])
def test_an_old_read_is_no_base_for_a_write(sqlite: str, is_first: bool) -> None:
    """With autocommit=False a transaction is always open, and may have read what is out of date."""
    connection, other = sqlite3.connect(sqlite, autocommit=False), sqlite3.connect(sqlite)
    if not is_first:
        with synod.fenced(other, key="a", token=1):
            pass
    connection.execute("SELECT stock FROM items").fetchone()
    with synod.fenced(other, key="a", token=1):
        other.execute("UPDATE items SET stock = 1")
    refused = pytest.raises(LocalProtocolError, match="that data is out of date")
    with refused, synod.fenced(connection, key="a", token=1):
        pytest.fail("the body ran")
    with synod.fenced(connection, key="a", token=1):
        assert connection.execute("SELECT stock FROM items").fetchone() == (1,)
    connection.close()
    other.close()


def test_earlier_writes_of_an_open_transaction_share_its_fate(sqlite: str) -> None:
    """With autocommit=False they cannot be seen, so they are committed with the block, also with that of a repeat."""
    connection = sqlite3.connect(sqlite, autocommit=False)
    for is_repeat in (False, True):
        connection.execute("UPDATE items SET stock = stock + 1")
        with synod.fenced(connection, key="a", token=2, idempotency_key="1") as write:
            connection.execute("UPDATE items SET stock = stock + 10")
        assert write.is_repeat == is_repeat
    connection.execute("UPDATE items SET stock = stock + 1")
    with pytest.raises(synod.StaleToken), synod.fenced(connection, key="a", token=1):
        pytest.fail("the body ran")
    assert connection.execute("SELECT stock FROM items").fetchone() == (12,)
    connection.close()


def test_a_file_that_can_only_be_read_is_named(sqlite: str) -> None:
    """Before the body runs."""
    reader = sqlite3.connect(f"{Path(sqlite).as_uri()}?mode=ro", uri=True)
    with pytest.raises(synod.NotApplied, match="database is read-only"), synod.fenced(reader, key="a", token=1):
        pytest.fail("the body ran")
    reader.close()


def test_a_write_that_is_always_overtaken_gives_up(
    connection: sqlite3.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It gives up after 100 times."""
    with synod.fenced(connection, key="a", token=5):
        pass
    monkeypatch.setattr(_transaction, "failure_of", lambda _: _transaction.Failure.OVERTAKEN)
    with (
        pytest.raises(synod.NotApplied, match="Other transactions wrote to a 100 times"),
        synod.fenced(connection, key="a", token=4),
    ):
        pytest.fail("the body ran")

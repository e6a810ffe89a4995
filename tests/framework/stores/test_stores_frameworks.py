"""`synod.fenced` below an object-relational mapper, which writes when it wants to: SQLAlchemy's sessions and Django."""

import contextlib
import sqlite3
import unittest
from collections.abc import Iterator
from typing import Any

import django
import django.db
import django.test
import pytest
import sqlalchemy as sa
from django.conf import settings
from django.db import transaction
from django.db.utils import ConnectionHandler
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

import synod
from synod.base import LocalProtocolError
from synod.framework.runs import Run


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    name: Mapped[str] = mapped_column(primary_key=True)
    stock: Mapped[int]


def stocks(path: str) -> dict[str, int]:
    connection = sqlite3.connect(path)
    found = dict(connection.execute("SELECT name, stock FROM items"))
    connection.close()
    return found


def test_changed_objects_of_a_session_belong_to_the_write(sqlite: str) -> None:
    """They are written at the end of the block, and for a repeat they are not."""
    engine = sa.create_engine(f"sqlite:///{sqlite}")
    for number in range(2):
        with Session(engine) as session, synod.fenced(session, key="a", token=1, idempotency_key="1") as write:
            session.get_one(Item, "a").stock += 1
            session.add(Item(name=f"new-{number}", stock=7))
        assert write.is_repeat == bool(number)
    assert stocks(sqlite) == {"a": 1, "new-0": 7}
    engine.dispose()


def test_a_session_that_could_not_write_its_objects_writes_nothing(sqlite: str) -> None:
    """Also if the body has caught the error, and on a database that would go on."""
    engine = sa.create_engine(f"sqlite:///{sqlite}")

    def write(session: Session) -> None:
        with synod.fenced(session, key="a", token=1):
            session.add_all([Item(name="b", stock=1), Item(name="a", stock=1)])
            with contextlib.suppress(sa.exc.IntegrityError):
                session.flush()

    with Session(engine) as session, pytest.raises(synod.NotApplied, match="the block caught the error"):
        write(session)
    assert stocks(sqlite) == {"a": 0}
    engine.dispose()


def test_a_session_reads_again_what_it_has_read_before_the_block(sqlite: str) -> None:
    """Another owner may have written meanwhile. SQLAlchemy's manual advises `expire_on_commit=False` for asyncio."""
    engine = sa.create_engine(f"sqlite:///{sqlite}")
    with Session(engine, expire_on_commit=False) as session:
        item = session.get_one(Item, "a")
        session.commit()
        with Session(engine) as former, synod.fenced(former, key="a", token=1):
            former.get_one(Item, "a").stock += 1
        with synod.fenced(session, key="a", token=2):
            assert session.get_one(Item, "a") is item
            item.stock += 1
    assert stocks(sqlite) == {"a": 2}
    engine.dispose()


def test_a_registry_of_sessions_stands_for_the_present_one(sqlite: str) -> None:
    """As Flask-SQLAlchemy gives it."""
    engine = sa.create_engine(f"sqlite:///{sqlite}")
    registry = scoped_session(sessionmaker(engine))
    with synod.fenced(registry, key="a", token=1):
        registry.get_one(Item, "a").stock = 3
    registry.remove()
    assert stocks(sqlite) == {"a": 3}
    engine.dispose()


def test_another_database_is_named(sqlite: str) -> None:
    """The error says which ones are known."""
    engine = sa.create_engine(f"sqlite:///{sqlite}")
    engine.dialect.name = "mysql"
    with engine.connect() as connection, pytest.raises(synod.UserError, match="SQLite and PostgreSQL, not mysql"):
        synod.fenced(connection, key="a", token=1)
    engine.dispose()


# -- Django -------------------------------------------------------------------------------------------------------------


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.requires("postgres"))])
def djangos(request: pytest.FixtureRequest) -> Iterator[Any]:
    """`django.db.connection`, for each database."""
    if not settings.configured:
        settings.configure(LOGGING_CONFIG=None)
        django.setup()
    where = request.getfixturevalue(request.param)
    options = {"ENGINE": "django.db.backends.sqlite3", "NAME": where}
    if request.param == "postgres":
        options = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres", "HOST": where}
    django.db.connections["default"] = ConnectionHandler({"default": options})["default"]
    yield django.db.connection
    django.db.connection.close()
    del django.db.connections["default"]


def run(connection: Any, statement: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone() if cursor.description else None


def test_django_writes_once_and_hears_of_the_commit(djangos: Any) -> None:
    """`on_commit` is for what must not happen before it, such as mail. A repeat does not send it again."""
    sent: list[bool] = []
    for is_repeat in (False, True):
        with synod.fenced(djangos, key="a", token=5, idempotency_key="1") as write:
            run(djangos, "UPDATE items SET stock = stock + 1")
            transaction.on_commit(lambda: sent.append(True))
            write.answer = run(djangos, "SELECT stock FROM items")
            assert not sent or is_repeat
        assert (write.is_repeat, write.answer) == (is_repeat, [1])
    assert sent == [True]
    with pytest.raises(synod.StaleToken), synod.fenced(djangos, key="a", token=4):
        pytest.fail("the body ran")
    with pytest.raises(ZeroDivisionError), synod.fenced(djangos, key="a", token=5):
        run(djangos, f"UPDATE items SET stock = {1 // len(sent[1:])}")
    assert run(djangos, "SELECT stock FROM items") == (1,)


def test_django_gives_up_a_transaction_in_which_a_block_has_failed(djangos: Any) -> None:
    """`atomic(savepoint=False)` marks the whole transaction."""

    def write() -> None:
        caught = contextlib.suppress(ZeroDivisionError)
        with synod.fenced(djangos, key="a", token=5), caught, transaction.atomic(savepoint=False):
            run(djangos, f"UPDATE items SET stock = {1 // 0}")

    with pytest.raises(synod.NotApplied, match="the block caught the error"):
        write()


def test_django_refuses_a_block_inside_a_transaction(djangos: Any) -> None:
    """The application's own `atomic` would delay the block's commit."""
    with transaction.atomic():
        refused = pytest.raises(LocalProtocolError, match="A transaction is already open")
        with refused, synod.fenced(djangos, key="a", token=5):
            pytest.fail("the body ran")
        run(djangos, "UPDATE items SET stock = 8")
    assert run(djangos, "SELECT stock FROM items") == (8,)


def test_a_block_runs_in_djangos_test_case(djangos: Any) -> None:
    """TestCase wraps the class and each test in a transaction, and rolls both back."""

    class Reserve(django.test.TestCase):
        def test_reserve(self) -> None:
            for token in (5, 6):
                with synod.fenced(djangos, key="a", token=token, idempotency_key="1", step="first"):
                    run(djangos, "UPDATE items SET stock = stock + 1")
            assert run(djangos, "SELECT stock FROM items") == (1,)
            if djangos.vendor == "postgresql":
                assert run(djangos, "SHOW idle_in_transaction_session_timeout") == ("0",)

    result = unittest.TestResult()
    unittest.defaultTestLoader.loadTestsFromTestCase(Reserve).run(result)
    assert (result.testsRun, result.errors, result.failures) == (1, [], [])
    assert run(djangos, "SELECT stock FROM items") == (0,)


def test_a_block_is_part_of_an_atomic_request(djangos: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The write and its answer are committed or rolled back with the view. A step cannot wait for that."""
    monkeypatch.setitem(djangos.settings_dict, "ATOMIC_REQUESTS", value=True)
    for fails, is_repeat in ((True, False), (False, False), (False, True)):
        with transaction.atomic():
            run(djangos, "SELECT stock FROM items")
            with synod.fenced(djangos, key="a", token=5, idempotency_key="1") as write:
                run(djangos, "UPDATE items SET stock = stock + 1")
            assert write.is_repeat == is_repeat
            transaction.set_rollback(fails)
    assert run(djangos, "SELECT stock FROM items") == (1,)
    refused = pytest.raises(LocalProtocolError, match="non_atomic_requests")
    with transaction.atomic(), refused, synod.fenced(djangos, key="a", token=5, step="first"):
        pytest.fail("the body ran")


@pytest.mark.parametrize("error", [ConnectionRefusedError, django.db.IntegrityError])
def test_an_error_of_an_on_commit_hook_says_that_the_write_is_applied(djangos: Any, error: type[Exception]) -> None:
    """The hook runs after the commit, so its error is neither a rollback nor an unknown outcome."""
    request = Run("/items/a", 5, lambda: 1.0, idempotency_key="1")

    def publish() -> None:
        raise error

    def write() -> None:
        with request.as_current(), synod.fenced(djangos):
            run(djangos, "UPDATE items SET stock = 1")
            transaction.on_commit(publish)

    with pytest.raises(error, match="the write was committed"):
        write()
    assert (run(djangos, "SELECT stock FROM items"), request.has_written) == ((1,), True)

"""`synod.fenced` on a session that the request has already used, as a login dependency does."""

import contextlib
import inspect
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship, selectinload, undefer

import synod
from framework.stores.kinds import Kind, Store, each
from synod.base import LocalProtocolError


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    name: Mapped[str] = mapped_column(primary_key=True)
    stock: Mapped[int]


class Role(Base):
    __tablename__ = "roles"
    user_id: Mapped[int] = mapped_column(sa.ForeignKey("users.id"), primary_key=True)
    name: Mapped[str] = mapped_column(primary_key=True)


class User(Base):
    __tablename__ = "users"
    id: Mapped[int] = mapped_column(primary_key=True)
    credits: Mapped[int]
    bio: Mapped[str] = mapped_column(deferred=True)
    version: Mapped[int] = mapped_column(default=0, onupdate=sa.literal_column("version") + 1)
    roles: Mapped[list[Role]] = relationship(lazy="raise")


SESSIONS = (Kind("pysqlite-session"), Kind("async-aiosqlite-session"), Kind("async-asyncpg-session"))
REQUEST: dict[str, Any] = {"key": "a", "token": 5, "idempotency_key": "1"}


async def done(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


@pytest.fixture
def engine(store: Store) -> Iterator[sa.Engine]:
    """Another connection to the database, which has one user."""
    url = f"postgresql+psycopg://postgres@/postgres?host={store.where}"
    engine = sa.create_engine(url if store.kind.is_postgres else f"sqlite:///{store.where}")
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(User(id=1, credits=10, bio="hello", roles=[Role(name="admin")]))
    yield engine
    engine.dispose()


async def log_in(session: Any) -> User:
    user: User = await done(session.get_one(User, 1, options=[selectinload(User.roles), undefer(User.bio)]))
    return user


def describe(user: User) -> tuple[int, str, list[str]]:
    return user.credits, user.bio, sorted(role.name for role in user.roles)


@each(*SESSIONS, Kind("psycopg-session", {"isolation_level": "REPEATABLE READ"}))
async def test_objects_from_before_the_block_are_current_in_it(store: Store, engine: sa.Engine) -> None:
    """The former owner writes between the login and the block, and its update is not lost."""
    with Session(engine) as former, synod.fenced(former, key="a", token=3):
        pass
    async with store.connect() as session:
        user = await log_in(session)
        with Session(engine) as former, synod.fenced(former, key="a", token=4):
            former.get_one(User, 1).credits += 100
            former.add(Role(user_id=1, name="buyer"))
        async with store.kind.fenced(session, **REQUEST):
            assert describe(user) == (110, "hello", ["admin", "buyer"])
            user.credits -= 1
    assert await store.look("SELECT credits FROM users") == 109


@each(*SESSIONS)
@pytest.mark.usefixtures("engine")
async def test_objects_are_usable_after_the_block_however_it_ends(store: Store) -> None:
    """After a commit, a repeat, a failed flush and a stale token they show what is stored, and hold no connection."""
    endings = [
        ({}, "b", contextlib.nullcontext()),
        ({}, "c", contextlib.nullcontext()),
        ({"idempotency_key": "2"}, "a", pytest.raises(sa.exc.IntegrityError)),
        ({"token": 4}, "d", pytest.raises(synod.StaleToken)),
    ]
    for arguments, name, ending in endings:
        async with store.connect() as session:
            user = await log_in(session)
            with ending:
                async with store.kind.fenced(session, **REQUEST | arguments):
                    user.credits -= 1
                    session.add(Item(name=name, stock=0))
            assert not session.in_transaction()
            assert (describe(user), user.version) == ((9, "hello", ["admin"]), 1)


@each(*SESSIONS)
@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize("is_flushed", [False, True])
async def test_unfenced_changes_are_neither_committed_nor_dropped(store: Store, is_flushed: bool) -> None:
    """The block is refused, and the application decides."""
    async with store.connect() as session:
        user = await log_in(session)
        user.credits = 0
        if is_flushed:
            await done(session.flush())
        with pytest.raises(LocalProtocolError, match="unfenced changes"):
            async with store.kind.fenced(session, **REQUEST):
                pytest.fail("the body ran")
        assert await store.look("SELECT credits FROM users") == 10
        await done(session.commit())
    assert await store.look("SELECT credits FROM users") == 0


@each(Kind("psycopg"), Kind("psycopg-connection"), Kind("async-asyncpg-session"))
async def test_a_joined_transaction_keeps_its_settings(store: Store) -> None:
    """Row-level security depends on them. This includes the first write, which creates the tables."""
    kind = store.kind
    async with store.connect() as connection:
        for _ in range(2):
            await kind.run(connection, "SET LOCAL app.tenant = 'acme'")
            async with kind.fenced(connection, key="a", token=5):
                assert await kind.run(connection, "SHOW app.tenant") == [("acme",)]
                await store.set_stock(connection, await store.stock(connection) + 1)
    assert await store.look() == 2


@each(Kind("psycopg"))
async def test_an_explicit_transaction_of_psycopg_is_not_joined(store: Store) -> None:
    """psycopg would refuse the block's commit."""
    connection: psycopg.Connection[Any]
    async with store.connect() as connection:
        refused = pytest.raises(LocalProtocolError, match="started explicitly")
        with connection.transaction(), refused, synod.fenced(connection, **REQUEST):
            pytest.fail("the body ran")


@each(Kind("async-asyncpg-session"), Kind("pysqlite-session"))
@pytest.mark.usefixtures("engine")
async def test_a_dependency_may_wrap_the_request_in_session_begin(store: Store) -> None:
    """The block commits that transaction, for the first attempt and for a repeat."""
    for _ in range(2):
        async with store.connect() as session, contextlib.AsyncExitStack() as stack:
            if store.kind.is_async:
                await stack.enter_async_context(session.begin())
            else:
                stack.enter_context(session.begin())
            user = await log_in(session)
            async with store.kind.fenced(session, **REQUEST):
                user.credits -= 1
            assert (user.credits, await store.look("SELECT credits FROM users")) == (9, 9)


@each(Kind("psycopg-session"))
async def test_a_test_suite_may_bind_the_session_to_its_own_transaction(store: Store, engine: sa.Engine) -> None:
    """Its fixtures have written in that transaction, which it rolls back after the test."""
    with engine.connect() as connection, Session(connection, join_transaction_mode="create_savepoint") as session:
        connection.execute(sa.update(User).values(credits=40))
        session.get_one(User, 1).credits += 10
        session.flush()  # must survive the first block, which finds synod's tables missing
        for _ in range(2):
            user = await log_in(session)
            with synod.fenced(session, **REQUEST):
                user.credits -= 1
        assert user.credits == 49
        assert connection.scalar(sa.text("SHOW idle_in_transaction_session_timeout")) == "0"
    assert await store.look("SELECT credits FROM users") == 10


@each(Kind("psycopg-session"))
async def test_a_test_suite_without_savepoints_is_told_the_option(store: Store, engine: sa.Engine) -> None:
    """Without them, a block that rolls back would end the test's transaction."""
    with engine.connect() as connection, Session(connection) as session:
        connection.execute(sa.update(User).values(credits=50))
        await log_in(session)
        with pytest.raises(LocalProtocolError, match="create_savepoint"), synod.fenced(session, **REQUEST):
            pytest.fail("the body ran")


@each(Kind("pysqlite-session"))
async def test_a_session_with_binds_is_fenced_in_one_database(store: Store, engine: sa.Engine) -> None:
    """That is its only engine, or its default bind. A write through another engine is refused, and a read is allowed."""

    class ModelSession(Session):
        """Like SQLModel's session, which deprecates `execute`."""

        execute = None  # type: ignore[assignment]

    with ModelSession(binds={Item: engine, User: engine}) as session, synod.fenced(session, key="a", token=1):
        session.add(Item(name="b", stock=7))
    assert await store.look("SELECT max(stock) FROM items") == 7
    other = sa.create_engine("sqlite://")
    Base.metadata.create_all(other)
    with Session(binds={Item: other, User: engine}) as session, pytest.raises(synod.UserError, match="bind=ENGINE"):
        synod.fenced(session, key="a", token=1)
    with Session(engine, binds={Item: other}) as session:
        with (
            pytest.raises(synod.UserError, match="Item through another engine"),
            synod.fenced(session, key="a", token=1),
        ):
            session.add(Item(name="c", stock=1))
        with pytest.raises(synod.UserError, match="through another engine"), synod.fenced(session, key="a", token=1):
            session.execute(sa.insert(Item).values(name="c", stock=1))
        with synod.fenced(session, key="a", token=1):
            assert session.scalars(sa.select(Item)).all() == []
    other.dispose()

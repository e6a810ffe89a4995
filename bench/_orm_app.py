"""The routes of `_tables_app` and `_library_app` with SQLAlchemy's async ORM. `_state_app` serves them.

They take the same locks as the SQL routes, and have the same constraints and indexes. Each handler opens its own session,
which is cheaper than a dependency. Objects do not expire at the commit, so a response needs no further query.
"""

import datetime as dt
from contextlib import AsyncExitStack
from typing import ClassVar
from uuid import UUID

from fastapi import FastAPI, HTTPException, Request
from sqlalchemy import BigInteger, Index, func, select, text, update
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from ._bank_app import ACCOUNTS, checked
from ._library_app import PAGE, Handler
from ._library_models import Loan, Member, Post, Records
from ._state_app import POOL_SIZE, Setup
from ._tables_app import Account, Visit, add_routes

Sessions = async_sessionmaker[AsyncSession]


class Base(DeclarativeBase):
    type_annotation_map: ClassVar = {int: BigInteger}


class AccountRow(Base):
    __tablename__ = "items"
    sku: Mapped[str] = mapped_column(primary_key=True)
    count: Mapped[int] = mapped_column(default=0)


class ResponseRow(Base):
    __tablename__ = "responses"
    id: Mapped[str] = mapped_column(primary_key=True)
    count: Mapped[int]


class VisitRow(Base):
    __tablename__ = "visits"
    id: Mapped[str] = mapped_column(primary_key=True)
    slot: Mapped[int] = mapped_column(index=True)


class MemberRow(Base):
    __tablename__ = "members"
    name: Mapped[str] = mapped_column(primary_key=True)
    email: Mapped[str] = mapped_column(unique=True)
    borrowed: Mapped[int]


class LoanRow(Base):
    __tablename__ = "loans"
    __table_args__ = (Index("loans_of_members", "member", "due"),)
    id: Mapped[UUID] = mapped_column(primary_key=True)
    book: Mapped[str] = mapped_column(unique=True)
    member: Mapped[str]
    due: Mapped[dt.date]


class PostRow(Base):
    __tablename__ = "posts"
    __table_args__ = (Index("posts_of_topics", "topic", "created"),)
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    topic: Mapped[str]
    created: Mapped[int]
    title: Mapped[str]


def _accounts(sessions: Sessions) -> list[Handler]:
    async def show(sku: str) -> Account | None:
        async with sessions() as session:
            return Account(sku=sku, count=(await session.get_one(AccountRow, sku)).count)

    async def deposit(session: AsyncSession, sku: str) -> Account:
        account = await session.get_one(AccountRow, sku, with_for_update=True)
        account.count = checked(account.count + 1)
        return Account(sku=sku, count=account.count)

    async def add(sku: str) -> Account:
        async with sessions.begin() as session:
            return await deposit(session, sku)

    async def once(sku: str, request: Request) -> Account:
        """A repeated key violates the constraint, so a first attempt needs no further query."""
        key = request.headers["idempotency-key"]
        try:
            async with sessions.begin() as session:
                account = await deposit(session, sku)
                session.add(ResponseRow(id=key, count=account.count))
        except IntegrityError:
            async with sessions() as session:
                return Account(sku=sku, count=(await session.get_one(ResponseRow, key)).count)
        return account

    async def tip(sku: str) -> Account:
        increment = update(AccountRow).where(AccountRow.sku == sku).values(count=AccountRow.count + 1)
        async with sessions.begin() as session:
            return Account(sku=sku, count=await session.scalar(increment.returning(AccountRow.count)))

    async def pay(sku: str, to: str) -> Account:
        both = select(AccountRow).where(AccountRow.sku.in_([sku, to])).order_by(AccountRow.sku).with_for_update()
        async with sessions.begin() as session:
            accounts = {account.sku: account for account in await session.scalars(both)}
            accounts[sku].count = checked(accounts[sku].count - 1)
            accounts[to].count += 1
        return Account(sku=sku, count=accounts[sku].count)

    return [show, add, once, tip, pay]


def _visits(sessions: Sessions) -> list[Handler]:
    async def visit() -> None:
        async with sessions.begin() as session:
            session.add(VisitRow(**dict(Visit())))

    async def book(slot: int) -> int | None:
        async with sessions.begin() as session:
            await session.execute(select(func.pg_advisory_xact_lock(slot)))
            if await session.scalar(select(VisitRow.id).where(VisitRow.slot == slot).limit(1)):
                return None
            session.add(VisitRow(**dict(Visit(slot=slot))))
        return slot

    async def number() -> int:
        async with sessions.begin() as session:
            await session.execute(text("LOCK visits IN SHARE ROW EXCLUSIVE MODE"))
            count = await session.scalar(select(func.count()).select_from(VisitRow))
            session.add(VisitRow(**dict(Visit())))
        return count

    return [visit, book, number]


def _library(sessions: Sessions) -> list[Handler]:
    async def signup(name: str, email: str) -> Member:
        member = Member(name=name, email=email)
        try:
            async with sessions.begin() as session:
                session.add(MemberRow(**dict(member)))
        except IntegrityError:
            raise HTTPException(409, "taken") from None
        return member

    async def borrow(book: str, name: str, loans_max: int) -> Member:
        try:
            async with sessions.begin() as session:
                member = await session.get(MemberRow, name, with_for_update=True)
                if member is None:
                    raise HTTPException(404, "no such member")
                if (
                    await session.scalar(select(LoanRow).where(LoanRow.book == book).limit(1))
                    or await session.scalar(select(func.count()).where(LoanRow.member == name)) >= loans_max
                ):
                    raise HTTPException(409, "not available")
                session.add(LoanRow(**dict(Loan(book=book, member=name))))
                member.borrowed += 1
        except IntegrityError:
            raise HTTPException(409, "not available") from None
        return Member.model_validate(member, from_attributes=True)

    async def post(number: int, topic: str) -> Post:
        new = Post(id=number, topic=topic, created=number)
        async with sessions.begin() as session:
            session.add(PostRow(**dict(new)))
        return new

    async def newest(topic: str) -> list[Post]:
        query = select(PostRow).where(PostRow.topic == topic).order_by(PostRow.created.desc()).limit(PAGE)
        async with sessions() as session:
            return [Post.model_validate(row, from_attributes=True) for row in await session.scalars(query)]

    async def fill(records: Records) -> None:
        async with sessions.begin() as session:
            session.add_all(MemberRow(**dict(member)) for member in records.members)
            session.add_all(PostRow(**dict(post)) for post in records.posts)
            await session.flush()
            await session.execute(text("ANALYZE members, posts"))

    async def dump() -> Records:
        async with sessions() as session:
            tables = {
                kind.__tablename__: list(await session.scalars(select(kind))) for kind in (MemberRow, LoanRow, PostRow)
            }
        return Records.model_validate(tables, from_attributes=True)

    return [signup, borrow, post, newest, fill, dump]


async def orm(setup: Setup) -> object:
    url = setup.postgres_url.replace("postgresql:", "postgresql+asyncpg:")
    engine = create_async_engine(url, pool_size=POOL_SIZE, max_overflow=0)
    async with engine.begin() as connection:
        await connection.execute(select(func.pg_advisory_xact_lock(-1)))  # the instances start together
        await connection.run_sync(Base.metadata.create_all)
        accounts = [{"sku": str(sku)} for sku in (*range(ACCOUNTS), "warm")]
        await connection.execute(insert(AccountRow).on_conflict_do_nothing(), accounts)
    async with AsyncExitStack() as connections:  # fills the pool, so that no measured request has to connect
        for _ in range(POOL_SIZE):
            await connections.enter_async_context(engine.connect())
    sessions, api = async_sessionmaker(engine, expire_on_commit=False), FastAPI()
    add_routes(api, [*_accounts(sessions), *_visits(sessions), *_library(sessions)])
    return api

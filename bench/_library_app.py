"""The library of the guide to tables, and a forum's posts, with tables and with SQL. `_tables_app` adds these routes.

`fill` adds the first records, and `dump` returns all records for the audit.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

from fastapi import HTTPException
from pydantic import BaseModel

import synod

from ._library_models import Loan, Member, Post, Records

PAGE: Final = 20
"""The posts of a list."""

type Handler = Callable[..., Awaitable[Any]]


def on_tables(app: synod.Service) -> list[Handler]:
    members = app.table("/members/{name}", Member, unique=["email"])
    loans = app.table("/loans/{id}", Loan, index=["book", ("member", "due")])
    posts = app.table("/posts/{id}", Post, index=[("topic", "created")])

    async def signup(name: str, email: str) -> Member:
        return await members.add(Member(name=name, email=email))

    async def borrow(book: str, name: str, loans_max: int) -> Member:
        member = await members.get(name)
        if member is None:
            raise HTTPException(404, "no such member")
        if await loans.first(book=book) or await loans.count(member=name) >= loans_max:
            raise HTTPException(409, "not available")
        await loans.add(Loan(book=book, member=name))
        member.borrowed += 1
        return member

    async def post(number: int, topic: str) -> Post:
        return await posts.add(Post(id=number, topic=topic, created=number))

    async def newest(topic: str) -> list[Post]:
        return await posts.find(topic=topic, order_by="-created", limit=PAGE)

    async def fill(records: Records) -> None:
        await asyncio.gather(*map(members.add, records.members), *map(posts.add, records.posts))

    async def dump() -> Records:
        return Records(members=await _all(members), loans=await _all(loans), posts=await _all(posts))

    async def catch_up() -> None:
        """An instance defers work on its copy of a table until the next query."""
        await asyncio.gather(members.first(), loans.first(), posts.first())

    return [signup, borrow, post, newest, fill, dump, catch_up]


async def _all(table: synod.Table) -> list[Any]:
    page = await table.page(limit=1_000)
    records = list(page.items)
    while page.next is not None:
        page = await table.page(limit=1_000, after=page.next)
        records += page.items
    return records


async def on_sql(pool: Any) -> list[Handler]:  # noqa: ANN401 -- asyncpg has no annotations
    """A loan locks its member, and a constraint keeps a book from being lent twice. That is cheaper than `SERIALIZABLE`."""
    import asyncpg

    await pool.execute(
        "SELECT pg_advisory_xact_lock(-1);"  # the instances start together
        "CREATE TABLE IF NOT EXISTS members (name TEXT PRIMARY KEY, email TEXT UNIQUE, borrowed BIGINT);"
        "CREATE TABLE IF NOT EXISTS loans (id UUID PRIMARY KEY, book TEXT UNIQUE, member TEXT, due DATE);"
        "CREATE TABLE IF NOT EXISTS posts (id BIGINT PRIMARY KEY, topic TEXT, created BIGINT, title TEXT);"
        "CREATE INDEX IF NOT EXISTS loans_of_members ON loans (member, due);"
        "CREATE INDEX IF NOT EXISTS posts_of_topics ON posts (topic, created)"
    )
    add_member = "INSERT INTO members VALUES ($1, $2, $3)"
    add_loan = "INSERT INTO loans VALUES ($1, $2, $3, $4)"
    add_post = "INSERT INTO posts VALUES ($1, $2, $3, $4)"

    def columns(record: BaseModel) -> list[object]:
        return list(dict(record).values())

    async def signup(name: str, email: str) -> Member:
        member = Member(name=name, email=email)
        try:
            await pool.execute(add_member, *columns(member))
        except asyncpg.UniqueViolationError:
            raise HTTPException(409, "taken") from None
        return member

    async def borrow(book: str, name: str, loans_max: int) -> Member:
        async with pool.acquire() as connection, connection.transaction():
            row = await connection.fetchrow("SELECT * FROM members WHERE name = $1 FOR UPDATE", name)
            if row is None:
                raise HTTPException(404, "no such member")
            if (
                await connection.fetchrow("SELECT * FROM loans WHERE book = $1 LIMIT 1", book)
                or await connection.fetchval("SELECT count(*) FROM loans WHERE member = $1", name) >= loans_max
            ):
                raise HTTPException(409, "not available")
            try:
                await connection.execute(add_loan, *columns(Loan(book=book, member=name)))
            except asyncpg.UniqueViolationError:
                raise HTTPException(409, "not available") from None
            member = Member(**row)
            member.borrowed += 1
            await connection.execute("UPDATE members SET borrowed = $2 WHERE name = $1", name, member.borrowed)
        return member

    async def post(number: int, topic: str) -> Post:
        new = Post(id=number, topic=topic, created=number)
        await pool.execute(add_post, *columns(new))
        return new

    async def newest(topic: str) -> list[Post]:
        rows = await pool.fetch(f"SELECT * FROM posts WHERE topic = $1 ORDER BY created DESC LIMIT {PAGE}", topic)
        return [Post(**row) for row in rows]

    async def fill(records: Records) -> None:
        await pool.executemany(add_member, map(columns, records.members))
        await pool.executemany(add_post, map(columns, records.posts))
        await pool.execute("ANALYZE members, posts")

    async def dump() -> Records:
        return Records(**{name: map(dict, await pool.fetch(f"SELECT * FROM {name}")) for name in Records.model_fields})

    return [signup, borrow, post, newest, fill, dump]

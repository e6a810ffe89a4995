"""Two instances of a service with tables, whose routes run the code that a test passes."""

import asyncio
from contextvars import Context
from dataclasses import dataclass, field

import fastapi
import httpx
import pytest
from pydantic import BaseModel, Field

import synod
from framework.state.state_stores import needing
from synod.framework.state.location import accept_release
from synod.framework.state.postgres._postgres_queries import PostgresQueries


class Member(BaseModel):
    name: str
    email: str | None = None
    credit: int = Field(0, ge=0)
    tags: list[str] = []


@dataclass
class Loan:
    member: str
    book: int
    shelf: str = "a"
    notes: list[str] = field(default_factory=list)


class Library:
    """One instance. `runs` counts the attempts of its latest request."""

    def __init__(self, **options):
        api = fastapi.FastAPI()
        self.app = app = synod.Service("library", api, **{"atomic": False} | options)
        self.members = app.table("/members/{name}", Member, unique=["email"])
        self.loans = app.table("/loans/{member}/{book}", Loan, index=["shelf"])
        self.mails, self.runs, self._handlers = [], 0, []
        self.http = httpx.AsyncClient(
            transport=httpx.ASGITransport(app, raise_app_exceptions=False), base_url="http://library"
        )

        @api.api_route("/run/{number}", methods=["GET", "POST"])
        async def run(number: int):
            self.runs += 1
            return await self._handlers[number]()

        @app.task
        async def mail(to: str):
            self.mails.append(to)

        @app.transaction
        async def transact(function):
            return await function()

        self.mail, self.transact = mail, transact

    async def request(self, handler, method="POST", key=None):
        if handler not in self._handlers:
            self._handlers.append(handler)
        self.runs, headers = 0, {} if key is None else {"Idempotency-Key": key}
        return await self.http.request(method, f"/run/{self._handlers.index(handler)}", headers=headers)

    async def apart(self, function):
        """Commit a transaction, even from inside another one."""
        return await asyncio.create_task(self.transact(function), context=Context())

    async def put(self, *records):
        async def put():
            for record in records:
                await (self.members if isinstance(record, Member) else self.loans).put(record)

        await self.apart(put)

    async def credits(self):
        return {member.name: member.credit for member in await self.members.find()}


@pytest.fixture
async def library(options):
    async with (library := Library(**options)).app, library.http:
        yield library


@pytest.fixture
async def rival(options, library):
    async with (rival := Library(**options)).app, rival.http:
        yield rival


async def accept(app):
    """Have a release refused for the stored records, and allow it as an operator would."""
    with pytest.raises(synod.UserError, match="--accept-release"):
        await app.start()
    async with synod.connect() as cell:
        await accept_release(cell, app.name)


def guard_all_queries(monkeypatch):
    """Keep PostgreSQL from repeating queries, as if all were slow."""
    monkeypatch.setattr(PostgresQueries, "split", lambda _, searches: ({}, [*searches]))


in_cell = pytest.mark.parametrize("options", ["cell"], indirect=True)
in_both = pytest.mark.parametrize("options", ["cell", needing("postgres")], indirect=True)

"""A write saves what its dependencies change after their `yield`, and a restart still rolls back their database sessions."""

import sqlite3
from dataclasses import dataclass
from typing import Annotated

import pytest
from fastapi import Depends, FastAPI, HTTPException
from fastapi.responses import StreamingResponse
from starlette.testclient import TestClient

import synod

pytestmark = pytest.mark.usefixtures("synod_cell")


@dataclass
class Visit:
    name: str
    count: int = 0


class Site:
    """A service that counts visits in a table, or in the state of keys."""

    def __init__(self, kind, *, has_middleware=False):
        self.api, self._kind = FastAPI(), kind
        if kind == "table":
            self.app = synod.Service("site", self.api)
            self._visits = self.app.table("/visits/{name}", Visit).blocking
        else:
            self.app = synod.Service("site", self.api, key="/visits/{name}", state=True, atomic=kind == "atomic")
        self.api.get("/visits/{name}")(self._count)
        if has_middleware:
            self.api.middleware("http")(lambda request, call_next: call_next(request))

    def _count(self, name: str):
        if self._kind != "table":
            return synod.state().get("count", 0)
        return self._visits.sum("count", name=name)

    def note_visit(self):
        if self._kind == "table":
            (self._visits.get("ann") or self._visits.add(Visit("ann"))).count += 1
        else:
            synod.state()["count"] = self._count("ann") + 1

    def counted(self):
        yield
        self.note_visit()

    def visit(self):
        """Return the response of a write, and the count after it."""
        with TestClient(self.app, raise_server_exceptions=False) as client:
            return client.post("/visits/ann"), client.get("/visits/ann").json()


each_kind = pytest.mark.parametrize("kind", ["table", "atomic", "keys"])


@each_kind
@pytest.mark.parametrize("has_middleware", [False, True])
@pytest.mark.parametrize("status", [200, 204])
def test_a_change_after_a_yield_is_saved(kind, has_middleware, status):
    site = Site(kind, has_middleware=has_middleware)
    site.api.post("/visits/{name}", dependencies=[Depends(site.counted)], status_code=status)(lambda: None)
    response, count = site.visit()
    assert (response.status_code, count) == (status, 1)


@each_kind
def test_an_exception_after_a_yield_discards_the_write(kind):
    def audit():
        yield
        raise HTTPException(403)

    site = Site(kind)
    site.api.post("/visits/{name}", dependencies=[Depends(audit)])(site.note_visit)
    response, count = site.visit()
    assert (response.status_code, count) == (403, 0)


@pytest.mark.parametrize("kind", ["table", "atomic"])
def test_a_restart_rolls_back_the_session_of_a_dependency(synod_cell, kind):
    database, site, attempts = sqlite3.connect(":memory:", check_same_thread=False), Site(kind), []
    database.execute("CREATE TABLE log (name)")

    async def session():
        with database:
            yield database

    @site.api.post("/visits/{name}")
    def log(connection: Annotated[object, Depends(session)], _: Annotated[None, Depends(site.counted)]):
        attempts.append(connection.execute("INSERT INTO log VALUES ('ann')").rowcount)

    synod_cell.restart_transactions()
    assert site.visit()[1] == 1
    assert (len(attempts), database.execute("SELECT count(*) FROM log").fetchone()) == (2, (1,))
    database.close()


def test_a_stream_keeps_its_dependency():
    def lines():
        opened = ["one", "two"]
        yield opened
        opened.clear()

    site = Site("table")

    @site.api.post("/visits/{name}")
    def download(opened: Annotated[list, Depends(lines)]):
        site.note_visit()
        return StreamingResponse(iter(opened))

    response, count = site.visit()
    assert (response.text, count) == ("onetwo", 1)

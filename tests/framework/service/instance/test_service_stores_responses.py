"""An instance invites retries only if none of its writes can be applied twice."""

from dataclasses import dataclass

import pytest
from fastapi import FastAPI
from starlette.testclient import TestClient

import synod
from synod.formats.services import Instance

NOTES, SESSIONS = "/notes/{digest}", "/django-sessions/{digest}"
ROUTE = "POST /items/{sku}"
ATOMIC = {"state": True, "atomic": True}


@dataclass
class Note:
    digest: str


@pytest.mark.parametrize(
    ("tables", "mark", "options", "expected"),
    [
        ([NOTES], None, {}, True),
        ([NOTES, SESSIONS], synod.unkeyed(), {"strict": True}, True),
        ([NOTES], synod.creates(), {}, True),
        ([NOTES], synod.Keyed(), {"fenced": True}, True),
        ([], synod.Keyed(), ATOMIC, True),
        ([NOTES], synod.Keyed(), {}, False),
        ([SESSIONS], None, {}, False),
        ([], synod.Keyed(busy="share"), ATOMIC, False),
        ([], synod.Keyed(), {"state": True, "fenced": True}, False),
        ([], synod.Keyed(), {}, False),
    ],
)
def test_the_flag_is_published_only_if_it_holds_for_every_write(synod_cell, tables, mark, options, expected):
    api = FastAPI()
    app = synod.Service("shop", api, keys={ROUTE: mark} if mark else {}, **options)
    for template in tables:
        app.table(template, Note)
    if tables:

        @app.task
        async def notify() -> None: ...

    @api.post("/items/{sku}")
    async def buy(sku: str) -> None: ...

    @api.get("/flag")
    async def flag() -> bool:
        (name,) = await app.cell.children("/shards/shop/instances")
        value, _ = await app.cell.get(f"/shards/shop/instances/{name}")
        return Instance.decode(name, value).stores_responses

    with TestClient(app) as client:
        assert client.get("/flag").json() is expected


def test_an_entry_without_the_flag_promises_nothing():
    assert not Instance.decode("old", b'{"address":"a:1","is_atomic":true,"copied":[]}').stores_responses

"""A service starts without a key or a table. A handler that needs one of them is refused where it would use it."""

import contextlib
import logging
import sqlite3
from dataclasses import make_dataclass
from weakref import WeakValueDictionary

import httpx
import pytest
from fastapi import FastAPI

import synod
from synod.framework.service.routes import _decorators
from synod.framework.state.admin import StateAdmin

ATOMIC = {"state": True, "atomic": True}


@contextlib.asynccontextmanager
async def served(service):
    async with service, httpx.AsyncClient(transport=httpx.ASGITransport(service), base_url="http://shop") as http:
        yield http


async def test_its_writes_run_and_each_route_is_reported_once(local_hosts, unique, caplog):
    api = FastAPI()
    api.post("/items/{sku}")(lambda sku: sku)
    with caplog.at_level(logging.WARNING, "synod.service.requests"):
        async with served(synod.Service(unique, api, cell=local_hosts)) as http:
            assert [(await http.post(f"/items/{sku}")).json() for sku in "ab"] == ["a", "b"]
    assert caplog.text.count("no key is declared for POST /items/{sku}") == 1


@pytest.mark.parametrize("options", [{}, {"state": True}, {**ATOMIC, "key": "/carts/{cart}"}], ids=str)
async def test_state_without_a_key_is_refused_with_a_cure(local_hosts, unique, options):
    api = FastAPI()
    api.post("/carts/{cart}")(lambda: None)

    @api.post("/items/{sku}")
    async def restock():
        with pytest.raises(synod.UserError) as refusal:
            synod.state()
        return str(refusal.value)

    async with served(synod.Service(unique, api, cell=local_hosts, **options)) as http:
        assert "key='/items/{id}'" in (await http.post("/items/a")).json()


async def test_a_route_without_a_key_has_no_state_beside_tables_and_keys(local_hosts, unique):
    api = FastAPI()
    api.post("/carts/{cart}")(lambda: None)
    api.post("/restock")(lambda: synod.state().update(stock=1))
    service = synod.Service(unique, api, key="/carts/{cart}", cell=local_hosts)
    service.table("/items/{sku}", make_dataclass("Item", [("sku", str)]))
    async with served(service) as http:
        with pytest.raises(synod.UserError, match="a route without a key"):
            await http.post("/restock")


@pytest.mark.parametrize(
    ("has_table", "cure"), [(False, "give its route a key"), (True, "in a function with @app.task, or give the route")]
)
async def test_a_fenced_block_without_a_key_is_refused(local_hosts, unique, has_table, cure):
    api = FastAPI()

    @api.post("/items/{sku}")
    def restock():
        with contextlib.closing(sqlite3.connect(":memory:")) as connection, synod.fenced(connection):
            pytest.fail("the block has run without a key")

    service = synod.Service(unique, api, cell=local_hosts, fenced=True)
    if has_table:
        service.table("/items/{sku}", make_dataclass("Item", [("sku", str)]))
    async with served(service) as http:
        with pytest.raises(synod.UserError, match=f"Nothing was written.*{cure}"):
            await http.post("/items/a")


async def test_transactions_do_not_hide_that_there_is_no_key(local_hosts, unique):
    """The fenced blocks of two writes to one item would run at the same time, and nothing would be logged."""
    api = FastAPI()
    api.post("/items/{sku}")(lambda: None)
    with pytest.raises(synod.UserError, match="atomic=True, but neither a key nor a table"):
        await synod.Service(unique, api, cell=local_hosts, **ATOMIC).start()
    async with synod.Service(unique, api, key="/items/{sku}", cell=local_hosts, **ATOMIC):
        pass


async def test_a_release_that_has_lost_its_key_does_not_hide_the_state(local_hosts, unique):
    api = FastAPI()
    api.post("/items/{sku}")(lambda: synod.state().update(stock=1))
    async with served(synod.Service(unique, api, key="/items/{sku}", state=True, cell=local_hosts)) as http:
        (await http.post("/items/a")).raise_for_status()
    with pytest.raises(synod.UserError, match="'/items/a', but this release has neither a key nor a table"):
        await synod.Service(unique, api, state=True, cell=local_hosts).start()


async def test_keys_are_recorded_after_a_release_without_any(local_hosts, unique):
    for key in ("/items/{sku}", (), "/orders/{id}"):
        async with synod.Service(unique, key=key, state=True, cell=local_hosts) as service:
            recorded = await StateAdmin(service.cell, unique).shapes()
    assert recorded == {"/orders/{}"}


async def test_declarations_end_with_the_start(local_hosts, unique):
    async with synod.Service(unique, cell=local_hosts) as service:
        with pytest.raises(synod.UserError, match="has already started"):
            service.table("/items/{sku}", dict)


async def test_a_decorator_that_would_be_ignored_prevents_the_start(local_hosts, unique, monkeypatch):
    """synod cannot read the routes of every framework."""
    monkeypatch.setattr(_decorators, "_unread", WeakValueDictionary())

    async def app(scope, receive, send):
        await restock(scope, receive, send)

    async with synod.Service(unique, app, cell=local_hosts):
        pass

    @synod.writes(key="/items/{sku}")
    async def restock(_scope, _receive, _send): ...

    with pytest.raises(synod.UserError, match="restock has a decorator that gives it a key"):
        await synod.Service(unique, app, cell=local_hosts).start()
    for cure in ({"key": "/items/{sku}"}, {"keys": {"/": synod.unkeyed()}}):
        async with synod.Service(unique, app, cell=local_hosts, **cure):
            pass

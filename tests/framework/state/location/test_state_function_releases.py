"""Deploys, rollbacks and migrations of a service whose keys are written by functions."""

import asyncio
from uuid import UUID

import pytest
from fastapi import FastAPI
from starlette.testclient import TestClient

import synod
from framework.state.location.keys_world import ID, add_one, called, imported
from framework.state.state_commands import run as command

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("synod_cell")]


def release(argument, *, route=None, key="/items/{sku}", migrated=None):
    @synod.once(revision="1")
    async def migrate():
        migrated.extend([found async for found, _ in app.states(key.partition("{")[0])])

    api = FastAPI(lifespan=None if migrated is None else synod.Jobs("shop", migrate).lifespan)
    app = synod.Service("shop", api, state=True, atomic=False)

    @app.writes(key=key)
    async def add(sku: argument):
        return add_one()

    @api.get("/items/{sku}")
    async def show(sku: argument):
        return synod.state()

    if route is not None:

        @api.post("/items/{sku}")
        @synod.writes()
        async def restock(sku: route):
            return add_one()

    client = TestClient(app)
    client.add = add
    return client


@pytest.mark.parametrize(("sku", "key"), [(5, "/items/{sku}"), (ID, "/items/{sku:str}")])
def test_a_route_with_the_type_of_the_function_can_be_rolled_back(sku, key):
    for count, route in enumerate([None, type(sku), None], 1):
        assert called(release(type(sku), route=route, key=key), sku) == count


@pytest.mark.parametrize(("argument", "route"), [(str, None), (int | str, None), (int, str)])
def test_a_writer_that_takes_any_spelling_is_still_refused(argument, route):
    called(release(int, route=int), 5)
    with pytest.raises(synod.UserError, match="has lost its type"):
        called(release(argument, route=route), 5)


def test_an_untyped_uuid_key_is_refused_and_both_cures_keep_the_state():
    with pytest.raises(synod.UserError, match=r"takes a UUID.*sku:uuid.*sku:str"):
        called(release(UUID), ID)
    called(release(UUID, key="/items/{sku:str}"), ID)
    with release(UUID, key="/items/{sku:uuid}") as client:
        assert client.get(f"/items/{str(ID).upper()}").json() == {"stock": 1}


@pytest.mark.parametrize(("key", "renamed"), [("/products/{sku}", "/products/5"), ("/items/{sku:int}", "/items/5")])
def test_a_refused_release_runs_its_migration_after_the_cure(key, renamed):
    called(release(str), "05")
    migrated = []
    with pytest.raises(synod.UserError, match="stored keys such as"):
        called(release(str, key=key, migrated=migrated), "5")
    command("state", "shop", "--delete", "--yes")
    imported(renamed)
    called(release(str, key=key, migrated=migrated), "5")
    assert migrated == [renamed]


def test_a_migration_runs_before_any_state_exists():
    assert called(release(int, route=int, migrated=[]), 5) == 1


async def test_a_worker_of_the_previous_release_connects_after_a_route_was_added():
    await asyncio.to_thread(called, release(int, route=int), 5)
    worker = release(int).app
    async with worker.connect():
        assert await worker.state_of("/items/5") == {"stock": 1}

"""A service with keys does not guess how calls commit, nor which paths and arguments belong to one resource."""

# ruff: noqa: F401 -- imported fixtures

import asyncio
import contextlib
import dataclasses
import re

import pytest
from fastapi import FastAPI, HTTPException
from pydantic import BaseModel

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards
from framework.state.state_world import serving

pytestmark = pytest.mark.usefixtures("synod_cell")


@pytest.fixture(params=["cell", pytest.param("postgres", marks=pytest.mark.slow)])
def store(request):
    return request.param == "cell" or request.getfixturevalue("url")


# -- atomic ---------------------------------------------------------------------------------------------


class Account(BaseModel):
    name: str
    cents: int = 0


def bank(*, has_table=False, **options):
    """Return a service whose transfer credits Bob, and then fails."""
    api = FastAPI()
    app = synod.Service("bank", api, key="/wallets/{name}", **options)

    @app.writes(key="/wallets/{name}")
    async def credit(name: str):
        synod.state()["cents"] = 70

    @api.post("/wallets/{name}/pay")
    async def pay(name: str):
        await credit("bob")
        raise HTTPException(402)

    if has_table:
        app.table("/accounts/{name}", Account)
    return app


@pytest.mark.parametrize("options", [{"state": True}, {"state": True, "fenced": True}, {"has_table": True}])
async def test_a_service_with_data_and_keyed_functions_must_pass_atomic(options):
    app = bank(**options)
    cure = "Pass atomic=True" if "state" in options else "Pass state=True, atomic=True"
    with pytest.raises(synod.UserError, match=f"keyed function credit.*{cure}.*atomic=False"):
        async with app:
            pass
    assert cure in app.route_keys()[1][0]


@pytest.mark.parametrize("has_table", [False, True])
@pytest.mark.parametrize(("atomic", "bob"), [(True, {}), (False, {"cents": 70})])
async def test_atomic_decides_what_a_failed_request_keeps(store, has_table, atomic, bob):
    app = bank(state=store, atomic=atomic, has_table=has_table)
    async with serving(app) as client:
        assert (await client.post("/wallets/ann/pay")).status_code == 402
        assert await app.state_of("/wallets/bob") == bob


def test_only_keyed_functions_with_data_need_the_decision():
    with_task = synod.Service("bank", FastAPI(), key="/wallets/{name}", state=True)

    @with_task.task
    async def mail(): ...

    assert with_task.route_keys()[1] == bank().route_keys()[1] == []


# -- two paths ------------------------------------------------------------------------------------------

ORDER, ADMIN = "/orders/{order_id}", "/admin/orders/{order_id}"


def orders(mark=lambda handler: handler, *, lifespan=None, **options):
    api = FastAPI(lifespan=lifespan)

    @api.post(f"{ORDER}/pay")
    async def pay(order_id: int):
        return synod.current_run().key

    @api.post(f"{ADMIN}/pay")
    @mark
    async def book_cash(order_id: int):
        return synod.current_run().key

    @api.post(f"{ADMIN}/cancel")
    async def cancel(order_id: int):
        return synod.current_run().key

    return synod.Service("shop", api, **{"key": [ORDER, ADMIN]} | options)


async def test_two_paths_that_may_be_one_resource_do_not_start():
    with pytest.raises(synod.UserError, match=f"cannot start.*key='{ORDER}'.*key='{ADMIN}'"):
        async with orders():
            pass


@pytest.mark.parametrize("key", [ORDER, ADMIN])
@pytest.mark.parametrize("way", ["decorator", "keys"])
async def test_each_advised_key_decides_for_all_routes_of_the_path(key, way):
    app = orders(synod.writes(key=key)) if way == "decorator" else orders(keys={f"POST {ADMIN}/pay": synod.Keyed(key)})
    async with serving(app) as client:
        keys = [(await client.post(f"/admin/orders/1/{action}")).json() for action in ("pay", "cancel")]
    assert keys == [key.format(order_id=1)] * 2


async def test_a_misspelled_template_does_not_start():
    with pytest.raises(synod.UserError, match=re.escape("template /order/{id} matches no route that writes")):
        async with orders(key="/order/{id}"):
            pass


async def test_a_template_may_cover_a_part_of_a_general_route():
    api = FastAPI()

    @api.post("/{folder}/{name}")
    async def upload(folder: str, name: str):
        return synod.current_run().key

    async with serving(synod.Service("files", api, key="/files/{name}")) as client:
        assert (await client.post("/files/a")).json() == "/files/a"


def test_the_template_of_a_table_raises_no_doubt_about_a_route():
    api = FastAPI()
    app = synod.Service("bank", api, key="/admin/accounts/{name}")
    app.table("/accounts/{name}", Account)

    @api.post("/admin/accounts/{name}")
    async def close(name: str): ...

    assert app.route_keys()[1] == []


# -- set_state below a key ------------------------------------------------------------------------------


class Team(BaseModel):
    name: str


class PaidTeam(Team):
    seats: int = 1


class Project(BaseModel):
    name: str
    is_done: bool = False


@dataclasses.dataclass
class Board:
    name: str
    columns: int = 3


@contextlib.asynccontextmanager
async def teams(path, value, *, view=None, mark=lambda handler: handler, reads=False, store=True, model=Team):
    """Store the team "Bakery", and then `value` at a path. Yield the error of `set_state`, if any, and the team's name."""
    api, errors = FastAPI(), []
    app = synod.Service("teams", api, key="/teams/{team}", state=store)
    if view is not None:
        app.view("/teams/{team}", view, index=["name"])

    @api.put("/teams/{team}")
    async def found(team: str):
        synod.set_state(model(name="Bakery"))

    @api.post(path)
    @mark
    def change():
        if reads:
            synod.state(type(value))
        try:
            synod.set_state(value)
        except synod.UserError as error:
            errors.append(str(error))

    async with serving(app) as client:
        (await client.put("/teams/1")).raise_for_status()
        (await client.post(re.sub(r"\{\w+\}", "1", path))).raise_for_status()
        yield "".join(errors), (await app.state_of("/teams/1"))["name"]


PROJECT = "/teams/{team}/projects/{project}"


@pytest.mark.parametrize("value", [Project(name="Oven"), Board("Oven")], ids=["pydantic", "dataclass"])
@pytest.mark.parametrize(
    ("path", "view"), [(PROJECT, Team), (PROJECT, None), (f"/api/v2{PROJECT}", Team), ("/teams/{team}/projects", Team)]
)
async def test_a_part_does_not_replace_its_resource(path, view, value):
    async with teams(path, value, view=view) as (error, name):
        assert (name, "would replace the data of that key" in error) == ("Bakery", True)


@pytest.mark.parametrize(
    ("path", "value", "options"),
    [
        (PROJECT, PaidTeam(name="Oven"), {"view": Team}),
        (PROJECT, Team(name="Oven"), {"view": PaidTeam}),
        (PROJECT, Team(name="Oven"), {}),
        (PROJECT, Project(name="Oven"), {"view": Team, "reads": True}),
        (PROJECT, Project(name="Oven"), {"view": Team, "mark": synod.writes(key="/teams/{team}")}),
        ("/teams/{team}", Project(name="Oven"), {"view": Team}),
        ("/teams/{team}:finish", Project(name="Oven"), {"view": Team}),
        ("/teams/{team}/finish", Project(name="Oven"), {}),
    ],
)
async def test_a_route_can_replace_its_own_resource(path, value, options):
    async with teams(path, value, **options) as outcome:
        assert outcome == ("", "Oven")


async def test_a_part_with_fewer_fields_does_not_replace_its_resource():
    async with teams(PROJECT, Team(name="Oven"), model=Board) as (error, name):
        assert (name, "would replace the data of that key" in error) == ("Bakery", True)


async def test_a_part_with_its_own_key_is_stored_beside_its_resource(store):
    async with teams(PROJECT, Project(name="Oven"), view=Team, mark=synod.writes(key=PROJECT), store=store) as outcome:
        assert outcome == ("", "Bakery")


# -- slashes in arguments -------------------------------------------------------------------------------


def branches(key="/branches/{name}", **options):
    app = synod.Service("builds", **{"state": True, "atomic": True} | options)

    @app.writes(key=key)
    async def build(name: str) -> int:
        synod.state()["builds"] = synod.state().get("builds", 0) + 1
        return synod.state()["builds"]

    @app.writes(key=key)
    async def delete(name: str):
        synod.state().clear()

    @app.writes(key="/pushes/{number}")
    async def push(number: int, name: str) -> int:
        return await build(name)

    return app, build, delete, push


@pytest.mark.parametrize(("first", "second"), [("a/b", "a%2Fb"), ("a%2Fb", "a/b"), ("a/b%2Fc", "a%2Fb/c")])
async def test_a_second_spelling_does_not_get_the_state_of_the_first(store, first, second):
    app, build, delete, push = branches(state=store)
    async with app:
        assert await build(first) == 1
        for call in (build, delete, lambda name: push(1, name)):
            with pytest.raises(synod.service.CallFailed, match="another spelling of `name`"):
                await call(second)
        assert [await build(first), await build("x/y"), await build("y%2Fz")] == [2, 1, 1]
        await delete(first)
        assert [await build(second), await build(second)] == [1, 2]


@pytest.mark.parametrize(("kind", "counts"), [("path", [1, 1]), ("str", [1, 2])])
async def test_a_type_decides_whether_two_spellings_are_one_id(kind, counts):
    app, build, *_ = branches(f"/branches/{{name:{kind}}}")
    async with app:
        assert [await build("a/b"), await build("a%2Fb")] == counts


# -- the keys of a copy ---------------------------------------------------------------------------------


async def test_a_feed_refuses_known_ids_that_are_not_keys():
    """It would never report that one of them was deleted. Keys with another prefix are ignored."""
    app, *_ = branches()
    async with app, asyncio.timeout(30):
        with pytest.raises(synod.UserError, match="Pass whole keys"):
            await anext(app.changes("/branches/", known={"main": ""}))
        async with contextlib.aclosing(app.changes("/branches/", known={"/pushes/1": ""})) as feed:
            assert await anext(feed) == []

"""Records are ordinary state: for the commands of an operator, for watches and feeds, and beside `synod.state()`."""

# ruff: noqa: A002, F401, F811 -- IDs are named `id`, and pytest collects the imported fixtures

import asyncio
import contextlib
import json
import sys
from types import SimpleNamespace

import fastapi
import pytest
from click.testing import CliRunner
from pydantic import BaseModel
from starlette.testclient import TestClient

import synod
from _waiting import wait_for
from framework.state.state_databases import server, sql, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import Library, Member, in_both, in_cell, library
from releases.processes import Site
from synod.tools.cli._routes import routes
from synod.tools.cli.state._command import state


class User(BaseModel):
    id: int
    email: str = ""
    logins: int = 0


def shop(*, has_table=True, has_keys=False, ttl_s=None, **options):
    api = fastapi.FastAPI(openapi_url=None)
    app = synod.Service("shop", api, **({"state": True, "atomic": True} | options))
    users = app.table("/users/{id}", User, unique=["email"], ttl_s=ttl_s) if has_table else None
    if has_keys:

        @api.put("/users/{id}")
        @synod.writes()
        def put(id: int, email: str):
            synod.state()["email"] = email

        @api.post("/users/{id}/logins")
        @synod.writes()
        async def log_in(id: int):
            user = await users.get(id)
            user.logins += 1
            synod.state(User).logins += 1
            return user is synod.state(User)

    if has_table:

        @app.transaction
        async def remind(id: int):
            (await users.get(id)).logins += 1

        @api.post("/users")
        async def add(user: User):
            remind.send_after(3600, (await users.add(user)).id)

        @api.get("/users")
        async def find():
            return [(user.id, user.logins) for user in await users.find(order_by="email")]

    return app


def run(command, *words):
    result = CliRunner().invoke(command, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result


@in_both
def test_a_table_takes_over_existing_keys_and_shares_them_with_their_routes(options, caplog):
    with TestClient(shop(has_table=False, has_keys=True, state_ttl_s=3600, **options)) as http:
        http.put("/users/05?email=b")
        http.put("/users/6?email=a")
    with TestClient(shop(has_keys=True, state_ttl_s=3600, **options)) as http:
        wait_for(lambda: "/users/{id} had the lifetime 3600 s, and now have forever" in caplog.text, "the warning")
        assert http.post("/users/5/logins").json() is True
        assert http.put("/users/7?email=a").status_code == 409
        assert http.get("/users").json() == [[6, 0], [5, 2]]
    database = ["--database", options["state"]] if options else []
    rows = map(json.loads, run(state, "shop", "--export", *database).stdout.splitlines())
    assert {row["key"]: "expires_at" in row for row in rows} == {"/users/5": False, "/users/6": True}
    with TestClient(shop(**options)) as http:  # the type of the ID field replaces that of the routes
        assert http.get("/users").json() == [[6, 0], [5, 2]]


@pytest.mark.slow
@pytest.mark.requires("postgres")
def test_records_and_tasks_survive_moves_and_an_import_and_leave_nothing_behind(synod_cell, url, tmp_path, caplog):
    def add(id, **options):
        with TestClient(shop(ttl_s=3600, **options)) as http:
            assert http.post("/users", json={"id": id, "email": str(id)}).status_code == 200
            assert http.post("/users", json={"id": 99, "email": "1"}).status_code == 409

    add(1)
    run(state, "shop", "--move-to", "postgresql", "--database", url)
    add(2, state=url)
    run(state, "shop", "--move-to", "cell", "--database", url)
    assert sql(url, "SELECT count(*) FROM synod_state_guards") == [(0,)]
    add(3)
    export = run(state, "shop", "--export").stdout
    rows = [json.loads(line) for line in export.splitlines()]
    assert sorted(row["key"] for row in rows if "expires_at" in row) == ["/users/1", "/users/2", "/users/3"]
    assert sorted((row["arguments"] for row in rows[3:]), key=str) == [{"id": 1}, {"id": 2}, {"id": 3}]

    (file := tmp_path / "export").write_text('{"key":"/users/04","state":{"email":"3"}}')
    synod_cell.connect_blocking().delete("/state/shop/schemas")  # with them, the import itself refuses the duplicate
    assert "has a table with ttl_s, but" in run(state, "shop", "--import", str(file)).stderr
    with TestClient(shop(ttl_s=3600)):
        wait_for(lambda: "such as /users/3 and /users/4." in caplog.text, "the warning")
    run(state, "shop", "--delete", "--yes")
    assert synod_cell.connect_blocking().exists("/state/shop") is None

    file.write_text(export)
    run(state, "shop", "--import", str(file))
    with TestClient(app := shop(ttl_s=3600)) as http:
        asyncio.run(app.run_calls(within_s=3600))
        assert http.get("/users").json() == [[1, 1], [2, 1], [3, 1]]
    assert "cannot run pending calls" not in caplog.text


@in_cell
async def test_watches_feeds_and_listings_see_records_and_nothing_else(library):
    app = library.app
    async with contextlib.aclosing(aiter(app.watch("/members/ann"))) as watch:
        assert await anext(watch) == {}
        await library.put(Member(name="ann", email="a"))
        assert await anext(watch) == (stored := await app.state_of("/members/ann"))
    assert [pair async for pair in app.states()] == [("/members/ann", stored)]
    async with contextlib.aclosing(aiter(app.changes())) as feed:
        seen = [*await anext(feed)]
        await library.put(Member(name="bob", email="b"))
        while seen[-1].key != "/members/bob":
            seen += await anext(feed)
    assert {change.key for change in seen} == {"/members/ann", "/members/bob"}


def test_the_list_of_routes_shows_transactions_and_tables(monkeypatch):
    monkeypatch.setitem(sys.modules, "table_shop", SimpleNamespace(app=shop(ttl_s=60)))
    lines = [line.split() for line in run(routes, "table_shop:app").stdout.splitlines()]
    assert ["POST", "/users", "(transaction)", "run_s=60"] in lines
    assert lines[-1] == ["/users/{id}", "User", "unique=email", "ttl_s=60"]
    listed = json.loads(run(routes, "table_shop:app", "--json").stdout)
    assert listed["routes"][0]["kind"] == "creates"
    assert listed["tables"] == [
        {"key": "/users/{id}", "model": "User", "index": [], "unique": [["email"]], "ttl_s": 60}
    ]

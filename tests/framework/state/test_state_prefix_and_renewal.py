"""On every store, `states(prefix)` returns exactly the matching keys, and `renew_state` moves only a key's expiry."""

# ruff: noqa: F401 -- imported fixtures

import pytest
from fastapi import FastAPI, Response

import synod
from _peers import JVM, ZooKeeper
from framework.state.state_databases import server, sql, url
from framework.state.state_world import once, serving
from synod.formats.state import Layout


@pytest.fixture(
    params=[
        "cell",
        pytest.param("postgres", marks=[pytest.mark.requires("postgres"), pytest.mark.slow]),
        pytest.param("zookeeper", marks=[pytest.mark.requires("zookeeper"), pytest.mark.thorough]),
    ]
)
def store(request, tmp_path, synod_cell):
    """The arguments that choose a store."""
    if request.param == "zookeeper":
        with ZooKeeper(tmp_path, 1, tick_ms=1_000, jvm=(*JVM, "-Dzookeeper.extendedTypesEnabled=true")) as zookeeper:
            yield {"state": True, "cell": zookeeper.hosts}
    else:
        yield {"state": request.param == "cell" or request.getfixturevalue("url"), "cell": synod_cell.hosts}


def devices(**options):
    api = FastAPI()

    @api.api_route("/devices/{name}/def", methods=["GET", "PUT"])
    def in_thread(name: str, status: int = 200):
        synod.renew_state()
        return Response(status_code=status)

    @api.put("/devices/{name}/async")
    async def on_loop(name: str):
        synod.renew_state()

    @api.put("/users/{user:int}/files/{file:path}")
    @synod.writes()
    async def upload(user: int, file: str):
        pass

    app = synod.Service("devices", api, key="/devices/{name}", **{"atomic": False} | options)

    @app.writes(key="/devices/{name}")
    async def beat(name: str, renew: bool = False):
        synod.state()["online"] = True
        if renew:
            synod.renew_state()

    return app, beat


async def keys(app, prefix):
    return {key async for key, _ in app.states(prefix)}


async def test_a_prefix_is_plain_text(store):
    app, beat = devices(**store)
    names = ["a", "A", "ab", "a%", "a%25", "a_b", "a\\", "a'", "苹果", "苹", "é", "😀"]
    async with app:
        for name in names:
            await beat(name)
        for start in ["", "%", "_", "a_", "a%2", *names]:
            assert await keys(app, f"/devices/{start}") == {
                f"/devices/{name}" for name in names if name.startswith(start)
            }


@pytest.mark.usefixtures("synod_cell")
async def test_other_values_are_not_read_and_an_impossible_prefix_is_an_error():
    app, _ = devices(state=True)
    async with app:
        assert await keys(app, "") == set()
        await app.cell.create(Layout("devices").key_path("/devices/z"), b"reading this fails")
        for prefix in ("/devices/a", "/us", "/users/", "/users/5", "/users/5/fi", "/users/5/files/a/b/"):
            assert await keys(app, prefix) == set()
        for prefix in (
            "devices",
            "/device/",
            "/devices/a/",
            "/devices/{name}",
            "/users/05",
            "/users/x",
            "/users//",
            dict,
        ):
            with pytest.raises(synod.UserError, match="prefix"):
                await keys(app, prefix)


async def test_a_successful_write_renews_a_key_only_when_asked(store):
    app, beat = devices(state_ttl_s=3600, **store)

    async def expiry():
        if store["state"] is not True:
            return sql(store["state"], "SELECT expires_at FROM synod_state")
        return (await app.cell.exists(Layout("devices").key_path("/devices/a"))).mzxid  # a znode's lifetime starts here

    async def renews(call):
        before = await expiry()
        await call
        return await expiry() > before

    async with serving(app) as client:
        await beat("a")
        assert not await renews(beat("a"))
        assert not await renews(client.put("/devices/a/def?status=409", headers=once()))
        assert await renews(beat("a", renew=True))
        assert await renews(client.put("/devices/a/def"))
        assert await renews(client.put("/devices/a/async"))
        with pytest.raises(synod.UserError, match="a read cannot renew"):
            await client.get("/devices/a/def")
        assert (await client.put("/devices/absent/def")).status_code == 200
        assert await app.cell.exists(Layout("devices").key_path("/devices/absent")) is None
        assert [pair async for pair in app.states()] == [("/devices/a", {"online": True})]

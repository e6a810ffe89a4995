"""`Service.connect` reads from either store without writing, and never returns state from the wrong place."""

# ruff: noqa: F401, F811 -- imported fixtures

import pytest

import synod
from framework.state.state_databases import server, url
from synod.framework.state.location import Locator
from synod.wire import ACL, OPEN_ACL

READ_AND_ADMIN = 17


def shop(state):
    app = synod.Service("shop", state=state, atomic=False)

    @app.writes(key="/items/{sku}")
    async def add(sku: str):
        synod.state()["count"] = 1

    return app, add


@pytest.mark.slow
@pytest.mark.requires("postgres")
async def test_a_script_reads_postgresql_and_cannot_choose_another_store(synod_cell, url):
    script, add = shop(url)
    async with script.connect():
        assert await script.state_of("/items/a") == {}
        async with shop(url)[0]:
            await add("a")
        assert [pair async for pair in script.states("/items/")] == [("/items/a", {"count": 1})]
    async with shop(True)[0].connect() as mistaken:
        with pytest.raises(synod.UserError, match="is in PostgreSQL"):
            await mistaken.state_of("/items/a")


async def test_a_reader_can_read_but_not_call_and_sees_no_import_in_progress(synod_cell):
    (instance, add_in_instance), (script, add) = shop(True), shop(True)
    async with synod.connect() as cell:
        async with instance:
            await add_in_instance("a")
            paths = ("/shards/shop", "/state/shop", "/state/shop/clients")
            for path in paths:
                await cell.set_acl(path, [ACL(READ_AND_ADMIN, "world", "anyone")])
            async with script.connect():
                assert await script.state_of("/items/a") == {"count": 1}
                with pytest.raises(synod.NotApplied, match="/shards/shop"):
                    await add("a")
            for path in paths:
                await cell.set_acl(path, OPEN_ACL)
        async with script.connect(), Locator(cell, "shop").exclusive():
            with pytest.raises(synod.UserError, match="is changing"):
                await script.state_of("/items/a")

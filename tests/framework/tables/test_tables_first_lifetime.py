"""A new table neither keeps silently what `state_ttl_s` was to delete, nor deletes what was to stay."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import pytest
from pydantic import BaseModel

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import in_both, in_cell
from synod.framework.state.location import read_schemas


class Session(BaseModel):
    token: str


def service(options, *, keys=(), table=None, **lifetime):
    app = synod.Service("site", **{"state": True, "atomic": True, "state_ttl_s": 600} | options)
    for number, key in enumerate(keys):
        app.writes(key=key, name=f"touch{number}")(lambda token: synod.state().update(seen=True))
    if table:
        app.table(table, Session, **lifetime)
    return app


async def lifetime_after_start(app):
    async with app, synod.connect() as cell:
        return (await read_schemas(cell, "site"))[0].models[0].ttl_s


@in_both
@pytest.mark.parametrize("ttl_s", [600, None])
async def test_a_table_over_expiring_keys_must_choose_a_lifetime(options, ttl_s):
    keys = "/sessions/{token}", "/carts/{token}"
    async with service(options, keys=keys):
        pass
    for _ in range(2):
        with pytest.raises(synod.UserError, match=r"would never expire.*Pass ttl_s=600 to that table, or ttl_s=None"):
            await service(options, keys=keys, table=keys[0]).start()
    assert await lifetime_after_start(service(options, keys=keys, table=keys[0], ttl_s=ttl_s)) == ttl_s


@in_cell
async def test_a_table_must_choose_a_lifetime_if_the_option_would_apply_to_nothing(options):
    with pytest.raises(synod.UserError, match="state_ttl_s does not apply to tables"):
        await service(options, table="/sessions/{token}").start()


@in_cell
async def test_a_table_beside_expiring_keys_keeps_its_records_and_always_restarts(options):
    for keys in ["/carts/{token}"], []:
        assert await lifetime_after_start(service(options, keys=keys, table="/users/{token}")) is None

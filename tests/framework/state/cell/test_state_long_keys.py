"""A huge key or prefix is the caller's mistake: it neither looks like an outage nor blocks the event loop."""

import pytest

import synod
from synod.base import state_znode_name
from synod.framework.state.cell import _key_listing


@pytest.mark.slow
async def test_a_key_that_exceeds_a_request_gets_a_short_user_error(synod_cell):
    huge = "k" * 2_000_000
    async with synod.AsyncDistributedSystem(["a"], cell=synod_cell.hosts) as system:
        for call in (system.read, system.delete):
            with pytest.raises(synod.UserError, match="a key is too long") as raised:
                await call(huge)
            assert len(str(raised.value)) < 500


async def test_a_long_prefix_is_encoded_once_and_becomes_no_pattern(synod_cell, monkeypatch):
    prefix, encoded = "库存" * 1000, []
    async with synod.AsyncDistributedSystem(["a"], cell=synod_cell.hosts) as system:
        for key in (f"{prefix}/1", prefix[:-1]):
            await system.write(key, 1)
        monkeypatch.setattr(_key_listing, "state_znode_name", lambda key: encoded.append(key) or state_znode_name(key))
        monkeypatch.setattr(_key_listing, "re", None)
        monkeypatch.setattr(_key_listing, "_SMALL_BUCKET_KEYS", 0)  # only a large bucket is searched with a pattern
        assert await system.keys(prefix) == [f"{prefix}/1"]
    assert encoded == [prefix]

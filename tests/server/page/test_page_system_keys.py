"""The dashboard changes a key of a running `DistributedSystem` under the key's lock."""

import pytest
from page_world import replica

import synod
from synod.formats.state import digest_of
from synod.service import AsyncDistributedSystem
from synod.tools.cli import _page_edits, _system_keys

pytestmark = pytest.mark.slow

NODES = ["node1", "node2", "node3"]


@pytest.mark.parametrize("chroot", ["", "/staging"])
async def test_the_dashboard_edits_and_deletes_under_the_lock(tmp_path, monkeypatch, chroot):
    async with (
        replica(tmp_path, edit=_page_edits.edit) as running,
        AsyncDistributedSystem(NODES, running.hosts + chroot) as system,
        synod.connect(running.hosts) as cell,
    ):

        async def change(state, seen, root=chroot):
            path = f"{root}/state/system:default"
            done = await running.operate("record", path=path, key="sku-17", state=state, seen=digest_of(seen))
            return done.get("error", "")

        async with await system.get_lock("sku-17"):
            with monkeypatch.context() as patch:
                patch.setattr(_system_keys, "LOCK_WAIT_S", 0.5)
                assert "still locked by" in await change('{"value": 9}', b"{}")
        assert await change('{"value": 9}', b"{}") == ""
        assert "has changed" in await change(None, b'{"value": 5}')
        assert "named nodes" in await change('{"stock": 1}', b'{"value": 9}')
        assert (await system.process_request(synod.Request("read", "sku-17"))).value == 9
        assert await change(None, b'{"value": 9}') == ""
        assert (await system.process_request(synod.Request("read", "sku-17"))).value is None
        assert "/missing" in await change(None, b"{}", root="/missing")
        assert await cell.exists("/missing") is None

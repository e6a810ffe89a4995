"""Keys expire by cell time, which stops in an outage. A copy of the state keeps every key that the cell still serves."""

import time
from types import SimpleNamespace

import pytest

import synod
from synod.framework.state.admin import StateAdmin, _admin
from synod.framework.state.bulk import KEYS, Row
from synod.framework.state.cell import _cell_rows


async def test_an_export_after_an_outage_keeps_live_keys(synod_cell, monkeypatch):
    async with synod.connect(synod_cell.hosts) as cell:
        shop, now = StateAdmin(cell, "shop"), time.time()
        rows = [Row("/short", b'{"a":1}', now + 600), Row("/long", b'{"a":2}', now + 7200)]
        await shop.import_rows(rows, overwrite=False)
        for module in (_admin, _cell_rows):
            monkeypatch.setattr(module, "agreed_time", SimpleNamespace(time=lambda: now + 3600))
        exported = [row async for page in shop.in_cell.pages(KEYS) for row in page]
        lifetimes = {row.key: row.expires_at - now for row in exported}
        assert lifetimes == pytest.approx({"/short": 4200, "/long": 7200}, abs=100)
        assert (await StateAdmin(cell, "copy").import_rows(exported, overwrite=False)).created == 2

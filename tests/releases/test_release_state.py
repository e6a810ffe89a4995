"""The previous release and this version read each other's state by key, stored responses and exports."""

import contextlib
import json
from pathlib import Path

import pytest

import synod
from framework.stores import postgres_server
from releases import PREVIOUS
from releases.processes import (
    NEW,
    SIDE_BY_SIDE,
    SYNOD,
    Site,
)
from releases.stores import STORES

pytestmark = SIDE_BY_SIDE

SERVICE = Path(__file__).with_name("service_with_state.py")


@pytest.mark.parametrize("store", STORES)
def test_state_stored_responses_and_exports_survive_the_upgrade_and_a_rollback(store, tmp_path):
    site, state = Site(tmp_path), [*SYNOD, "state", "shop"]
    writes = ["POST /items/caf%C3%A9", "POST /items/007", f"POST /orders/{'AB' * 16}"]
    calls = ["GET /call?sku=plain", "GET /call?sku=a/b", "GET /call?sku=100%25"]

    def count_all(version, count):
        """Retry the first writes, and then add one to every key."""
        retries = [f"{write} 1" for write in writes if 1 < count < 4]  # an export has no stored responses
        responses = site.lines(version, SERVICE, *retries, *(f"{request} {count}" for request in writes + calls))
        assert responses == [{"count": 1, "owner": PREVIOUS}] * len(retries) + [{"count": count, "owner": version}] * 6

    def values(export):
        rows = list(map(json.loads, export.splitlines()))
        assert all(row.pop("expires_at") for row in rows)
        return sorted(rows, key=lambda row: row["key"])

    with synod.local() as cell, contextlib.ExitStack() as stack:
        site.variables["SYNOD_CELL"] = cell.hosts
        if store == "postgres":
            socket = stack.enter_context(postgres_server.server())
            site.variables["SHOP_DATABASE"] = f"postgresql:///postgres?host={socket}&user=postgres"
            state += ["--database", "env:SHOP_DATABASE"]
        count_all(PREVIOUS, 1)
        count_all(NEW, 2)
        count_all(PREVIOUS, 3)
        export = site.run(PREVIOUS, *state, "--export")
        assert values(site.run(NEW, *state, "--export")) == values(export)
        (tmp_path / "shop.jsonl").write_text(export)
        site.run(NEW, *state, "--delete", "--yes")
        site.run(NEW, *state, "--import", "shop.jsonl")
        count_all(NEW, 4)

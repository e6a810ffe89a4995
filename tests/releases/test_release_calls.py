"""0.3.0 knows nothing of stored calls. Its instances must not run them, and its commands must not strand them."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import subprocess
import sys

import pytest

import synod
from framework.state.state_databases import server, url
from releases import service_with_calls
from releases.processes import NEW, PATIENCE_S, SYNOD, Site, thorough

pytestmark = [pytest.mark.slow, pytest.mark.requires("pure", "postgres"), pytest.mark.timeout(600)]

OLD = "0.3.0"
WALLETS = [f"w{number}" for number in range(30)]


async def upgrade(old, database):
    """Send to wallets of both versions, and then stop the old instance."""
    app, pay = service_with_calls.bank(database)
    async with asyncio.timeout(PATIENCE_S), app:
        wallets = {}
        while len(wallets) < 2:
            wallets = {await pay(wallet, []): wallet for wallet in WALLETS}
        await pay(wallets[NEW], WALLETS)
        with pytest.raises(synod.NotApplied):
            await app.run_calls(within_s=600)
        assert 0 < len([key async for key, _ in app.states()]) < len(WALLETS)
        await asyncio.to_thread(old.communicate)
        await app.run_calls(within_s=600)
        assert [state async for _, state in app.states()] == [{"credited by": [NEW]}] * len(WALLETS)


@pytest.mark.parametrize("store", ["cell", thorough("postgresql")])
def test_a_rolling_upgrade_applies_each_call_once_and_old_commands_refuse(store, synod_cell, url, tmp_path):
    site, database = Site(tmp_path), "" if store == "cell" else url
    site.variables["SYNOD_CELL"] = synod_cell.hosts
    program = [sys.executable, service_with_calls.__file__, database]
    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **site.options(OLD)) as old:
        assert old.stdout.readline() == "ready\n"
        asyncio.run(upgrade(old, database))

    state, where = [*SYNOD, "state", "bank"], ["--database", url] if database else []
    assert site.run(NEW, *state, "--export", *where) == site.run(OLD, *state, "--export", *where)
    move = ["--move-to", "cell" if database else "postgresql", "--database", url]
    for words in (["--delete", "--yes", *where], move):
        with pytest.raises(AssertionError, match="in use by 1 of its instances"):
            site.run(OLD, *state, *words)
    assert "moved 30 records" in site.run(NEW, *state, *move)

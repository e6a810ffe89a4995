"""Nothing starts or writes beside an instance of a release before 0.12.0, and nothing else is refused."""

import asyncio
import json

import pytest
from pydantic import BaseModel

import synod
from _cells import synod as command
from _waiting import wait_until
from synod.framework.directory import _old_instances

ENTRY = "/shards/shop/instances/web1"
ADVICE = "Upgrade all instances to 0.12.0 first, or stop them all"


class Item(BaseModel):
    id: int
    price: int = 0


@pytest.fixture
async def cell(synod_cell):
    async with synod.connect(synod_cell.hosts) as client:
        yield client


@pytest.fixture
def no_wait(monkeypatch):
    monkeypatch.setattr(_old_instances, "_WAIT_S_MAX", 0)


def shop():
    app = synod.Service("shop")
    items = app.table("/items/{id}", Item)

    @app.transaction
    async def put(item):
        await items.put(item)

    return app, items, put


async def add_instance(cell, version, path=ENTRY):
    entry = {"address": "", "weight": 0} | ({"synod": version} if version else {})
    await cell.create(path, json.dumps(entry).encode(), ephemeral=True, makepath=True)


async def changes_in(cell, path="/"):
    """Return the latest change of each znode, except those that the cell writes itself."""
    found = {path: (await cell.exists(path)).mzxid}
    for name in {*await cell.children(path)} - {"zookeeper"}:
        found |= await changes_in(cell, f"{path.rstrip('/')}/{name}")
    return found


@pytest.mark.parametrize("version", [None, "0.5.0", "0.9.0", "0.11.3.dev1"])
@pytest.mark.parametrize("process", ["instance", "script"])
async def test_a_process_does_not_start_beside_an_old_instance(cell, no_wait, version, process):
    """With tables, it would miss the conflicts with 0.5.0, whose writes advance no guards."""
    await add_instance(cell, version)
    before, (app, _, _) = await changes_in(cell), shop()
    with pytest.raises(synod.UserError, match=f"web1 of shop runs synod {version or '0.2.0'}, .*{ADVICE}"):
        async with app if process == "instance" else app.connect():
            pass
    assert await changes_in(cell) == before


@pytest.mark.parametrize("version", ["0.12.0", "0.12.0.dev1", "0.13.0rc1+local", "0.100.0", "1.0.0", "main"])
async def test_an_instance_starts_beside_a_supported_one(cell, no_wait, caplog, version):
    """Neither an old instance of another service nor a znode that is no entry is in its way."""
    await add_instance(cell, version)
    await add_instance(cell, "0.5.0", "/shards/blog/instances/web1")
    await cell.create("/shards/shop/instances/note", b"no entry")
    app, items, put = shop()
    async with app:
        await put(Item(id=1))
        assert await items.get(1) == Item(id=1)
    assert "too old" not in caplog.text


async def test_a_start_waits_for_the_entry_of_a_stopped_instance_to_expire(cell, caplog):
    await add_instance(cell, "0.11.0")
    app, items, put = shop()

    async def use():
        async with app:
            await put(Item(id=1))
            return await items.count()

    using = asyncio.create_task(use())
    await wait_until(lambda: "in case it has stopped" in caplog.text, "the wait")
    await cell.delete(ENTRY)
    assert await using == 1


async def test_an_old_instance_that_joins_later_is_reported_once_and_stops_nothing(cell, caplog):
    app, _, put = shop()
    async with app:
        await add_instance(cell, "0.11.0")
        await add_instance(cell, "0.9.0", "/shards/shop/instances/web2")
        await wait_until(lambda: "web2 of shop runs synod 0.9.0" in caplog.text, "the report")
        await put(Item(id=1))
    assert [record.levelname for record in caplog.records if ADVICE in record.getMessage()] == ["ERROR"] * 2


@pytest.mark.parametrize(
    "change", [("/items/1", "--set", '{"id": 1, "price": 5}'), ("--drop", "1")], ids=["set", "drop"]
)
async def test_a_command_reads_beside_an_old_instance_but_does_not_write(cell, synod_cell, change):
    """An export before an upgrade must be possible."""

    async def state(*arguments):
        return await asyncio.to_thread(command, "state", "shop", *arguments, cell=synod_cell.hosts)

    app, _, put = shop()
    async with app:
        await put(Item(id=1, price=3))
        await add_instance(cell, "0.11.0")
        refused = await state(*change, "--yes")
        assert refused.returncode != 0
        assert ADVICE in refused.stderr
        assert json.loads((await state("--export")).stdout.splitlines()[0])["state"]["price"] == 3

"""A secret that has reached the cell is erased once a class declares it, unless a running release still needs it."""

from __future__ import annotations

import asyncio

import pytest
from pydantic import BaseModel, Field, SecretStr

from _waiting import wait_until
from synod.client import ACL, PERM_ALL, PERM_READ
from synod.core.replica import digest_identity
from synod.framework.settings import _secrets
from synod.settings import Editor, Settings, Version

PATH = "/settings/shop"
SECRET = "not-for-readers"


class Database(BaseModel):
    password: SecretStr = SecretStr("")


class Shop(BaseModel):
    discount: int = 0
    token: SecretStr = Field(SecretStr(""), alias="apiToken")
    database: Database = Database()


class EarlierShop(BaseModel):
    discount: int = 0
    token: str = ""


@pytest.fixture(autouse=True)
def start_waits_for_erasure(monkeypatch):
    monkeypatch.setattr(_secrets, "START_S", 60.0)


def leaks(cell, path=PATH):
    """Return the znodes that contain the secret."""
    below = [znode for name in cell.children(path) for znode in leaks(cell, f"{path}/{name}")]
    return [path, *below] if SECRET.encode() in cell.get(path)[0] else below


async def stored_in(cell):
    return await asyncio.to_thread(leaks, cell)


@pytest.mark.parametrize(
    ("values", "environment"),
    [
        ({"token": SECRET}, ""),
        ({"token": SECRET}, "staging"),
        ({"apiToken": SECRET}, ""),
        ({"database.password": SECRET}, ""),
        ({"database": {"password": SECRET}}, ""),
    ],
)
async def test_the_first_instance_erases_a_secret_everywhere(cell, tmp_path, caplog, values, environment):
    """The other values and the history stay, and changes and rollbacks work afterward."""
    async with cell.connect() as client:
        await Editor(client, PATH).change({"discount": 5, **values}, environment=environment, why="seed")
        await Editor(client, PATH).change({"discount": 10})
    async with Settings(Shop, PATH, cell=cell, keep=tmp_path / "kept", timeout=60) as shop:
        assert await stored_in(cell) == []
        assert SECRET not in (tmp_path / "kept").read_text()
        assert (shop.version, shop.now.discount) == (2, 10)
        assert [version.why for version in await shop.editor.history()] == ["", "seed"]
        await shop.editor.back_to(1)
    assert "has been erased" in caplog.text
    assert SECRET not in caplog.text


async def test_a_secret_that_is_only_in_the_history_is_erased(cell):
    """The operator has noticed the mistake, and has reset the field before any instance ran."""
    async with cell.connect() as client:
        await Editor(client, PATH).change({"token": SECRET})
        await Editor(client, PATH).change({}, reset=("token",))
    async with Settings(Shop, PATH, cell=cell, timeout=60):
        assert await stored_in(cell) == []


async def test_a_running_instance_erases_a_secret_that_was_forced(cell):
    async with Settings(Shop, PATH, cell=cell) as shop, cell.connect() as client:
        await Editor(client, PATH).change({"token": SECRET}, force=True)
        await until_erased(shop.editor)


async def until_erased(editor):
    async def is_erased():
        return not any("token" in version.names for version in (await editor.read(), *await editor.history()))

    await wait_until(is_erased)


async def test_a_release_that_reads_the_field_from_the_cell_keeps_it_until_it_stops(cell):
    """A deploy turns a plain string into a secret."""
    new = Settings(Shop, PATH, cell=cell, timeout=60)
    async with Settings(EarlierShop, PATH, cell=cell) as old:
        await old.change({"token": SECRET})
        await new.__aenter__()
        stored = await old.editor.read()
    try:
        assert stored.values == {"token": SECRET}
        await until_erased(new.editor)
    finally:
        await new.__aexit__(None, None, None)


async def test_an_instance_that_may_only_read_names_the_reset_that_erases_a_secret(cell, caplog):
    async with cell.connect(auth=[("digest", "admin:password")]) as admin:
        acl = [ACL(PERM_ALL, "digest", digest_identity(b"admin:password").decode()), ACL(PERM_READ, "world", "anyone")]
        await Editor(admin, PATH).change({"token": SECRET})
        await admin.set_acl(PATH, acl)
        await Editor(admin, PATH).change({"discount": 10})
        try:
            await admin.create(f"{PATH}/fields")
            async with Settings(Shop, PATH, cell=cell, timeout=60) as shop:
                assert shop.now.discount == 10
                assert f"Run `synod settings set {PATH} --reset token`" in caplog.text
                await wait_until(lambda: admin.children(f"{PATH}/instances"))
                await Editor(admin, PATH).change({}, reset=("token",))
                assert await stored_in(cell) == []
        finally:
            await admin.delete(PATH, recursive=True)


async def test_a_start_without_the_cell_erases_a_secret_from_the_cache_file(tmp_path, cell):
    kept = tmp_path / "kept"
    kept.write_bytes(Version(3, {"discount": 10, "token": SECRET}).encode())
    cell.cut(seconds=3_600)
    try:
        async with Settings(Shop, PATH, cell=cell, keep=kept, timeout=0.1) as shop:
            assert shop.now.discount == 10
            assert SECRET not in kept.read_text()
    finally:
        cell.end_cuts()

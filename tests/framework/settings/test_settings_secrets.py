"""A secret that has reached the cell is erased once a class declares it, unless another release may read it."""

import asyncio
import json
import re
import shlex
from typing import Annotated

import pytest
from pydantic import BaseModel, Field, SecretStr

from _waiting import wait_until
from synod import UserError
from synod.client import ACL, PERM_ALL, PERM_READ
from synod.core.replica import digest_identity
from synod.framework.settings import _disk_cache
from synod.framework.settings._known_fields import plain_fields, store_fields
from synod.framework.settings._shape import ANY, ShapeNode
from synod.settings import Editor, Settings

PATH = "/settings/shop"
SECRET = "not-for-readers"
READ_ONLY = [ACL(PERM_ALL, "digest", digest_identity(b"admin:password").decode()), ACL(PERM_READ, "world", "anyone")]


class EarlierDatabase(BaseModel):
    host: str = "localhost"


class Database(EarlierDatabase):
    password: SecretStr = SecretStr("")


class Shop(BaseModel):
    discount: int = 0
    token: SecretStr = Field(SecretStr(""), alias="apiToken")
    database: Database = Database()
    replicas: list[Database] = []
    codes: list[SecretStr] = []
    keys: dict[str, Annotated[SecretStr, "key"] | None] = {}


class EarlierShop(BaseModel):
    discount: int = 0
    token: str = ""
    database: EarlierDatabase = EarlierDatabase()


class FirstShop(BaseModel):
    discount: int = 0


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
        ({"replicas": [{"password": SECRET}]}, ""),
        ({"codes": [SECRET, SECRET]}, ""),
        ({"keys": {"mail": SECRET}}, ""),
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


async def start(model, cell, **options):
    """Run an instance for a moment, and return its values."""
    async with Settings(model, PATH, cell=cell, timeout=60, **options) as settings:
        async with cell.connect() as client:
            await wait_until(lambda: client.children(f"{PATH}/instances"))
        return settings.now


async def run_advice(editor, caplog):
    """Make the resets that the log names."""
    commands = set(re.findall(f"`synod settings set {PATH} (.*?)`", caplog.text))
    assert commands
    for words in map(shlex.split, commands):
        options = dict(zip(words[::2], words[1::2], strict=True))
        await editor.change({}, reset=(options["--reset"],), environment=options.get("--env", ""))


async def test_an_erased_secret_is_never_written_to_the_cache_file(cell, tmp_path, monkeypatch):
    written = []
    monkeypatch.setattr(_disk_cache, "_replace", lambda _, data: written.append(SECRET.encode() in data))
    async with cell.connect() as client:
        await Editor(client, PATH).change({"token": SECRET})
    await start(Shop, cell, keep=tmp_path / "kept")
    assert written == [False]


async def test_an_instance_of_one_environment_erases_nothing_of_another(cell):
    async with cell.connect() as client:
        await Editor(client, PATH).change({"token": SECRET}, environment="production")
    await start(Shop, cell, environment="staging")
    assert PATH in await stored_in(cell)
    await start(Shop, cell, environment="production")
    assert await stored_in(cell) == []


async def test_a_new_field_is_erased_although_other_classes_have_run(cell):
    await start(FirstShop, cell)
    async with cell.connect() as client:
        await Editor(client, PATH).change({"token": SECRET})
    await start(Shop, cell)
    assert await stored_in(cell) == []


@pytest.mark.parametrize(
    ("values", "kept"),
    [
        ({"database.host": "db", "database.password": SECRET}, {"/database/host": "db"}),
        ({"database": {"host": "db", "password": SECRET}}, {"database": {"host": "db"}}),
        ({"replicas": [{"host": "db", "password": SECRET}]}, {"replicas": [{"host": "db"}]}),
    ],
)
@pytest.mark.parametrize("is_automatic", [True, False])
async def test_the_plain_values_of_a_group_are_never_erased(cell, caplog, values, kept, is_automatic):
    async with cell.connect() as client:
        editor = Editor(client, PATH)
        await editor.change(values)
        if not is_automatic:
            await client.create(f"{PATH}/instances/gone")
            await client.delete(f"{PATH}/instances/gone")
        async with Settings(Shop, PATH, cell=cell, timeout=60) as shop:
            if not is_automatic:
                await wait_until(lambda: client.children(f"{PATH}/instances"))
                await run_advice(shop.editor, caplog)
        assert all(version.values == kept for version in (await editor.read(), (await editor.history())[-1]))
    assert await stored_in(cell) == []


async def test_a_release_that_adds_a_secret_to_a_group_can_be_rolled_back(cell, caplog):
    async with Settings(EarlierShop, PATH, cell=cell) as old:
        await old.change({"database.host": "db"})
    await start(Shop, cell)
    assert (await start(EarlierShop, cell)).database.host == "db"
    assert "secret" not in "".join(caplog.messages)


@pytest.mark.parametrize("environment", ["", "production"])
async def test_a_field_that_a_class_has_read_from_the_cell_stays_until_it_is_reset(cell, caplog, tmp_path, environment):
    """That class is neither running nor the last one that started. Meanwhile, other fields can be changed."""
    async with cell.connect() as client:
        editor = Editor(client, PATH)
        await editor.change({"token": SECRET}, environment=environment)
        for model in (EarlierShop, FirstShop, Shop, Shop):
            await start(model, cell, keep=tmp_path / "kept")
        assert SECRET in (tmp_path / "kept").read_text()  # for a rollback during an outage
        assert (await start(EarlierShop, cell, environment=environment)).token == SECRET
        async with Settings(Shop, PATH, cell=cell) as shop:
            await shop.change({"discount": 5})
            await run_advice(shop.editor, caplog)
    assert await stored_in(cell) == []


async def test_a_reset_erases_a_secret_only_in_its_environment(cell):
    async with Settings(EarlierShop, PATH, cell=cell) as old:
        await old.editor.change({"token": SECRET}, environment="staging")
        await old.editor.change({"token": "in use"})
    await start(Shop, cell)
    async with Settings(Shop, PATH, cell=cell) as shop:
        await shop.editor.change({}, reset=("token",), environment="staging")
    assert await stored_in(cell) == []
    assert (await start(EarlierShop, cell)).token == "in use"


async def test_a_reset_says_that_the_history_keeps_what_a_running_release_reads(cell, caplog):
    async with Settings(EarlierShop, PATH, cell=cell) as old, Settings(Shop, PATH, cell=cell) as new:
        await old.editor.change({"token": SECRET})
        await new.editor.change({}, reset=("token",))
        assert "repeat this reset" in caplog.text
        assert await stored_in(cell) != []
    async with Settings(Shop, PATH, cell=cell) as new:
        await new.editor.change({}, reset=("token",))
    assert await stored_in(cell) == []


async def test_a_version_with_a_secret_can_be_restored_after_the_advised_reset(cell, caplog):
    async with Settings(EarlierShop, PATH, cell=cell) as old:
        first = await old.editor.change({"token": SECRET, "discount": 5})
        await old.editor.change({"discount": 0}, reset=("token",))
    async with Settings(Shop, PATH, cell=cell) as shop:
        with pytest.raises(UserError, match=f"`synod settings set {PATH} --reset token`"):
            await shop.editor.back_to(first.version)
        await shop.editor.change({}, reset=("token",))
        assert (await shop.editor.back_to(first.version)).values == {"discount": 5}


async def test_a_secret_stays_if_an_earlier_synod_has_stored_the_fields(cell):
    """Before 0.12.0, an instance replaces the record with its own class, which says nothing about other classes."""
    await start(Shop, cell)
    async with cell.connect() as client:
        stored = json.loads((await client.get(f"{PATH}/fields"))[0])
        del stored["plain"]
        await client.set(f"{PATH}/fields", json.dumps(stored).encode())
        await Editor(client, PATH).change({"token": SECRET}, force=True)
    for _ in range(2):
        await start(Shop, cell)
    assert PATH in await stored_in(cell)


async def test_classes_that_start_together_are_all_recorded(cell):
    await start(FirstShop, cell)
    async with cell.connect() as client:
        shapes = [(ShapeNode("object", {name: ANY}),) for name in ("a", "b", "c")]
        await asyncio.gather(*(store_fields(client, PATH, shape, ()) for shape in shapes))
        assert await plain_fields(client, PATH) == {"discount", "a", "b", "c"}


async def test_a_secret_stays_if_an_acl_allows_instances_that_leave_no_record(cell):
    async with cell.connect(auth=[("digest", "admin:password")]) as admin:
        await Editor(admin, PATH).change({"token": SECRET})
        await admin.set_acl(PATH, READ_ONLY)
        try:
            async with Settings(Shop, PATH, cell=admin, timeout=60):
                assert PATH in await stored_in(cell)
        finally:
            await admin.delete(PATH, recursive=True)


async def test_an_instance_that_may_only_read_names_the_reset_that_erases_a_secret(cell, caplog):
    async with cell.connect(auth=[("digest", "admin:password")]) as admin:
        await Editor(admin, PATH).change({"token": SECRET})
        await admin.set_acl(PATH, READ_ONLY)
        await Editor(admin, PATH).change({"discount": 10})
        try:
            await admin.create(f"{PATH}/fields")
            async with Settings(Shop, PATH, cell=cell, timeout=60) as shop:
                assert shop.now.discount == 10
                assert f"`synod settings set {PATH} --reset token`" in caplog.text
                await wait_until(lambda: admin.children(f"{PATH}/instances"))
                await Editor(admin, PATH).change({}, reset=("token",))
                assert await stored_in(cell) == []
        finally:
            await admin.delete(PATH, recursive=True)


type Hidden[T = SecretStr] = T | None


async def test_a_secret_behind_the_default_of_a_generic_alias_is_not_published(cell):
    class Mail(BaseModel):
        password: Hidden = None

    async with Settings(Mail, PATH, cell=cell) as settings:
        with pytest.raises(UserError, match="password is a secret"):
            await settings.change({"password": SECRET}, why="a test")

"""Routes, functions, imports and lookups agree on a key, and a change of types never hides stored state."""

import json
import re
import sys
from datetime import date, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated
from uuid import UUID

import pytest
from fastapi import FastAPI, Path
from pydantic import AfterValidator
from starlette.testclient import TestClient

import synod
from framework.state.location.keys_world import ID, add_one, called, imported, posted
from framework.state.state_commands import run as command
from framework.state.state_databases import server, url  # noqa: F401 -- fixtures
from synod.framework.state.location import LocatedStore
from synod.framework.state.postgres import _postgres_tables

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("synod_cell")]

Lower = Annotated[str, AfterValidator(str.lower)]
Title = Annotated[str, AfterValidator(str.title)]


def release(kind=str, *, key="/items/{sku}", function=None, argument=str):
    api = FastAPI()

    @api.post(key)
    async def route(sku: kind):
        return add_one()

    async def add(sku: argument):
        return add_one()

    client = TestClient(synod.Service("shop", api, key=key, state=True, atomic=False))
    client.add = function and client.app.writes(key=function)(add)
    return client


def import_again(monkeypatch, client, edit=str):
    monkeypatch.setitem(sys.modules, "next_release", SimpleNamespace(app=client.app))
    monkeypatch.setattr(sys, "path", [*sys.path])
    lines = command("state", "shop", "--export").stdout
    command("state", "shop", "--delete", "--yes")
    command("state", "shop", "--import", "-", "--app", "next_release:app", stdin=edit(lines))


@pytest.mark.parametrize(
    ("sku", "change"), [(ID.hex, {"kind": UUID}), ("ann", {"kind": Title}), ("05", {"function": "/items/{sku:int}"})]
)
def test_a_new_type_does_not_start_until_the_keys_are_respelled(monkeypatch, sku, change):
    posted(release(), f"/items/{sku}")
    for _ in range(2):  # a refusal records nothing
        with pytest.raises(synod.UserError, match=f"hide stored keys such as '/items/{sku}'.*--app"):
            posted(release(**change), "/")
    import_again(monkeypatch, release(**change))
    assert posted(release(**change), f"/items/{sku}") == 2


@pytest.mark.parametrize(("old", "new", "sku"), [(UUID, str, ID.hex), (Lower, str, "Ann"), (str, int, "abc")])
def test_a_removed_or_narrower_type_must_be_accepted(old, new, sku):
    posted(release(old), f"/items/{sku}")
    with pytest.raises(synod.UserError, match="hide stored keys") as refusal:
        posted(release(new), "/")
    command(*re.search("`synod (.*)`", str(refusal.value))[1].split())
    assert posted(release(new), "/items/1") == 1


def test_harmless_changes_start_and_a_restart_reads_no_keys(monkeypatch):
    for count, kind in enumerate([str, int, Annotated[int, Path(gt=3, lt=9)], Decimal], 1):
        assert posted(release(kind), "/items/5") == count
    monkeypatch.delattr(LocatedStore, "keys")
    assert posted(release(Decimal), "/items/05") == 5


def test_import_and_lookup_use_the_recorded_types():
    posted(release(UUID), "/")
    assert "are both the key" in imported(f"/items/{ID}", f"/items/{ID.hex}", code=2)
    assert f"/items/{ID}" in imported(f"/items/{ID.hex.upper()}")
    assert posted(release(UUID), f"/items/{ID}") == 8
    assert json.loads(command("state", "shop", f"/items/{ID.hex}").stdout) == {"stock": 8}
    assert "look percent-encoded" in imported("/items/a%40b")


def test_the_next_start_checks_keys_that_an_import_could_not_spell(caplog):
    imported("/items/ann")
    with pytest.raises(synod.UserError, match="spell that key '/items/Ann'"):
        posted(release(Title), "/")
    command("state", "shop", "--delete", "--yes")
    posted(release(Title), "/")
    imported("/items/ann")
    assert posted(release(Title), "/items/bob") == 1  # this release is unchanged
    assert "cannot reach, such as '/items/ann'" in caplog.text


def test_a_key_that_was_already_hidden_is_only_a_warning(caplog):
    posted(release(), "/items/007")
    command("rm", "/state/shop/types")  # 0.3.0 records only the shapes
    assert posted(release(int), "/items/7") == 1
    imported("/items/8")
    assert posted(release(int), "/items/7") == 2
    assert posted(release(Decimal), "/items/7") == 3
    assert caplog.text.count("cannot reach, such as '/items/007'") == 3


def routes(*keys, state=True):
    api = FastAPI()
    for key in keys:
        api.post(key)(lambda sku: add_one())
    return TestClient(synod.Service("shop", api, key=keys, state=state))


@pytest.mark.parametrize("store", ["cell", pytest.param("url", marks=pytest.mark.requires("postgres"))])
def test_a_release_lists_only_the_keys_of_the_routes_that_it_changes(request, monkeypatch, store):
    state, items = store == "cell" or request.getfixturevalue(store), "/items/{sku:int}"
    listed, keys = [], LocatedStore.keys

    async def noted(store, prefix):
        listed.append(prefix)
        async for page in keys(store, prefix):
            listed.extend(page)
            yield page

    def start(*templates, path="/"):
        listed.clear()
        posted(routes(*templates, state=state), path)
        return listed

    monkeypatch.setattr(LocatedStore, "keys", noted)
    monkeypatch.delattr(LocatedStore, "pages")
    monkeypatch.setattr(_postgres_tables, "_SEARCHED_MAX", 1)
    start(items, path="/items/1")
    assert start(items, "/coupons/{sku:int}", "/items/{sku:int}/parts/all", path="/coupons/2") == []
    assert start(items, "/coupons/{sku:float}", "/items/{sku:int}/parts/all") == ["/coupons", "/coupons/2"]
    assert start(items, "/items/{sku:int}/parts/all") == ["/coupons", "/coupons/2"]


def test_a_new_route_that_takes_over_stored_keys_is_checked():
    posted(routes("/items/{sku:path}"), "/items/05")
    with pytest.raises(synod.UserError, match="hide stored keys such as '/items/05'"):
        posted(routes("/items/{sku:int}"), "/")


def test_a_function_keeps_its_escaped_slashes_until_they_are_renamed(monkeypatch):
    path = "/items/{sku:path}"
    with pytest.raises(synod.UserError, match=r"a function escapes slashes.*sku:path.*sku:str"):
        called(release(key=path, function="/items/{sku}"), "a/b")
    assert called(release(key=path, function="/items/{sku:str}"), "a/b") == 1
    assert called(release(key=path, function="/items/{sku:str}"), "a%2Fb") == 2
    command("rm", "/state/shop/types")  # 0.3.0 records only the shapes
    with pytest.raises(synod.UserError, match="such as '/items/a%2Fb'"):
        posted(release(key=path, function=path), "/")
    import_again(monkeypatch, release(key=path, function=path), lambda lines: lines.replace("%2F", "/"))
    assert called(release(key=path, function=path), "a%2Fb") == 1
    assert called(release(key=path, function=path), "a/b") == 3
    assert posted(release(key=path, function=path), "/items/a/b") == 4


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (ID, str(ID)),
        (Decimal("1.50"), "1.5"),
        (date(2027, 1, 2), "2027-01-02"),
        (datetime.fromisoformat("2027-01-02T03:00+01:00"), "2027-01-02T02:00:00Z"),
        (1.0, "1.0"),  # as 0.3.0 has stored it
    ],
)
def test_the_key_of_an_argument(value, text):
    called(release(function="/items/{sku}", argument=type(value)), value)
    assert json.loads(command("state", "shop", "--export").stdout)["key"] == f"/items/{text}"


def test_an_argument_must_match_the_type_in_the_key():
    with pytest.raises(synod.UserError, match=r"'abc' does not match \{sku:int\}"):
        called(release(function="/items/{sku:int}"), "abc")


async def test_a_script_with_other_types_is_refused_or_warned(caplog):
    async with release(int).app:
        for script in (release(str), release(UUID), release(int, key="/items/{sku:path}")):
            with pytest.raises(synod.UserError, match="other parameter types"):
                async with script.app.connect():
                    pass
        async with release(int).app.connect():
            assert "may spell the key" not in caplog.text
    async with release(Title).app, release(str).app.connect():
        assert "may spell the key" in caplog.text

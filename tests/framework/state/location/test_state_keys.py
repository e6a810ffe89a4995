"""Keys that change between releases, are misspelled, or are imported: state must not become unreachable unnoticed."""

# ruff: noqa: F401 -- imported fixtures

import os
import subprocess
import sys
from pathlib import Path

import pytest
from fastapi import FastAPI
from starlette.testclient import TestClient

import synod
from _docs import example, page
from framework.state.location.keys_world import add_one, imported, posted
from framework.state.state_databases import server, url
from synod.framework.state.location import LocatedStore, pattern_of

pytestmark = pytest.mark.slow

ITEMS, PRODUCTS, CARTS = "/items/{sku}", "/products/{sku}", "/carts/{sku}"


def release(*keys, function=None, state=True):
    api = FastAPI()

    async def add(sku: str):
        return add_one()

    for key in keys:
        api.post(key)(lambda sku: add_one())
    service = synod.Service("shop", api, key=keys, state=state, atomic=False)
    if function:
        service.writes(key=function)(add)
    return TestClient(service)


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("store", ["cell", pytest.param("url", marks=pytest.mark.requires("postgres"))])
def test_a_release_that_renames_stored_keys_does_not_start(synod_cell, request, store):
    state = store == "cell" or request.getfixturevalue(store)
    key = "/api/v1/items/{sku}"
    assert posted(release(key, state=state), "/api/v1/items/7") == 1
    for _ in range(2):  # a refusal records nothing
        with pytest.raises(
            synod.UserError, match=r"from /api/v1/items/\{\} to /items/\{\}.*'/api/v1/items/7'.*--export"
        ):
            posted(release(key, function=ITEMS, state=state), "/api/v1/items/7")
    assert posted(release(key, state=state), "/api/v1/items/7") == 2


def test_a_removed_key_is_a_warning_and_other_changes_are_silent(synod_cell, caplog, monkeypatch):
    posted(release(PRODUCTS), "/health")
    posted(release(ITEMS), "/items/a")  # renames a key that has no state
    with monkeypatch.context() as patch:
        patch.delattr(LocatedStore, "keys")  # adding a key needs no scan
        posted(release(ITEMS, CARTS), "/carts/a")
    assert "no longer has the key" not in caplog.text
    assert posted(release(ITEMS), "/items/a") == 2
    assert "no longer has the key /carts/{}, so no request can reach stored keys such as '/carts/a'" in caplog.text
    assert posted(release("/items/{sku:path}"), "/items/a") == 3  # the new shape covers the old keys


def test_a_rollback_only_warns_of_the_keys_that_it_loses(synod_cell, caplog):
    posted(release(ITEMS), "/health")
    posted(release(PRODUCTS), "/products/a")
    posted(release(ITEMS), "/items/a")
    assert "no longer has the key /products/{}" in caplog.text


def test_a_rename_is_refused_if_it_returns_after_its_rollback_or_undoes_an_import(synod_cell):
    for key in ITEMS, PRODUCTS:
        posted(release(key), "/health")
    posted(release(ITEMS), "/items/a")
    with pytest.raises(synod.UserError, match="have changed"):
        posted(release(PRODUCTS), "/health")
    posted(release(ITEMS, CARTS), "/health")
    imported("/products/a")
    posted(release(PRODUCTS), "/health")
    with pytest.raises(synod.UserError, match="have changed"):
        posted(release(ITEMS, CARTS), "/health")


def test_the_guide_renames_keys(synod_cell, tmp_path, caplog):
    posted(release(ITEMS), "/items/a")
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    steps = "".join(example(page("operations/records"), name) for name in ("rename-edit", "rename-import"))
    environment = {**os.environ, "PATH": path, "SYNOD_CELL": synod_cell.hosts}
    subprocess.run(["sh", "-ec", steps], cwd=tmp_path, env=environment, check=True, timeout=120)
    assert posted(release(PRODUCTS), "/products/a") == 2
    assert "no longer has the key" not in caplog.text


def test_an_import_warns_of_unknown_keys_and_allows_their_release(synod_cell):
    posted(release(ITEMS), "/items/a")
    assert not imported("/items/b")
    assert "matches 1 of the imported keys, such as '/products/a'" in imported("/items/b", "/products/a")
    assert posted(release(PRODUCTS), "/products/a") == 8


def test_an_import_refuses_keys_that_no_request_can_have(synod_cell):
    keys = "/items/a", "items/a", "/items/a/", "/items//a", ""
    refusal = imported(*keys, code=2)
    assert "4 invalid lines. Nothing was imported" in refusal
    assert "line 2: no request can have the key 'items/a'" in refusal
    imported(*keys, name="system:orders")


def test_shapes_match_whole_keys():
    matches = pattern_of(["/a.b/{}", "/files/{path}", "/posts/{}:like"]).fullmatch
    assert all(map(matches, ["/a.b/1", "/files", "/files/x/\ny", "/posts/1:like"]))
    assert not any(map(matches, ["/axb/1", "/a.b/1/2", "/filesx", "/posts/1"]))


@pytest.mark.parametrize("function", ["/item/{sku}", "/itmes/{sku}"])
def test_a_misspelled_key_of_a_function_is_refused_until_it_is_listed(synod_cell, function):
    with pytest.raises(synod.UserError, match=f"the key {function} of a function resembles the key {ITEMS}"):
        posted(release(ITEMS, function=function), "/items/a")
    assert posted(release(ITEMS, function, function=function), "/items/a") == 1


@pytest.mark.parametrize("function", [ITEMS, CARTS])
def test_the_same_key_or_a_different_one_is_no_misspelling(synod_cell, function):
    assert posted(release(ITEMS, function=function), "/items/a") == 1

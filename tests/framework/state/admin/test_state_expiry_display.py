"""`synod state NAME KEY` says when a key expires, on each store, and prints only the state on standard output."""

# ruff: noqa: F401 -- imported fixtures

import re
import time
from datetime import datetime

import pytest
from fastapi import FastAPI
from pydantic import BaseModel
from starlette.testclient import TestClient

import synod
from _peers import JVM, ZooKeeper
from framework.state.state_commands import run
from framework.state.state_databases import server, url
from framework.state.state_stores import needing

pytestmark = pytest.mark.slow


@pytest.fixture(params=["cell", needing("zookeeper"), needing("postgres")])
def store(request, synod_cell, tmp_path, monkeypatch):
    """The options of a program, and those of the command."""
    if request.param == "zookeeper":
        with ZooKeeper(tmp_path, 1, jvm=(*JVM, "-Dzookeeper.extendedTypesEnabled=true")) as ensemble:
            yield {"cell": ensemble.hosts}, ("--cell", ensemble.hosts)
    elif request.param == "postgres":
        yield {"state": (url := request.getfixturevalue("url"))}, ("--database", url)
    else:
        yield {}, ()


def end_in(message):
    return datetime.fromisoformat(re.search(r"expires [a-z ]+ (.{19}) UTC", message)[1] + "Z").timestamp()


class Hold(BaseModel):
    id: int


def test_a_record_shows_its_expiry(store):
    options, words = store
    app = synod.Service("shop", FastAPI(), **options)
    holds, sales = app.table("/holds/{id}", Hold, ttl_s=3600), app.table("/sales/{id}", Hold)

    @app.transaction
    def add():
        holds.blocking.add(Hold(id=1))
        sales.blocking.add(Hold(id=1))

    before = time.time()
    with TestClient(app):
        add()
    after = time.time()
    for flags in ((), ("--json",)):
        held, sold = (run("state", "shop", key, *flags, *words) for key in ("/holds/1", "/sales/1"))
        assert before - 1 <= end_in(held.stderr) - 3600 <= after
        assert (held.stdout, sold.stderr) == (sold.stdout, "")


def test_a_key_of_a_system_shows_its_expiry(store):
    options, words = store

    def node(request):
        synod.state()["value"] = 1

    before = time.time()
    with synod.DistributedSystem([node], state_ttl_s=3600, **{"state": True, **options}) as system:
        assert system.process_request(synod.Request("write", "held", 1))
    assert before - 1 <= end_in(run("state", "system:default", "held", *words).stderr) - 3600 <= time.time()


def test_a_key_that_has_outlived_its_time_by_the_wall_clock_shows_an_upper_bound(synod_cell):
    with synod.DistributedSystem(["a"]) as system:
        synod_cell.local.advance_clock(-86_400)
        system.write("held", 1, ttl_s=3600)
    before = time.time()
    message = run("state", "system:default", "held").stderr
    assert "no later than" in message
    assert before - 1 <= end_in(message) - 3600 <= time.time()

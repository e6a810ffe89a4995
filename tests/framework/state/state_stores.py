"""Fixtures that run a service on each kind of store. A test module imports the ones that it uses."""

import pytest

from _peers import JVM, ZooKeeper
from client.client_systems import unique_root
from framework.state.postgres.state_pgbouncer import pgbouncer
from synod.framework.service.instance import _instance
from synod.framework.shards import Ownership


@pytest.fixture(autouse=True)
def few_shards(monkeypatch):
    monkeypatch.setattr(_instance, "Ownership", lambda *given, **named: Ownership(*given, **named | {"count": 8}))


def needing(name, *programs):
    return pytest.param(name, marks=[pytest.mark.requires(name, *programs), pytest.mark.slow])


@pytest.fixture(scope="module")
def zookeeper(tmp_path_factory):
    jvm = (*JVM, "-Dzookeeper.enforceQuota=true")
    with ZooKeeper(tmp_path_factory.mktemp("zookeeper"), 1, tick_ms=1_000, jvm=jvm) as ensemble:
        yield ensemble.hosts


@pytest.fixture(params=["cell", needing("zookeeper"), needing("postgres"), needing("pgbouncer", "postgres")])
def options(request, synod_cell):
    if request.param == "cell":
        yield {}
    elif request.param == "zookeeper":
        yield {"cell": request.getfixturevalue("zookeeper") + unique_root()}
    elif request.param == "postgres":
        yield {"state": request.getfixturevalue("url")}
    else:
        request.getfixturevalue("url")
        with pgbouncer(request.getfixturevalue("server"), pool_mode="transaction") as port:
            yield {"state": f"postgresql://postgres@127.0.0.1:{port}/postgres"}


in_znodes = pytest.mark.parametrize("options", ["cell", needing("zookeeper")], indirect=True)

"""Services, jobs, settings and rate limits work on Apache ZooKeeper, below a chroot that keeps environments apart."""

import asyncio
from functools import partial

import httpx
import pytest
from fastapi import FastAPI
from pydantic import BaseModel

import synod
from _cells import synod as typed
from _waiting import PATIENCE_S, wait_until
from client.client_systems import shared, unique_root
from synod.framework.shards import Ownership

pytestmark = pytest.mark.requires("zookeeper")


@pytest.fixture(scope="session")
def ensemble(tmp_path_factory):
    """The ZooKeeper server that the tests of other packages use as well."""
    with shared("zookeeper", tmp_path_factory.mktemp("zookeeper")) as hosts:
        yield hosts


@pytest.fixture
def team(ensemble):
    """A chroot that does not exist yet."""
    return ensemble + unique_root()


async def test_a_service_loses_no_update_when_an_instance_leaves(team, monkeypatch):
    """Writes to one key run one at a time, whichever instance receives them, and `Transport` finds the owner."""
    monkeypatch.setenv("SYNOD_SESSION_TIMEOUT_MS", "20000")
    monkeypatch.setattr("synod.framework.service.instance._instance.Ownership", partial(Ownership, count=8))
    api, stock = FastAPI(), dict.fromkeys("abc", 0)

    @api.post("/items/{sku}")
    async def add(sku: str) -> None:
        before = stock[sku]
        await asyncio.sleep(0.001)  # an overlapping write would be lost here
        stock[sku] = before + 1

    async def add_to_all(*clients: httpx.AsyncClient) -> None:
        posts = [client.post(f"http://shop/items/{sku}") for client in clients for sku in "abcabc"]
        assert {response.status_code for response in await asyncio.gather(*posts)} == {200}

    first, second = (synod.Service("shop", api, key="/items/{sku}", cell=f"{team}/prod") for _ in range(2))
    async with (
        first,
        synod.connect(f"{team}/prod") as cell,
        httpx.AsyncClient(transport=httpx.ASGITransport(first)) as to_first,
        httpx.AsyncClient(transport=synod.Transport(cell, http=httpx), timeout=PATIENCE_S) as to_owner,
    ):
        async with second, httpx.AsyncClient(transport=httpx.ASGITransport(second)) as to_second:
            await add_to_all(to_first, to_second, to_owner)
        await add_to_all(to_first, to_owner)
        async with synod.connect(team) as above:
            assert len(await above.children("/prod/shards/shop/instances")) == 1
    assert stock == dict.fromkeys("abc", 10)


async def test_a_migration_runs_once_in_each_environment(team):
    """Staging's run does not make production skip its own. `synod jobs` reads the same records."""
    runs = []
    for environment in ("staging", "prod", "prod"):
        migrate = synod.once(name="migrate", revision="7")(lambda name=environment: runs.append(name))
        async with synod.Jobs("shop", migrate, cell=f"{team}/{environment}"):
            pass
    assert runs == ["staging", "prod"]
    assert "migrate" in (await asyncio.to_thread(typed, "jobs", cell=f"{team}/prod")).stdout


async def test_a_scheduled_run_is_claimed_once_in_each_environment(team):
    """Two processes of production compete for the run, and staging does not."""
    async with synod.connect(f"{team}/prod") as one, synod.connect(f"{team}/prod") as two:
        async with synod.connect(f"{team}/staging") as staging:
            claims = [await cell.claim("/jobs/shop/report", due=1_800_000_000) for cell in (one, two, staging)]
        assert [claim is not None for claim in claims] == [True, False, True]


class Shop(BaseModel):
    discount: int = 0


async def test_a_setting_changes_in_one_environment(team):
    """The command and the running application agree on the znode."""
    prod, staging = (synod.Settings(Shop, "/settings/shop", cell=f"{team}/{name}") for name in ("prod", "staging"))
    async with prod, staging:
        done = await asyncio.to_thread(typed, "settings", "set", "/settings/shop", "discount=10", cell=f"{team}/prod")
        assert done.returncode == 0, done.stderr
        await wait_until(lambda: prod.now.discount == 10, "the new value")
        assert staging.now.discount == 0


async def test_each_environment_has_its_own_rate_limit(team):
    """Under one znode, the lower rate would apply to both."""
    async with synod.connect(f"{team}/prod") as prod, synod.connect(f"{team}/staging") as staging:
        async with asyncio.timeout(PATIENCE_S):
            for cell, rate in ((prod, 1_000), (staging, 500)):
                await cell.limit("/limits/mail", rate=rate).take()
        assert (await prod.get("/limits/mail"))[0] != (await staging.get("/limits/mail"))[0]

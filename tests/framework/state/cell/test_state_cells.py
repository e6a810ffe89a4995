"""State in each kind of cell: replicated, with TLS, with a chroot, temporary, and Apache ZooKeeper."""

# ruff: noqa: F401 -- imported fixtures

import asyncio
import signal
import subprocess
import sys
from types import SimpleNamespace

import httpx2
import pytest
from bench.peers import free_ports

import _tls
import synod
from _cells import SETTINGS, RealCell, clean_environment, paused
from _forks import started
from _peers import JVM, ZooKeeper
from client.client_systems import shared, unique_root, wait_until
from framework.state.state_stores import few_shards
from framework.state.state_world import once, problem, serving, shop
from synod.base import Unimplemented
from synod.formats.state import Layout
from synod.framework.state.cell import Quotas
from synod.framework.state.cell._cell_store import CellStore

SERVICE = shop()
"""Defined once, as an application's module does."""


async def exercise(writer, reader):
    """Writes through both clients are applied once, and each is visible through the other client immediately."""
    for number in range(1, 5):
        for sku in "abcd":
            assert (await writer.post(f"/items/{sku}", headers=once(str(number)))).json() == {"stock": number}
            assert (await reader.get(f"/items/{sku}")).json() == {"stock": number}
            assert (await reader.post(f"/items/{sku}", headers=once(str(number)))).json() == {"stock": number}
        writer, reader = reader, writer
    await asyncio.gather(*(client.post("/items/a") for client in (writer, reader) * 10))
    assert (await reader.get("/items/a")).json() == {"stock": 24}
    await writer.delete("/items/a")
    assert (await reader.get("/items/a")).json() == {}


async def check_quota(service, client):
    await Quotas(service.cell).change(Layout("shop").keys, entries_max=3, size_max=10_000)
    assert problem(await client.post("/items/new")) == (507, "no")
    assert (await client.get("/items/new")).json() == {}


@pytest.mark.slow
async def test_instances_on_different_replicas_never_read_stale_state(tmp_path):
    """Even if the replicas serve other reads from their own copy, and even without a majority."""
    with RealCell(tmp_path, settings={**SETTINGS, "reads": '"sequential"'}) as cell:
        one, other = (shop(cell=f"127.0.0.1:{port}", fenced=True) for port in cell.ports[:2])
        async with serving(one) as first, serving(other) as second:
            await exercise(first, second)
            with paused(cell, 1, 2):
                assert problem(await first.get("/items/b")) == (503, "no")
                assert (await first.get("/health")).status_code == 200


async def test_chroots_have_separate_state_and_quotas(synod_cell):
    staging = shop(cell=f"{synod_cell.hosts}/env/staging")
    async with serving(staging) as client, serving(shop()) as production:
        await exercise(client, client)
        await check_quota(staging, client)
        assert [(await production.post(f"/items/{sku}")).json() for sku in "abcde"] == [{"stock": 1}] * 5


async def test_an_ordinary_user_of_a_cell_with_tls_has_state_and_quotas(tmp_path, monkeypatch, caplog):
    files = _tls.user_files(tmp_path / "user")
    for name in ("ca", "cert", "key"):
        monkeypatch.setenv(f"SYNOD_{name.upper()}", str(getattr(files, name)))
    async with _tls.serving(tmp_path, alone=True) as server:
        service = shop(cell=f"127.0.0.1:{server.config.client.port}")
        async with serving(service) as client:
            await exercise(client, client)
            await check_quota(service, client)
    assert "has no quota" not in caplog.text


@pytest.mark.thorough
@pytest.mark.requires("zookeeper")
async def test_zookeeper_with_its_defaults_has_state_and_names_what_it_lacks(tmp_path, caplog):
    with shared("zookeeper", tmp_path) as hosts:
        cell = hosts + unique_root()
        async with serving(shop(cell=cell)) as first, serving(shop(cell=cell)) as second:
            await exercise(first, second)
        assert "extendedTypesEnabled=true" in caplog.text
        with pytest.raises(synod.UserError, match="extendedTypesEnabled=true"):
            await shop(cell=cell, state_ttl_s=60).start()


@pytest.mark.thorough
@pytest.mark.requires("zookeeper")
async def test_zookeeper_with_its_options_has_expiry_and_quotas(tmp_path):
    options = (
        "zookeeper.extendedTypesEnabled=true",
        "zookeeper.enforceQuota=true",
        "znode.container.checkIntervalMs=200",
    )
    with ZooKeeper(tmp_path, 1, tick_ms=1_000, jvm=(*JVM, *(f"-D{option}" for option in options))) as zookeeper:
        async with serving(service := shop(cell=zookeeper.hosts)) as client:
            await exercise(client, client)
            await check_quota(service, client)
        async with serving(service := shop(name="brief", cell=zookeeper.hosts, state_ttl_s=1)) as client:
            assert (await client.post("/items/a")).json() == {"stock": 1}

            async def has_expired():
                return not await service.state_of("/items/a")

            await wait_until(has_expired, "the expiry")


@pytest.mark.usefixtures("synod_cell")
@pytest.mark.parametrize("_test", range(2))
async def test_the_fixture_gives_each_test_empty_state_without_a_warning(_test, caplog):
    async with serving(SERVICE) as client:
        assert (await client.post("/items/a", headers=once())).headers.get("idempotent-replayed") is None
        assert (await client.post("/items/a")).json() == {"stock": 2}
    assert "temporary" not in caplog.text


async def test_the_cell_named_local_is_reported_as_temporary(caplog):
    async with shop(cell="local"):
        assert "the data is lost when the service stops" in caplog.text


RELOADED = """
import os, fastapi, synod

api = fastapi.FastAPI()
api.get("/pid")(lambda: os.getpid())

@api.post("/items/{sku}")
def restock():
    synod.state()["stock"] = synod.state().get("stock", 0) + 1
    return synod.state()

app = synod.Service("shop", api, key="/items/{sku}", state=True)
"""


@pytest.mark.thorough
async def test_the_private_cell_of_synod_run_is_reported_as_temporary_and_outlives_a_reload(tmp_path):
    (tmp_path / "app.py").write_text(RELOADED)
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "synod", "run", "app:app", "--reload", "--port", str(port)]
    environment = clean_environment(PYTHONUNBUFFERED="1")
    with (
        (tmp_path / "output.log").open("wb") as log,
        started(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=log) as running,
    ):
        try:
            assert running.stdout.readline().startswith(b"1 instance")
            limits = httpx2.Limits(max_keepalive_connections=0)
            async with httpx2.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=60, limits=limits) as client:
                assert (await client.post("/items/a")).json() == {"stock": 1}
                pid = (await client.get("/pid")).json()
                with (tmp_path / "app.py").open("a") as file:
                    file.write("# changed\n")

                async def has_reloaded():
                    await asyncio.sleep(0.1)
                    try:
                        return (await client.get("/pid")).json() != pid
                    except httpx2.TransportError:
                        return False

                await wait_until(has_reloaded, "the reload")
                assert (await client.post("/items/a")).json() == {"stock": 2}
        finally:
            running.send_signal(signal.SIGTERM)
    assert "the data is lost when `synod run` exits" in (tmp_path / "output.log").read_text()


async def test_a_cell_below_its_feature_level_is_not_taken_for_zookeeper(caplog):
    async def create(*_, **__):
        raise Unimplemented("no time to live")

    layout = SimpleNamespace(root="/state/shop", name="shop")
    await CellStore._check_expiry(SimpleNamespace(cell=SimpleNamespace(create=create), layout=layout, ttl_ms=None))
    assert "A synod cell has them once all its members have connected" in caplog.text

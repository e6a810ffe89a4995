"""Tests of an application pass in any order, whether or not they run its lifespan."""

import asyncio

import httpx2
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

import synod
from synod.testing import CellFixture

pytestmark = pytest.mark.abandons_sockets  # a test client without a lifespan closes the event loop under its instance


def shop(name: str, cell: str | None) -> synod.Service:
    api = FastAPI()

    @api.put("/items/{sku}")
    async def put(sku: str) -> int:
        return service.cell.session_id

    service = synod.Service(name, api, key="/items/{sku}", cell=cell)
    return service


def session_of(client: TestClient) -> int:
    """Write, and return the session of the instance that has run the write."""
    return client.put("/items/5").raise_for_status().json()


async def put(service: synod.Service) -> httpx2.Response:
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(service), base_url="http://shop") as http:
        return await http.put("/items/5")


@pytest.mark.parametrize("is_local", [False, True])
def test_clients_with_and_without_a_lifespan_take_turns(local_hosts, unique, is_local):
    service = shop(unique, "local" if is_local else local_hosts)
    for _ in range(2):
        without = session_of(TestClient(service))
        assert session_of(TestClient(service)) == without
        with TestClient(service) as client:
            assert session_of(client)
            assert client.portal.call(service.cell.exists, "/")


async def test_a_request_joins_again_on_the_event_loop_of_an_ended_lifespan(local_hosts, unique):
    """Test suites with one event loop for all tests do this."""
    service = shop(unique, local_hosts)
    messages: asyncio.Queue[dict] = asyncio.Queue()
    for kind in ("startup", "shutdown"):
        messages.put_nowait({"type": f"lifespan.{kind}"})
    await service({"type": "lifespan", "state": {}}, messages.get, asyncio.Queue().put)
    assert (await put(service)).status_code == 200
    await service.close()


async def test_a_closed_service_does_not_join_again_while_its_server_goes_on(local_hosts, unique):
    service = shop(unique, local_hosts)
    await service.start()
    await service.close()
    response = await put(service)
    assert (response.status_code, response.headers["synod-applied"]) == (503, "no")


def test_the_second_of_two_open_clients_does_not_end_the_instance(local_hosts, unique):
    service = shop(unique, local_hosts)
    with TestClient(service) as alice:
        with TestClient(service) as bob:
            shared = session_of(bob)
        assert session_of(alice) == shared


def test_an_application_factory_does_not_wait_for_the_session_of_the_last_test(local_hosts, unique, monkeypatch):
    monkeypatch.setenv("SYNOD_SESSION_TIMEOUT_MS", "60000")
    first, second = shop(unique, local_hosts), shop(unique, local_hosts)
    sessions = [session_of(TestClient(service)) for service in (first, second, first)]
    assert len(set(sessions)) == 3
    asyncio.run(first.close())


def test_an_instance_does_not_outlive_the_cell_of_its_test(unique):
    service = shop(unique, None)
    for _ in range(2):
        with CellFixture() as cell:
            assert session_of(TestClient(service))
            assert len(cell.connect_blocking().children(f"/shards/{unique}/instances")) == 1
    asyncio.run(service.close())

"""The health check of an instance that has lost the cell."""

import httpx2
import pytest
from fastapi import FastAPI

import synod
from client.client_systems import wait_until


@pytest.mark.parametrize(("state", "status"), [(True, 503), (False, 200)])
async def test_a_fenced_instance_needs_the_cell_only_for_state(synod_cell, unique, state, status):
    """A load balancer must leave out a partitioned machine that would reject every request with a key."""
    api = FastAPI()
    api.post("/items/{sku}")(lambda sku: sku)
    service = synod.Service(unique, api, key="/items/{sku}", state=state, fenced=True, session_timeout_ms=10_000)
    async with service, httpx2.AsyncClient(transport=httpx2.ASGITransport(service), base_url="http://shop") as http:
        instance = service._instance
        await wait_until(lambda: instance.is_ready, "the start")
        synod_cell.cut(seconds=600)
        await wait_until(lambda: instance.cell.now() >= instance.cell.lease_deadline, "the end of the lease")
        response = await http.get("/.synod/ready")
        synod_cell.cut(seconds=0)
        assert response.status_code == status
        await wait_until(lambda: instance.cell.state == "connected" and instance.is_ready, "the reconnect")

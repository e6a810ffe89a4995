"""A message names the route of a request on tables, which has no key to show."""

import asyncio
from dataclasses import dataclass

import httpx2
import pytest
from fastapi import FastAPI

import synod


@dataclass
class Order:
    id: int


@pytest.mark.usefixtures("synod_cell")
async def test_a_cancelled_request_is_named_by_its_route():
    api, errors = FastAPI(), []
    app = synod.Service("shop", api)
    app.table("/orders/{id}", Order)

    @api.post("/orders")
    async def order():
        run = synod.current_run()
        run.execution.cancel("its instance is shutting down")
        try:
            run.check()
        except synod.LockLost as error:
            errors.append(str(error))
        await asyncio.Event().wait()

    async with app, httpx2.AsyncClient(transport=httpx2.ASGITransport(app), base_url="http://shop") as http:
        response = await http.post("/orders")
    assert "the request POST /orders was cancelled" in response.text
    assert errors[0].startswith("the request POST /orders must stop")

"""What a program's retry loop, and a service that calls the workers, make of a handler's failure."""

import contextlib

import pytest
from fastapi import FastAPI
from fastapi.responses import RedirectResponse
from pydantic import BaseModel

import synod
from framework.state.state_world import serving
from synod import Request

pytestmark = pytest.mark.usefixtures("synod_cell")


class Setting(BaseModel):
    name: str
    value: str


async def count_and_parse(request, system):
    await system.update("runs", lambda runs: (runs or 0) + 1)
    return int(request.value)


@pytest.fixture
def open_system(local_hosts, unique):
    def open_system(handler):
        return synod.AsyncDistributedSystem(
            ["a"], local_hosts, namespace=unique, handler=handler, session_timeout_ms=40_000
        )

    return open_system


async def test_a_loop_that_retries_after_an_outage_does_not_repeat_a_failed_handler(open_system):
    async def send_with_retries(request):
        for _ in range(3):
            with contextlib.suppress(synod.NotApplied, synod.OutcomeUnknown):
                return await system.process_request(request)
        return None

    async with open_system(count_and_parse) as system:
        with pytest.raises(synod.HandlerFailed):
            await send_with_retries(Request("write", "k", "no number"))
        assert await system.read("runs") == 1


async def test_a_failure_behind_a_redirect_is_final_for_its_idempotency_key(open_system):
    """A service takes `HandlerFailed` for the application's own exception, and not for an outage."""
    api = FastAPI(exception_handlers={synod.HandlerFailed: lambda *_: RedirectResponse("/form", 303)})
    service = synod.Service("forms", api, state=True)
    service.table("/settings/{name}", Setting)

    @api.post("/form")
    async def submit():
        await system.process_request(Request("write", "k", "no number"))

    async with open_system(count_and_parse) as system, serving(service) as client:
        for _ in range(2):
            assert (await client.post("/form", headers={"Idempotency-Key": "first"})).status_code == 303
        assert await system.read("runs") == 1

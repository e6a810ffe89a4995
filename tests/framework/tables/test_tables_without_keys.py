"""A service with only tables has no keyed state, but works with the services and instances that have."""

# ruff: noqa: F401 -- an imported fixture

import itertools

import pytest
from fastapi import FastAPI, HTTPException

import synod
from _waiting import wait_until
from framework.service_kinds import Item, WithKeys, WithTables
from framework.state.state_stores import few_shards
from framework.state.state_world import once, problem, serving

pytestmark = pytest.mark.usefixtures("synod_cell")

NO_KEY = (
    "a route without a key or with @synod.creates() has no state, because no later request has its key. Give the route "
    "a key, as with key='/items/{id}'. Or change a resource by awaiting a function with @app.writes(key=...), or with a "
    "request to its own path."
)
NO_STATE = (
    "this code has no state. Pass state=True to synod.Service or DistributedSystem, and call synod.state() in a route "
    "that has a key, as with key='/items/{id}' (`synod routes` lists them). Elsewhere, read a key with `await "
    "app.state_of(key)`. In a test, call the Service itself, with the synod_cell fixture and an ASGI test client: "
    "Django's test client bypasses it."
)


async def test_the_functions_of_keyed_state_say_why_they_fail():
    api, errors = FastAPI(), {}
    items = WithTables(api)

    def use_state(place: str):
        for use in (synod.state, lambda: synod.state(Item), lambda: synod.set_state(Item(sku="a")), synod.renew_state):
            with pytest.raises(synod.UserError) as raised:
                use()
            errors.setdefault(place, set()).add(str(raised.value))

    @items.service.transaction
    async def transaction(place: str):
        use_state(place)

    task = items.service.task(use_state)
    api.api_route("/items/{sku}", methods=["GET", "PUT"])(use_state)

    @api.post("/items/{sku}")
    async def route():
        use_state("route")
        await transaction("joined")
        transaction.send("sent")
        task.send("task")

    async with serving(items.service) as client:
        await client.post("/items/a")
        await client.put("/items/a?place=thread")
        await client.get("/items/a?place=read")
        await transaction("direct")
        await items.service.run_calls()
    expected = dict.fromkeys(["route", "thread", "joined", "sent", "task"], NO_KEY)
    expected |= dict.fromkeys(["read", "direct"], NO_STATE)
    assert errors == {place: {text} for place, text in expected.items()}


@pytest.mark.parametrize("failure", ["status", "save"])
async def test_a_retry_does_not_repeat_the_keyed_function_of_another_service(failure):
    api, failures = FastAPI(), [failure]
    items, billing = WithTables(api), WithKeys(None, "billing")

    @billing.function
    async def charge(sku: str):
        return await billing.bump(sku)

    @api.post("/items/{sku}")
    async def buy():
        total = await charge("wallet")
        await items.bump()
        match failures and failures.pop():
            case "status":
                raise HTTPException(503)
            case "save":
                (await items.item())["invalid"] = object()
        return total

    async with billing.service, serving(items.service) as client:
        first = await client.post("/items/a", headers=once())
        assert first.status_code == 503 if failure == "status" else problem(first) == (500, "perhaps")
        assert (await items.values("a"), await billing.values(["wallet"])) == ([0], [1])
        assert [(await client.post("/items/a", headers=once(key))).json() for key in ("one", "one", "two")] == [1, 1, 2]
        assert (await items.values("a"), await billing.values(["wallet"])) == ([2], [2])


async def test_a_restart_does_not_repeat_the_keyed_function_of_another_service(synod_cell):
    api = FastAPI()
    items, billing = WithTables(api), WithKeys(None, "billing")

    @billing.function
    async def charge(sku: str):
        return await billing.bump(sku)

    @api.post("/items/{sku}")
    async def buy(sku: str):
        await items.bump(sku)
        return await charge("wallet")

    synod_cell.restart_transactions()
    async with billing.service, serving(items.service) as client:
        assert (await client.post("/items/a")).json() == 1


async def test_a_task_that_changes_nothing_runs_once():
    api, runs = FastAPI(), []
    items = WithTables(api)

    @items.service.task
    async def mail():
        assert not runs
        runs.append("mail")

    @api.post("/items/{sku}")
    async def order():
        mail.send_after(60)

    async with serving(items.service) as client:
        await client.post("/items/a")
        assert [await items.service.run_calls(within_s=120) for _ in range(2)] == [1, 0]
    assert runs == ["mail"]


async def test_a_task_that_is_retried_does_not_repeat_the_keyed_function_of_another_service():
    api, errors = FastAPI(), [ValueError()]
    items, billing = WithTables(api), WithKeys(None, "billing")
    charge = billing.declare_credit()

    @items.service.task
    async def bill():
        await charge("wallet")
        if errors:
            raise errors.pop()

    api.post("/items/{sku}")(lambda: bill.send_after(1000))
    async with billing.service, serving(items.service) as client:
        await client.post("/items/a")
        await items.service.run_calls(1000)
        assert (errors, await billing.values(["wallet"])) == ([], [1])


async def test_an_instance_with_only_tables_lends_a_key():
    """During a deploy, an instance with keyed functions borrows keys from their owner, which may be of the other release."""
    api = FastAPI()
    lender, borrower = WithTables(FastAPI(), fenced=True), WithTables(api, atomic=True, state=True)

    @borrower.service.writes(key="/items/{sku}")
    async def put(sku: str):
        synod.state().update(sku=sku, data={"n": synod.state().get("data", {"n": 0})["n"] + 1})

    @api.post("/restock")
    async def restock(sku: str):
        await put(sku)

    async with lender.service, serving(borrower.service) as client:
        directory, name = borrower.service._instance.ownership.directory, lender.service._instance.name
        await wait_until(lambda: len(directory.instances) == 2)
        sku = next(sku for sku in map(str, itertools.count()) if directory.owner_of(f"/items/{sku}").name == name)
        await lender.bump_in_stream(sku)
        for _ in range(2):  # the second request needs the key back
            assert (await client.post(f"/restock?sku={sku}")).status_code == 200
        assert await lender.values([sku]) == [3]

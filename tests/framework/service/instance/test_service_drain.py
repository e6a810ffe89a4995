"""An operator drains an instance: its entry has the weight 0 until the wish is taken back."""

import httpx2
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

import synod
from client.client_systems import expire, wait_until
from framework.service.service_world import client_of
from synod.client import ACL, PERM_ALL
from synod.framework.http.registry import service_path
from synod.framework.shards import DRAINS
from synod.service import Discovery, Registration

ADDRESS = "http://10.0.0.7:80"
ENTRY = "10.0.0.7%3A80"


def weights(discovery: Discovery) -> list[int]:
    return [endpoint.weight for endpoint in discovery.view]


async def test_an_instance_follows_the_wish_of_an_operator(hosts, unique):
    """It drains, whatever weight its program sets and through a new session, and comes back with the program's weight."""
    wish = f"{DRAINS}/{unique}/{ENTRY}"
    async with (
        client_of(hosts) as cell,
        client_of(hosts) as other,
        Discovery(other, unique) as discovery,
        Registration(cell, unique, ADDRESS, weight=30) as registration,
    ):
        await wait_until(lambda: weights(discovery) == [30], "the instance")
        await other.create(wish, makepath=True)
        await wait_until(lambda: weights(discovery) == [0], "the drain")
        await registration.set_weight(50)
        await expire(cell, hosts)

        async def is_back():
            stat = await other.exists(f"{service_path(unique)}/{ENTRY}")
            return stat is not None and stat.ephemeral_owner == cell.session_id

        await wait_until(is_back, "the entry of the new session")
        assert b'"weight":0' in (await other.get(f"{service_path(unique)}/{ENTRY}"))[0]
        await other.delete(wish)
        await wait_until(lambda: weights(discovery) == [50], "the end of the drain")


async def test_a_process_that_starts_again_takes_requests(hosts, unique):
    """The wish was for the process that has ended; the cell forgets it."""
    wish = f"{DRAINS}/{unique}/{ENTRY}"
    async with client_of(hosts) as cell, client_of(hosts) as other, Discovery(other, unique) as discovery:
        await other.create(wish, makepath=True)
        async with Registration(cell, unique, ADDRESS):
            await wait_until(lambda: weights(discovery) == [100], "the instance")
            assert await other.exists(wish) is None


async def test_no_other_worker_takes_a_drained_entry_over(hosts, unique):
    """Several processes serve one address. All follow the wish, also when the one that has the entry leaves."""
    wish = f"{DRAINS}/{unique}/{ENTRY}"
    async with (
        client_of(hosts) as one,
        client_of(hosts) as two,
        Discovery(one, unique) as discovery,
        Registration(one, unique, ADDRESS),
    ):
        newer = Registration(two, unique, ADDRESS)
        await newer.start()
        await one.create(wish, makepath=True)
        await wait_until(lambda: weights(discovery) == [0], "the drain")
        seen = {await two.exists(f"{service_path(unique)}/{ENTRY}") for _ in range(100)}
        assert len(seen) < 5, "the workers take the entry from each other"
        await newer.close()

        async def is_taken_over():
            stat = await one.exists(f"{service_path(unique)}/{ENTRY}")
            return stat is not None and stat.ephemeral_owner == one.session_id

        await wait_until(is_taken_over, "the entry of the worker that is left")
        assert b'"weight":0' in (await one.get(f"{service_path(unique)}/{ENTRY}"))[0]
        assert await one.exists(wish) is not None
        await one.delete(wish)
        await wait_until(lambda: weights(discovery) == [100], "the end of the drain")


async def test_a_hidden_wish_keeps_no_instance_from_starting(hosts, unique):
    """An access list that hides the wishes hides no instance."""
    async with client_of(hosts) as cell, client_of(hosts) as other:
        await other.add_auth("digest", "anna:secret")
        await other.ensure_path(f"{DRAINS}/{unique}")
        await other.create(f"{DRAINS}/{unique}/{ENTRY}", acl=[ACL(PERM_ALL, "auth", "")])
        async with Registration(cell, unique, ADDRESS):
            assert b'"weight":100' in (await other.get(f"{service_path(unique)}/{ENTRY}"))[0]


async def answer(_: Request) -> PlainTextResponse:
    return PlainTextResponse("done")


async def test_callers_and_load_balancers_leave_a_drained_service_instance_out(cell, local_hosts, unique):
    """While another one takes the requests. Without another one, it goes on with them."""
    app = Starlette(routes=[Route("/items/{sku}", answer, methods=["GET", "POST"])])
    first, second = (synod.Service(unique, app, key="/items/{sku}", cell=local_hosts) for _ in range(2))
    directory = f"/shards/{unique}/instances"
    async with (
        first,
        httpx2.AsyncClient(transport=httpx2.ASGITransport(first), base_url="http://outside") as outside,
        httpx2.AsyncClient(transport=synod.Transport(cell), timeout=60.0) as caller,
    ):
        (name,) = await cell.children(directory)
        await cell.create(f"{DRAINS}/{unique}/{name}", makepath=True)

        async def is_drained():
            return b'"weight":0' in (await cell.get(f"{directory}/{name}"))[0]

        await wait_until(is_drained, "the drain")
        assert (await outside.get("/.synod/ready")).status_code == 200
        assert (await caller.post(f"http://{unique}/items/1")).text == "done"
        async with second:

            async def is_left_out():
                return (await outside.get("/.synod/ready")).status_code == 503

            await wait_until(is_left_out, "the other instance")
            assert (await caller.get(f"http://{unique}/items/1")).text == "done"

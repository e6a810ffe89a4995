"""The guide has an example of each recipe, and states its limits. `tests/docs` runs the examples."""

from dataclasses import dataclass
from typing import Any

import httpx2

import synod.client.recipes
from _docs import blocks, example, page


def test_every_recipe_has_its_section():
    """A recipe's section states its limitation. Locks and elections open the page. Guards go with database writes."""
    locks = {"Lock": "cell.lock(", "Election": "cell.elect("}
    guards = {"SqliteGuard", "TokenGuard", "StaleToken"}
    public = {
        name for name in synod.__all__ if name in synod.client.recipes.__all__ and not name.startswith("Blocking")
    }
    for call in locks.values():
        assert call in "".join(blocks("python", page("guide/locks")))
    for name in guards:
        assert f"{name}`" in page("guide/database-writes")
    sections = page("guide/locks").split("\n## ")
    for name in public - guards - set(locks):
        section = next(section for section in sections if f"synod.{name}(" in "".join(blocks("python", section)))
        assert "\n**Limitation:** " in section, name


async def test_a_resumed_session_can_delete_its_leftover_locks():
    """The docstring of `Cell.detach` describes this cleanup."""
    async with synod.local() as local:
        first = await local.connect()
        await first.lock("/locks/report").acquire()
        async with local.connect(session=await first.detach()) as cell:
            lock = cell.lock("/locks/report")
            assert not await lock.acquire(blocking=False)
            for name in await cell.children(lock.path):
                stat = await cell.exists(f"{lock.path}/{name}")
                if stat is not None and stat.ephemeral_owner == cell.session_id:
                    await cell.delete(f"{lock.path}/{name}")
            assert await lock.acquire(timeout=30)


async def test_a_rate_limit_can_follow_a_setting():
    @dataclass(frozen=True)
    class Quotas:
        searches: int = 10

    async with synod.local() as cell, synod.Settings(Quotas, "/settings/quotas", cell=cell) as quotas:
        assert await cell.limit("/limits/search", rate=quotas.now.searches).take(timeout=30)
        await quotas.change({"searches": 5})
        assert quotas.now.searches == 5
        assert await cell.limit("/limits/search", rate=quotas.now.searches).take(timeout=30)


async def test_the_rate_limit_example_retries_after_a_429():
    names: dict[str, Any] = {}
    exec(example(page("guide/locks"), "pause"), names)
    responses = [httpx2.Response(429, headers={"Retry-After": "0.1"}), httpx2.Response(200, json={"text": "42"})]
    transport = httpx2.MockTransport(lambda _: responses.pop(0))
    async with synod.local() as cell, httpx2.AsyncClient(transport=transport, base_url="http://model") as client:
        assert await names["complete"](client, cell.limit("/limits/model", rate=40), "6 * 7") == "42"

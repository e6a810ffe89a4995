"""An application at an edge site, as real processes: what the simulator cannot show."""

import pytest

from _cells import FEW_SHARDS, wait_for
from _edge_sites import PATIENCE_S, Headquarters, headquarters  # noqa: F401 -- a fixture

pytestmark = pytest.mark.slow

APP = f"""{FEW_SHARDS}
import contextlib, dataclasses, os, fastapi, synod

@dataclasses.dataclass
class Item:
    stock: int = 0

@contextlib.asynccontextmanager
async def lifespan(_):
    async with app.connect(), synod.Jobs("shop", lead):
        yield

@synod.leader
async def lead():
    open("led-at-" + os.environ["PLACE"], "w").close()

api = fastapi.FastAPI(lifespan=lifespan)
app = synod.Service("shop", api, state=True, atomic=True)
items = app.view("/items/{{sku}}", Item, index=["stock"])

@app.writes(key="/items/{{sku}}")
async def add(sku: str) -> str:
    synod.state(Item).stock += 1
    return os.environ["PLACE"]

@api.post("/pairs/{{name}}")
@synod.unkeyed()
async def pair(name: str):
    return [await add(name + "-left"), await add(name + "-right"), os.environ["PLACE"]]

@api.get("/count")
async def count():
    return await items.count(stock=1)

@api.get("/call/{{sku}}")
async def call(sku: str):
    return [await add(sku), await items.count(stock=1)]
"""


def test_the_views_of_a_site_include_its_transactions_and_calls(headquarters: Headquarters) -> None:  # noqa: F811 -- the fixture
    headquarters.start(app=APP)
    site = headquarters.add()
    site.start("--instances=2")
    site.ready()
    for number in range(1, 9):
        assert site.ask(f"/pairs/{number}", "POST").json == ["hq"] * 3
        assert site.ask("/count").json == 3 * number - 1
        assert site.ask(f"/call/{number}").json == ["hq", 3 * number]
    site.link.cut()
    assert site.ask("/pairs/lost", "POST").status in (502, 503)
    site.link.mend()
    wait_for(lambda: site.ask("/pairs/later", "POST").status == 200, "a write after the cut", PATIENCE_S)
    site.stop()
    assert [path.name for path in site.path.glob("led-at-*")] == ["led-at-hq"]

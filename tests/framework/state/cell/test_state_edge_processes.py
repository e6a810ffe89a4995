"""What the HTTP clients of an edge site see, with real processes."""

import pytest

from _cells import wait_for
from _edge_sites import PATIENCE_S, SHOP, headquarters  # noqa: F401 -- a fixture

pytestmark = pytest.mark.slow

LISTS = f"""{SHOP}
import dataclasses

@dataclasses.dataclass
class Item:
    stock: int = 0

items = app.view("/items/{{sku}}", Item)

@api.get("/stock")
async def stock():
    return {{key: item.stock for key, item in (await items.find()).items}}
"""


def test_a_site_refuses_reads_beyond_its_limit_and_says_why(headquarters):  # noqa: F811 -- the fixture
    headquarters.start(app=LISTS)
    site = headquarters.add()
    site.start("--set=limits.stale_max_s=10")
    site.ready()
    wait_for(lambda: site.ask("/items/tea", "POST").status == 200, "a write", PATIENCE_S)
    listed = site.ask("/stock")
    assert listed.json == {"/items/tea": site.ask("/items/tea").json["stock"]}
    assert float(listed.headers["synod-age"]) > 0
    site.link.cut()
    wait_for(lambda: site.ask("/.synod/ready").status == 503, "the end of the readiness", PATIENCE_S)
    for path in ("/.synod/ready", "/stock", "/items/tea"):
        response = site.ask(path)
        assert (response.status, "stale_max_s" in response.text) == (503, True), response
    site.link.mend()
    site.ready()
    wait_for(lambda: site.ask("/stock").status == 200, "a list", PATIENCE_S)

"""`synod run --edge` as real processes."""

from __future__ import annotations

import pytest

from _cells import wait_for
from _edge_sites import PATIENCE_S, Headquarters, headquarters  # noqa: F401 -- a fixture

pytestmark = pytest.mark.slow


def test_a_site_serves_through_a_cut_and_a_kill(headquarters: Headquarters) -> None:  # noqa: F811 -- the fixture
    headquarters.start()
    site = headquarters.add()
    site.start()
    site.ready()
    assert site.ask("/items/tea", "POST").json == {"stock": 1, "by": "hq"}
    site.link.cut()
    assert headquarters.ask("/items/tea", "POST").json["stock"] == 2
    site.kill()
    site.start()
    site.ready()
    assert site.ask("/items/tea").json == {"stock": 1, "by": "hq", "at": site.name}
    site.link.mend()
    wait_for(lambda: site.ask("/items/tea").json["stock"] == 2, "the missed write", PATIENCE_S)
    site.stop()

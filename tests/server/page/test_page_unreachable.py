"""The page and `synod services` show an instance that other instances cannot reach."""

from page_world import replica

import synod
from synod.formats.services import Instance
from synod.tools.cli._services import services_text


async def test_an_instance_that_others_suspect_is_shown_as_unreachable(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        for name, suspects in {"a": b'["c"]', "b": b'["c", "c", {}]', "c": b"not JSON"}.items():
            await cell.create(f"/shards/shop/instances/{name}", Instance(name, f"{name}:7200").encode(), makepath=True)
            await cell.create(f"/shards/shop/suspects/{name}", suspects, makepath=True)
        found = await running.until("services", lambda found: found["services"] and found)
    assert [one["unreachable_from"] for one in found["services"][0]["instances"]] == [0, 0, 2]
    _, a, _, c, cure = services_text(found, "").splitlines()
    assert a.endswith("serving")
    assert c.endswith("unreachable from 2 instances")
    assert "firewall" in cure

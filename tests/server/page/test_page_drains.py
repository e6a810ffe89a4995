"""An operator drains an instance on the page, and takes that back."""

from __future__ import annotations

import asyncio

from page_world import replica

import synod
from _cells import synod as typed
from synod.framework.shards import Drain
from synod.server.http import _page_actions
from synod.service import Registration


async def test_an_instance_is_drained_until_that_is_taken_back(tmp_path):
    """Its entry, the page, and the list of troubles agree; the reason is shown as it was written."""
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        async with Registration(cell, "shop", "http://10.0.0.7:80", weight=30):
            asked = {"service": "shop", "instance": "10.0.0.7:80"}
            done = await running.operate("drain", **asked, why="<b>new disk</b>")
            assert done == {**asked, "drained": True}
            assert await running.operate("drain", **asked) == done, "the same again changes nothing"
            assert b'"weight":0' in (await cell.get("/services/shop/10.0.0.7%3A80"))[0]
            assert (await cell.exists("/drains/shop/10.0.0.7%3A80")).ephemeral_owner == 0, "it outlives this replica"
            instance = (await running.page("services"))["services"][0]["instances"][0]
            assert (instance["weight"], instance["drained"]["why"]) == (0, "<b>new disk</b>")
            titles = await running.until("now", lambda found: [one["title"] for one in found["troubles"]])
            assert ["All instances of {0} are draining", "shop"] in titles, "they still get its requests"
            both = await asyncio.gather(*(running.operate("drain", **asked, undo=True) for _ in range(2)))
            assert {**asked, "drained": False} in both
            for late in both:  # two operators at once: the second one is told what has happened
                assert (
                    late.get("drained") is False
                    or "another client modified" in late["error"]
                    or "was not drained" in late["error"]
                )
            await running.until("services", lambda found: found["services"][0]["instances"][0]["weight"] == 30)
            assert (await running.page("services"))["services"][0]["instances"][0]["drained"] is None
            await cell.create("/drains/shop/ended", b'{"at_ms": 1}')
            await cell.create("/drains/shop/later", b'{"at_ms": 9999999999999}')
            assert "was not drained" in (await running.operate("drain", **asked, undo=True))["error"]
            typing = ("services", "shop", "--drain", "http://10.0.0.7:80", "--why", "new disk")
            done = await asyncio.to_thread(typed, *typing, cell=running.hosts)
            assert "drained by an operator: new disk" in done.stdout, done.stderr
            assert await cell.children("/drains/shop") == ["10.0.0.7%3A80", "later"], "an old wish is forgotten"
        assert "no running instance" in (await running.operate("drain", **asked))["error"]
        assert "the request needs" in (await running.operate("drain", service="..", instance="a"))["error"]


async def test_an_instance_that_does_not_follow_is_reported(tmp_path, monkeypatch):
    """Its program may use a version without this: the operator is told, and no wish is left behind."""
    monkeypatch.setattr(_page_actions, "FOLLOW_S", 0.1)
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await cell.create("/services/shop/old", b'{"address": "http://10.0.0.8:80", "weight": 100}', makepath=True)
        refused = await running.operate("drain", service="shop", instance="old")
        assert "still accepts requests" in refused["error"]
        assert await cell.children("/drains/shop") == []
        follower = Drain(cell, "shop", "old", lambda: None)
        await follower.known()
        assert not follower.is_wished

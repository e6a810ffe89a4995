"""An operator drains an instance on the page, and takes that back."""

import asyncio

import pytest
from page_world import replica

import synod
from _cells import synod as typed
from synod.formats.services import Instance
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


INSTANCES = [
    Instance("Web1.example.com-7-0123abcd", "10.0.0.1:7200", public_address="192.0.2.1:8000"),
    Instance("Web1.example.com-8-0123abcd", "10.0.0.1:7201", public_address="192.0.2.1:8000"),
    Instance("web2-7-0123abcd", "[fd00::2]:7200", public_address="[fd00::2]:8000"),
    Instance("app.eu-7-0123abcd", "10.0.0.3:7200", public_address="127.0.0.1:8000"),
    Instance("app.us-7-0123abcd", "10.0.0.4:7200", public_address="127.0.0.1:8000"),
]


async def publish_instances(cell: synod.Cell) -> None:
    """With weight 0, they seem to follow every request to drain."""
    for instance in INSTANCES:
        await cell.create(
            f"/shards/shop/instances/{instance.name}", instance._replace(weight=0).encode(), makepath=True
        )


async def test_a_machine_is_drained_and_resumed_by_any_of_its_names(tmp_path):
    """A name that several machines share drains none of them."""
    cases = [
        (INSTANCES[:2], ["192.0.2.1:8000", "192.0.2.1", "10.0.0.1", "web1", "WEB1.example.com", "http://web1:8000"]),
        (INSTANCES[1:2], ["10.0.0.1:7201", "Web1.example.com:8", INSTANCES[1].name]),
        (INSTANCES[2:3], ["[fd00::2]:8000", "fd00::2", "[fd00::2]"]),
        (INSTANCES[3:4], ["app.eu"]),
        ([], ["127.0.0.1:8000", "app", "web", "web1:9000", "10"]),
    ]
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await publish_instances(cell)
        for expected, names in cases:
            for name in names:
                response = await running.operate("drain", service="shop", instance=name)
                assert ("error" in response) == (not expected), (name, response)
                assert await cell.children("/drains/shop") == [instance.name for instance in expected], name
                await running.operate("drain", service="shop", instance=name, undo=True)
                assert await cell.children("/drains/shop") == [], name


@pytest.mark.slow
async def test_a_refusal_names_addresses_that_work(tmp_path):
    """For --resume, those are the addresses of the drained instances."""
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await publish_instances(cell)
        await running.operate("drain", service="shop", instance="10.0.0.3:7200")
        drain = await asyncio.to_thread(typed, "services", "shop", "--drain", "typo", cell=running.hosts)
        resume = await asyncio.to_thread(typed, "services", "shop", "--resume", "typo", cell=running.hosts)
    assert (drain.returncode, resume.returncode) == (1, 1)
    assert all(instance.address in drain.stderr for instance in INSTANCES)
    assert "Drained instances: 10.0.0.3:7200 on app.eu." in resume.stderr

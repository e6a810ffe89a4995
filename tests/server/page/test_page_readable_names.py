"""Operators see keys and namespaces as their programs spell them, and can pass what they see to a command."""

import asyncio
import json
from urllib.parse import urlencode

import pytest
from page_world import replica

import synod
from _cells import STEADY, RealCell
from _cells import synod as typed
from synod.framework.key_locks import lock_path
from synod.service import AsyncDistributedSystem

pytestmark = pytest.mark.slow

LONG = lock_path("茶" * 30)
SHOWN = {
    lock_path("order:17"): "/locks/default/order:17",
    lock_path("茶🍵", "商店"): "/locks/商店/茶🍵",
    lock_path(".a/b %3A\x1b\u202e\ufeff:"): "/locks/default/%2Ea%2Fb%20%253A%1B%E2%80%AE%EF%BB%BF:",
    lock_path(b"\xff\xe0\x80\x80:"): "/locks/default/%FF%E0%80%80:",
    LONG: LONG.replace("%E8%8C%B6", "茶"),
    "/locks/by/hand:%3A": "/locks/by/hand:%3A",
    "/other/a%3Ab": "/other/a%3Ab",
}


async def output(hosts: str, *words: str) -> str:
    done = await asyncio.to_thread(typed, *words, cell=hosts)
    assert done.returncode == 0, done.stderr
    return done.stdout


def hold(cell, path: str):
    return cell.create(f"{path}/x__lock__", b"worker", ephemeral=True, sequential=True, makepath=True)


@pytest.mark.parametrize("chroot", ["", "/staging"])
async def test_a_listed_lock_can_be_found_and_broken(tmp_path, chroot):
    """JSON has the stored paths."""
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        hosts = running.hosts + chroot
        nodes = {path: await hold(cell, chroot + path) for path in SHOWN}
        assert [line.split()[0] for line in (await output(hosts, "locks")).splitlines()[1:]] == [*SHOWN.values()]
        assert [lock["path"] for lock in json.loads(await output(hosts, "locks", "--json"))["idle_locks"]] == [*SHOWN]
        for text in ("商店/茶", "%E5%95%86"):
            assert "/locks/商店/茶🍵" in await output(hosts, "locks", "--find", text)
        for path, shown in SHOWN.items():
            assert "broken by" in await output(hosts, "locks", shown, "--break")
            assert await cell.exists(nodes[path]) is None


async def test_a_lock_at_the_literal_path_keeps_its_name(tmp_path):
    """The lock of the key is then listed by its stored path."""
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        of_key, literal = await hold(cell, "/locks/a/b%3Ac"), await hold(cell, "/locks/a/b:c")
        assert "/locks/a/b%3Ac" in await output(running.hosts, "locks")
        assert "no client holds" in await output(running.hosts, "locks", "/locks/a/b:c", "--break")
        assert await cell.exists(literal) is None
        again = await asyncio.to_thread(typed, "locks", "/locks/a/b:c", "--break", cell=running.hosts)
        assert "no client holds" in again.stderr
        assert await cell.exists(of_key) is not None


@pytest.mark.parametrize("namespace", ["商店", "eu/商店 5%", "商店" * 20])
async def test_a_system_is_found_by_each_spelling_of_its_namespace(tmp_path, namespace):
    """Those are the program's, the listed one, and the stored one."""
    async with (
        replica(tmp_path) as running,
        AsyncDistributedSystem(["node1", "node2", "node3"], running.hosts, namespace=namespace) as system,
    ):
        await system.process_request(synod.Request("write", "茶", 5))
        listed = (await output(running.hosts, "state")).splitlines()[1].split()[0]
        stored = json.loads(await output(running.hosts, "state", "--json"))["states"][0]["name"]
        for name in (f"system:{namespace}", listed, stored):
            assert json.loads(await output(running.hosts, "state", name, "茶"))["value"] == 5
        assert "商店" in listed
        assert stored.isascii()


@pytest.mark.requires("chromium")
def test_the_dashboard_shows_the_same_names_as_the_commands(browser, tmp_path):
    """Its script has its own copy of the rule."""
    with RealCell(tmp_path, settings=STEADY) as cell, synod.BlockingCell(cell.hosts) as client:
        for path in SHOWN:
            hold(client, path)
        with synod.DistributedSystem(["node1", "node2", "node3"], cell.hosts, namespace="商店") as system:
            system.process_request(synod.Request("write", "茶", 5))
        page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/#locks")
        page.get_by_title("/other/a%3Ab").wait_for()
        assert page.locator(".lock summary > code").all_inner_texts() == [*SHOWN.values()]
        page.get_by_role("link", name="Records").click()
        page.locator("b", has_text="system:商店").wait_for()
        assert "%E5" not in page.locator("main").inner_text()
        page.close()


async def test_a_lock_is_found_by_its_key(tmp_path):
    """Also if the displayed name keeps some escapes, or has only the beginning of the key."""
    keys = ["hosts/Example.com:80", "night shift", "100%", ".env", "茶" * 30, "a/" + "库" * 40, "pages/" + "x-1" * 99]
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        for key in keys:
            await hold(cell, lock_path(key))
        for key in keys:
            found = await running.page("locks?" + urlencode({"find": key}))
            assert [lock["path"] for lock in found["locks"]] == [lock_path(key)]

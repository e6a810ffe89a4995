"""The dashboard's view of state: usage against limits, one key's data, and the warning before a quota is full."""

import asyncio
import json
import shlex
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest
from page_world import replica

import synod
from _cells import STEADY, RealCell
from _cells import synod as typed
from server.page.page_states import stored
from synod.admin.findings import _applications
from synod.client import ACL, PERM_ALL, PERM_READ
from synod.framework.state.cell import _quotas
from synod.server._status import host_status
from synod.server.page import AuthorizedView, DashboardState, LogEvents
from synod.server.page._routes import _answer

HIDDEN = [ACL(PERM_ALL, "digest", "anna:" + "x" * 28), ACL(PERM_ALL - PERM_READ, "world", "anyone")]


def lookup(path: str, key: str) -> str:
    return "state?" + urlencode({"path": path, "key": key})


async def test_usage_is_listed_for_services_systems_and_chroots(tmp_path):
    """The numbers are those that clients get. State without a quota is listed too, but not state in a database."""
    async with (
        replica(tmp_path) as running,
        synod.connect(running.hosts) as cell,
        synod.connect(f"{running.hosts}/team/prod") as inside,
    ):
        shop = await stored(cell, "shop", {"/items/1": '{"a":1}', "/items/2": '{"a":2}'}, with_responses=True)
        await stored(cell, "system:orders", {"x": '{"a":1}'})
        await stored(inside, "shop", {})
        await cell.delete("/zookeeper/quota/state/system:orders/keys/zookeeper_limits")
        await cell.create("/state/machine/keys", makepath=True)
        await stored(cell, "moved", {})
        await cell.create("/state/moved/location", b'{"store":"postgresql"}')
        found = (await running.page("state"))["state"]
        assert [(one["name"], one["chroot"], one["keys"]["count"], one["responses"]["count"]) for one in found] == [
            ("shop", "", 2, 2),
            ("system:orders", "", 1, 0),
            ("shop", "/team/prod", 0, 0),
        ]
        for part, directory in (("keys", shop.layout.keys), ("responses", shop.layout.answers)):
            assert tuple(found[0][part].values()) == (await shop.quotas.usage(directory))[:4]
        assert found[1]["keys"] == {"count": 1, "count_max": None, "bytes": None, "bytes_max": None}
        assert (await running.page("now"))["troubles"] == []


async def test_a_key_is_looked_up_as_text(tmp_path):
    """Any key can be found, and a large number is not rounded."""
    keys = ["/items/5", "", "..", "a b&c=%2F", "库存", "x" * 1_000]
    states = {key: f'{{"n":{2**70 + number},"state":{{}}}}' for number, key in enumerate(keys)}
    async with replica(tmp_path) as running, synod.connect(f"{running.hosts}/prod") as cell:
        await stored(cell, "shop", states)
        for key, state in states.items():
            found = (await running.page(lookup("/prod/state/shop", key)))["found"]
            assert (found["value"], found["bytes"]) == (state, len(state))
        for path, key in (("/prod/state/shop", "/items/6"), ("/state/shop", "/items/5"), ("", "/items/5")):
            assert (await running.page(lookup(path, key)))["found"] is None


@pytest.mark.requires("pure")
async def test_a_key_shows_its_expiry_which_an_outage_postpones(tmp_path, monkeypatch):
    """A wall clock that jumps ahead of cell time looks like an outage."""
    hour_ms, real_ns = 3_600_000, time.time_ns
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await stored(cell, "shop", {"held": '{"a":1}'}, ttl_ms=hour_ms)
        await stored(cell, "shop", {"sold": '{"a":1}'})
        page = await running.page(lookup("/state/shop", "held") + "&prefix=")
        end_ms = page["found"]["changed_ms"] + hour_ms
        assert page["found"]["expires_ms"] == end_ms
        assert {row["key"]: row["expires_ms"] for row in page["page"]["keys"]} == {"held": end_ms, "sold": None}
        monkeypatch.setattr("synod.server._host.time_ns", lambda: real_ns() + 5 * hour_ms * 10**6)
        found = (await running.page(lookup("/state/shop", "held")))["found"]
        assert round((found["expires_ms"] - end_ms) / hour_ms) == 5


async def listed(running, path: str, prefix: str = "") -> list[list[str]]:
    """Return the keys on each page."""
    pages, after = [], ""
    while after is not None:
        page = (await running.page("state?" + urlencode({"path": path, "prefix": prefix, "after": after})))["page"]
        pages.append([row["key"] for row in page["keys"]])
        after = page["next"]
    return pages


async def test_keys_are_listed_in_pages_and_by_prefix(tmp_path):
    items, odd = [f"/items/{n:02}" for n in range(40)], ["", "..", ".a", "=", "a b&c=%2F", "库存"]
    async with replica(tmp_path) as running, synod.connect(f"{running.hosts}/prod") as cell:
        await stored(cell, "shop", dict.fromkeys(items + odd, '{"a":1}'))
        assert await listed(running, "/prod/state/shop", "/items/") == [items[:20], items[20:]]
        assert sorted(key for page in await listed(running, "/prod/state/shop") for key in page) == sorted(items + odd)
        for prefix in (".", "=", "a b&c=%", "库", "%", "items"):
            [page] = await listed(running, "/prod/state/shop", prefix)
            assert set(page) == {key for key in odd if key.startswith(prefix)}
        assert await listed(running, "/missing") == [[]]


async def test_the_list_of_keys_respects_access_lists(tmp_path):
    """An ACL hides a key, whether it is on the key, on its bucket or further up."""
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        shop = (await stored(cell, "shop", dict.fromkeys(("open", "secret", "in bucket"), '{"a":1}'))).layout
        payroll = (await stored(cell, "payroll", {"anna": '{"a":3}'})).layout
        for path in (shop.key_path("secret"), shop.key_path("in bucket").rpartition("/")[0], payroll.root):
            await cell.set_acl(path, HIDDEN)
        assert await listed(running, "/state/shop") == [["open"]]
        assert await listed(running, "/state/payroll") == [[]]


async def test_access_lists_hold_for_state(tmp_path):
    """A key that the viewer may not read looks like a missing key. A service that it cannot find is not listed."""
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        shop = await stored(cell, "shop", {"open": '{"a":1}', "secret": '{"a":2}'})
        payroll = await stored(cell, "payroll", {"anna": '{"a":3}'})
        await payroll.quotas.change(payroll.layout.keys, entries_max=1, size_max=1_000)
        for path in (shop.layout.key_path("secret"), shop.layout.answers, payroll.layout.root):
            await cell.set_acl(path, HIDDEN)
        assert (await running.page(lookup("/state/shop", "open")))["found"]["value"] == '{"a":1}'
        found = await running.page(lookup("/state/shop", "secret"))
        assert found["found"] is None
        assert [(one["name"], one["responses"]["count"]) for one in found["state"]] == [("shop", None)]
        assert (await running.page("now"))["troubles"] == []


async def test_a_quota_is_reported_from_80_percent_and_its_cure_works(tmp_path):
    """Each of the four limits has its own finding, whose command raises that limit."""
    assert _applications.WARNING_PERCENT == _quotas.WARNING_PERCENT
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        shop = await stored(cell, "shop", {str(key): '{"a":1}' for key in range(79)}, with_responses=True)
        await shop.quotas.change(shop.layout.keys, entries_max=100, size_max=1 << 20)
        assert (await running.page("now"))["troubles"] == []
        await stored(cell, "shop", {"one more": '{"a":1}'})
        [found] = await running.until("now", lambda now: now["troubles"])
        assert (found["kind"], found["title"][1:], found["why"][0][1:]) == ("look", ["shop", 80], ["80", "100"])
        for directory in (shop.layout.keys, shop.layout.answers):
            usage = await shop.quotas.usage(directory)
            await shop.quotas.change(directory, entries_max=usage.entries, size_max=usage.size)
        full = await running.until("now", lambda now: len(now["troubles"]) == 4 and now["troubles"])
        assert {one["kind"] for one in full} == {"act"}
        for one in full:
            done = await asyncio.to_thread(typed, *shlex.split(one["advice"][0][1])[1:], cell=running.hosts)
            assert done.returncode == 0, done.stderr
            await running.until("now", lambda now, one=one: one["id"] not in [left["id"] for left in now["troubles"]])


async def test_the_work_of_the_dashboard_does_not_grow_with_the_keys(tmp_path, monkeypatch):
    """All but the Tree tab and the list of keys runs the same lines of code with 1 key and with 1,000 keys."""
    monkeypatch.setattr("synod.server.page._time_slice.SLICE_S", float("inf"))
    asked = [(name, {}) for name in ("now", "locks", "services", "jobs", "settings", "state")]
    asked += [("locks", {"find": "items"}), ("state", {"path": "/state/shop", "key": "missing"})]
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell, cell.lock("/items"):
        status = host_status(running.server.host)

        async def lines_run() -> int:
            count = 0

            def trace(frame, event, _argument):
                nonlocal count
                count += event == "line"
                return trace if "/server/page/" in frame.f_code.co_filename else None

            before = sys.gettrace()
            sys.settrace(trace)
            try:
                for name, query in asked:
                    view = AuthorizedView(running.server.host.replica.tree, [], status, 0)
                    shared = DashboardState(LogEvents(), lambda *_: None, lambda: asyncio.sleep(0, []))
                    assert await _answer(name, SimpleNamespace(query_params=query), view, shared)
            finally:
                sys.settrace(before)
            return count

        await stored(cell, "shop", {"/items/0": '{"a":1}'}, with_responses=True)
        few = await lines_run()
        await stored(cell, "shop", {f"/items/{key}": '{"a":1}' for key in range(1, 1_000)}, with_responses=True)
        assert 0 < await lines_run() < few + 100


@pytest.mark.thorough
@pytest.mark.requires("chromium")
def test_a_warning_leads_to_the_state_and_a_key_is_shown_as_text(tmp_path, browser):
    """What a caller has stored does not become markup, and the tab fits a phone."""
    markup = "<img src=x onerror=alert(1)>"

    async def fill(hosts: str) -> None:
        async with synod.connect(hosts) as cell:
            await stored(cell, "carts", {})
            shop = await stored(cell, "shop", {f"/items/{n}": json.dumps({markup: 2**70}) for n in range(8)})
            await stored(cell, "shop", {"/items/held": '{"a":1}'}, ttl_ms=60 * 3_600_000)
            await shop.quotas.change(shop.layout.keys, entries_max=10, size_max=1 << 20)
            await cell.create("/state/moved/location", b'{"store":"postgresql"}', makepath=True)
            await cell.set("/state/moved", b"3600 s")

    with (
        RealCell(tmp_path, settings=STEADY) as cell,
        ThreadPoolExecutor() as thread,
    ):  # Playwright runs a loop in this one
        thread.submit(asyncio.run, fill(cell.hosts)).result()
        page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/", viewport={"width": 390, "height": 800})
        page.get_by_text("The data of shop is at 90% of its limit").wait_for()
        page.get_by_role("link", name="Show").click()
        page.get_by_text("9 of 10").wait_for()
        page.get_by_role("searchbox").fill("/items/5")
        page.get_by_text("No record that you may read matches.").wait_for()
        page.get_by_role("combobox").select_option("/state/shop")
        assert page.locator("pre").inner_text() == f'{{\n  "{markup}": {2**70}\n}}'
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), "nothing is wider than the screen"
        assert page.locator("nav").evaluate("nav => nav.scrollWidth <= nav.clientWidth"), "all tabs are visible"
        page.get_by_text("A record outside tables expires 1 h after its last change.").wait_for()
        assert page.get_by_text("expires in").count() == 0
        page.get_by_role("searchbox").fill("/items/held")
        page.get_by_text("This record expires in 2 d, at").wait_for()
        page.locator("tr.key").get_by_text("expires in 2 d").wait_for()
        page.get_by_role("button", name="English / 中文").click()
        page.get_by_text("9 / 10").wait_for()
        page.get_by_role("combobox").select_option("/state/shop")
        page.get_by_role("searchbox").fill("/items/held")
        page.get_by_text("这条记录将在 2 天后过期").wait_for()
        page.close()

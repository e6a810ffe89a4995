"""The Records tab shows records in columns, filters them with bounded work, and has a running instance change them."""

import json
import logging
import time
from urllib.parse import urlencode

import pytest
from fastapi import FastAPI
from page_world import replica
from pydantic import BaseModel

import synod
from _cells import STEADY, RealCell
from framework.state.state_databases import server, url  # noqa: F401 -- fixtures
from server.page.page_club import club, members, running_club
from server.page.page_states import stored
from synod.client import ACL, PERM_ALL
from synod.formats.state import Layout, Location, StateValue
from synod.server.page import _state_keys
from synod.tools.cli._page_edits import edit

MARKUP = "<img src=x onerror=alert(1)>"
LARGE, PRICE = 2**70 + 1, "12345678901234567890.10"
HIDDEN = [ACL(PERM_ALL, "digest", "anna:" + "x" * 28)]


async def page_of(running, root="/state/club", model=0, prefix="", after="", **filters):
    query = {"path": root, "model": model, "prefix": prefix, "after": after}
    query |= {f"where.{name}": wanted for name, wanted in filters.items()}
    return (await running.page("state?" + urlencode(query)))["page"]


def names(page):
    return [row["key"].rpartition("/")[2] for row in page["keys"]]


async def test_records_are_shown_as_the_model_reads_them(tmp_path):
    """IDs come from the key, defaults from the schema, and numbers keep their spelling. Other keys are left out."""
    states = {
        "/members/a%2Fb": f'{{"email":"a@example.com", "points":{LARGE},"credit":{PRICE},"note":"null","old":[1]}}',
        "/members/a%2Fb/orders/1": '{"total":1}',
        "/items/1": '{"color":"red"}',
    }
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell, club(running.hosts):
        await stored(cell, "club", states | {"/members/broken": '{"points":1,"email":}'})
        table = await page_of(running)
        assert [(one["template"], one["is_table"]) for one in table["models"]] == [
            ("/members/{name}", True),
            ("/items/{sku}", False),
        ]
        assert [one["name"] for one in table["columns"]] == ["name", "email", "points", "credit", "<b>note</b>"]
        assert [row["cells"] for row in table["keys"]] == [
            [["a/b", "text"], ["a@example.com", "text"], [str(LARGE), "json"], [PRICE, "json"], ["null", "text"]],
            [["broken", "text"], ["", "missing"], ["1", "json"], ["0.00", "default"], ["null", "default"]],
        ]
        assert [row["cells"] for row in (await page_of(running, model=1))["keys"]] == [[["5", "default"]]]
        everything = await page_of(running, model="", **{"": "TOTAL"})
        assert [row["cells"] for row in everything["keys"]] == [[['{"total":1}', "json"]]]


async def test_filters_search_and_compare_what_is_shown(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell, club(running.hosts):
        odd = {"/members/x": f'{{"email":"X@库存","points":{LARGE},"credit":"9.50"}}', "/members/y": '{"points":null}'}
        layout = (await stored(cell, "club", members(30) | odd)).layout
        await cell.set_acl(layout.key_path("/members/m29"), HIDDEN)
        for filters, expected in (
            ({"points": ">27"}, ["m28", "x"]),
            ({"points": f"={LARGE - 1}"}, []),
            ({"points": "<= 1"}, ["m00", "m01"]),
            ({"points": "=null"}, ["y"]),
            ({"points": f"={LARGE:,}"}, ["x"]),
            ({"points": f"{LARGE:,}"}, ["x"]),
            ({"points": ">1,5"}, []),
            ({"credit": "!= 0"}, ["x"]),
            ({"email": "!=m0@example.com", "points": "<2"}, ["m01"]),
            ({"credit": "=9.5"}, ["x"]),
            ({"email": "x@库"}, ["x"]),
            ({"email": ">m8"}, ["m08", "m09"]),
            ({"credit": "0.00", "points": "7", "name": "m1"}, ["m17"]),
            ({"prefix": "m2", "points": "<22"}, ["m20", "m21"]),
            ({"prefix": "/members/x"}, ["x"]),
            ({"unknown": "1"}, []),
        ):
            page = await page_of(running, **filters)
            assert (names(page), page["next"], page["searched"]) == (expected, None, None), filters
        first = await page_of(running, email="example")
        second = await page_of(running, email="example", after=first["next"])
        assert names(first) + names(second) == [f"m{n:02}" for n in range(29)]
        assert (len(first["keys"]), first["searched"], second["next"]) == (20, None, None)


@pytest.mark.parametrize("limit", [("SEARCHED_MAX", 10), ("SEARCHED_BYTES_MAX", 125)])
async def test_a_search_stops_at_its_limit_says_so_and_can_be_continued(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(_state_keys, *limit)
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell, club(running.hosts):
        await stored(cell, "club", {f"/members/m{n:02}": f'{{"points":{n:2}}}' for n in range(30)})  # 13 bytes each
        pages = [await page_of(running, points="9")]
        while pages[-1]["next"]:
            pages.append(await page_of(running, points="9", after=pages[-1]["next"]))
        assert [(names(page), page["searched"]) for page in pages] == [(["m09"], 10), (["m19"], 10), (["m29"], None)]


async def test_an_old_search_tells_its_age_and_shows_current_values(tmp_path, monkeypatch):
    monkeypatch.setattr("synod.server.page._routes.KEPT_S", 3_600)
    monkeypatch.setattr("synod.server.page._routes.OLD_MS", 0)
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        layout = (await stored(cell, "club", {"a": '{"n":1}'})).layout
        assert (await page_of(running))["found_ms"] is None
        await cell.set(layout.key_path("a"), StateValue(b"1" * 16, None, b'{"n":2}').encoded())
        query = "state?" + urlencode({"path": "/state/club", "prefix": ""})
        await running.until(query, lambda found: found["page"]["found_ms"] and '{"n":2}' in str(found["page"]["keys"]))


@pytest.mark.slow
@pytest.mark.requires("postgres")
async def test_state_in_postgresql_shows_its_lifetimes(tmp_path, url):  # noqa: F811 -- an imported fixture
    class Hold(BaseModel):
        id: int

    async with replica(tmp_path) as running:
        app = synod.Service("shop", FastAPI(), cell=running.hosts, key="/carts/{id}", state=url, state_ttl_s=90)
        app.table("/holds/{id}", Hold, ttl_s=3600)
        app.table("/sales/{id}", Hold)
        async with app:
            [found] = await running.until("state", lambda page: page["databases"])
    assert found["lifetimes"] == [{"table": "/holds/{id}", "ttl_s": 3600}, {"table": None, "ttl_s": 90}]


async def test_state_in_postgresql_is_named_apart(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        location = Location("postgresql", "db1:5432/shop", "id").encode()
        for name in ("shop", "payroll"):
            await cell.create(f"/state/{name}/location", location, makepath=True)
        await cell.set_acl("/state/payroll", HIDDEN)
        found = await running.page("state")
        assert (found["state"], found["databases"]) == (
            [],
            [{"name": "shop", "chroot": "", "database": "db1:5432/shop", "lifetimes": []}],
        )


@pytest.mark.parametrize("chroot", ["", "/team"])
async def test_a_change_is_checked_and_logged_without_its_values(tmp_path, caplog, chroot):
    hosts, root = "{}" + chroot, f"{chroot}/state/club"
    async with (
        replica(tmp_path, edit=edit) as running,
        synod.connect(hosts.format(running.hosts)) as cell,
        club(hosts.format(running.hosts)),
    ):

        async def found(key):
            return (await running.page("state?" + urlencode({"path": root, "key": key})))["found"]

        async def change(key, state, seen):
            return await running.operate("record", path=root, key=key, state=state, seen=seen, why="ticket 7")

        await stored(cell, "club", members(2) | {"/other": '{"a":1}', "/long": json.dumps({"a": "x" * 270_000})})
        assert (await found("/long"))["digest"] is None, "the operator has not seen all of it"
        await stored(cell, "club", {"/largest": (largest := '{"a":"%s"}' % ("x" * (262_144 - 8)))})
        assert (await found("/largest"))["value"] == largest
        before = await found("/members/m00")
        for state, seen, named in (
            ("{", before["digest"], "JSON"),
            ('{"email":"secret@example.com","points":-1}', before["digest"], "points"),
            ('{"email":"m1@example.com"}', before["digest"], "email"),
            ('{"email":"secret@example.com"}', None, "changed"),
            ({"email": "secret@example.com"}, before["digest"], "as text"),
        ):
            assert named in (await change("/members/m00", state, seen))["error"]
        assert "as text" in (await running.operate("record", path=root, key="/other", seen=None))["error"]
        assert await found("/members/m00") == before

        assert names(await page_of(running, root, points=">1")) == []
        with caplog.at_level(logging.INFO):
            state = f'{{"email":"secret@example.com","points":{LARGE}}}'
            assert "error" not in await change("/members/m00", state, before["digest"])
            assert "error" not in await change("/other", None, (await found("/other"))["digest"])
        assert names(await page_of(running, root, points=f"={LARGE}")) == ["m00"]
        assert await found("/other") is None
        assert f"/members/m00 of {root} was changed by an operator: ticket 7" in caplog.text
        assert f"/other of {root} was deleted by an operator" in caplog.text
        assert "secret@" not in caplog.text


@pytest.mark.slow
@pytest.mark.requires("chromium")
def test_an_operator_filters_edits_and_deletes_in_a_browser(tmp_path, browser):
    """Markup stays text, numbers stay exact, and a change that the operator has not seen is never overwritten."""
    key = f"/members/{MARKUP}"
    record = {"email": MARKUP, "points": LARGE, "credit": PRICE, "<b>note</b>": "</textarea><i>a"}
    with (
        RealCell(tmp_path, settings=STEADY) as cell,
        synod.BlockingCell(cell.hosts) as client,
        running_club(cell.hosts, members(25) | {key: json.dumps(record), "/other": f'{{"n":{LARGE},"x":0.1}}'}),
    ):

        def state(key):
            return json.loads(client.get(Layout("club").key_path(key))[0])["state"]

        client.create("/state/shop/location", Location("postgresql", "db1:5432/shop").encode(), makepath=True)
        page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/#state", viewport={"width": 390, "height": 800})
        page.get_by_text("The data is in PostgreSQL at db1:5432/shop").wait_for()
        assert page.get_by_text("synod state shop KEY --edit --database URL").is_visible()
        page.get_by_role("button", name="Next").click()
        page.get_by_role("button", name="/members/m24").wait_for()
        stopped = {"searched": 10_000, "found_ms": time.time_ns() // 1_000_000 - 120_000}

        def stop_early(route):
            found = route.fetch(headers={"If-None-Match": "none"}).json()
            route.fulfill(json=found | {"page": found["page"] | stopped})

        page.route("**/page/state*", stop_early)
        page.get_by_text("searched 2 min ago · This page covers only 10,000 records.").wait_for()
        page.unroute_all(behavior="wait")
        page.get_by_label("Filter by <b>note</b>").fill("<i>")
        page.get_by_role("button", name=key).click()
        assert page.locator("tr.key td").all_inner_texts()[:-1] == [key, MARKUP, *map(str, record.values())]
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), "nothing is wider than the screen"

        page.get_by_role("button", name="Edit…").click()
        dialog = page.get_by_role("dialog")
        text, save = dialog.get_by_label("Record, as JSON"), dialog.get_by_role("button", name="Save")
        original = text.input_value()
        text.fill(original.replace(MARKUP, "m1@example.com"))
        save.click()
        dialog.get_by_role("alert").get_by_text("email").wait_for()
        assert state(key) == record

        newer = record | {"points": 7}
        client.set(Layout("club").key_path(key), StateValue(b"1" * 16, None, json.dumps(newer).encode()).encoded())
        text.fill(typed := original.replace(MARKUP, "new@example.com"))
        save.click()
        dialog.locator("pre").get_by_text('"points": 7').wait_for()
        save.click()
        assert dialog.locator("input:invalid").count() == 1, "saving again needs the operator's consent"
        assert (text.input_value(), state(key)) == (typed, newer)
        assert page.locator(":is(main, dialog) :is(img, i)").count() == 0
        dialog.get_by_label("Apply my change anyway").check()
        save.click()
        page.get_by_text(f"{key} was saved.").wait_for()
        assert state(key).items() >= (record | {"email": "new@example.com"}).items()
        page.get_by_role("cell", name="new@example.com").wait_for()

        page.get_by_role("button", name=key).click()
        page.get_by_role("button", name="Delete…").click()
        dialog.get_by_role("button", name="Delete").click()
        page.get_by_text("No record that you may read matches.").wait_for()
        assert client.exists(Layout("club").key_path(key)) is None

        page.get_by_label("table or view").select_option(label="All records")
        page.get_by_role("searchbox").fill("/other")
        page.get_by_role("button", name="Edit…").click()
        text.fill(text.input_value().replace("0.1", "0.3"))
        save.click()
        page.get_by_text("/other was saved.").wait_for()
        assert state("/other") == {"n": LARGE, "x": 0.3}
        page.close()
    assert ["400" in browser.said[0], "409" in browser.said[1]] == [True, True], "the browser notes both refusals"
    del browser.said[:2]

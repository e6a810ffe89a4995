"""The page in a real browser: a lock is seen, broken by keyboard, and gone."""

import threading

import pytest

import synod
from _cells import STEADY, RealCell
from synod.client import ACL, PERM_ALL

pytestmark = [pytest.mark.slow, pytest.mark.requires("chromium")]


@pytest.fixture(scope="module")
def cell(tmp_path_factory):
    """A cell for all tests of this module."""
    with RealCell(tmp_path_factory.mktemp("cell"), settings=STEADY) as running:
        yield running


def test_a_lock_is_broken_by_keyboard(cell, browser):
    """The page shows holder and waiter; what they wrote stays text; the holder hears that it lost the lock."""
    url = f"http://127.0.0.1:{cell.http_ports[0]}/"
    with synod.BlockingCell(cell.hosts) as one, synod.BlockingCell(cell.hosts) as two:
        lock = one.lock("/locks/nightly", identifier="<img src=x onerror=alert(1)>")
        lock.acquire()
        waiting = two.lock("/locks/nightly", identifier="the next one")
        acquiring = threading.Thread(target=waiting.acquire, kwargs={"timeout": 60})
        acquiring.start()
        page = browser(url, viewport={"width": 390, "height": 800}, color_scheme="dark")
        page.get_by_text("1 lock held, 1 client waiting.").wait_for()
        page.keyboard.press("3")
        page.get_by_text("No services are running.").wait_for()
        page.keyboard.press("2")
        page.get_by_text("/locks/nightly").first.wait_for()
        page.keyboard.press("/")
        page.keyboard.type("nightly")
        row = page.locator("details.lock")
        assert row.locator('[data-label="held for"]').is_visible()
        row.locator("summary").focus()
        page.keyboard.press("Enter")
        assert "<img src=x onerror=alert(1)>" in row.inner_text()
        assert "the next one" in row.inner_text()
        row.get_by_role("button", name="Break the lock").focus()
        page.keyboard.press("Enter")
        page.keyboard.press("Tab")
        page.get_by_role("dialog").get_by_role("textbox").fill("hangs")
        page.keyboard.press("Enter")
        page.get_by_role("dialog").wait_for(state="detached")
        acquiring.join()
        assert waiting.held
        with pytest.raises(synod.LockLost):
            lock.check()
        page.locator("details.lock summary", has_text="the next one").wait_for()
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), "nothing is wider than the screen"


@pytest.mark.thorough
def test_a_question_says_what_happens_to_whom(cell, browser):
    """Of two readers one loses the lock, and the other one keeps it; a value is offered as it is stored."""
    url = f"http://127.0.0.1:{cell.http_ports[0]}/"
    large = "9223372036854775807"
    with synod.BlockingCell(cell.hosts) as client:
        for mark in ("__rlock__", "__rlock__", "__lock__"):
            client.create(f"/locks/it's/x{mark}", mark.encode(), ephemeral=True, sequential=True, makepath=True)
        client.create("/settings/shop", b'{"version": 1, "values": {"id": %s}}' % large.encode(), makepath=True)
        page = browser(f"{url}#locks:100%")
        page.get_by_text("No lock matches.").wait_for()
        page.close()
        page = browser(f"{url}#locks:/locks/it's")
        row = page.locator("details.lock")
        row.get_by_text("""synod locks '/locks/it'\\''s'""").wait_for()
        assert row.locator("summary i.holds").count() == 2
        row.get_by_role("button", name="Break the lock").click()
        asked = page.get_by_role("dialog").inner_text()
        assert "Other holders that keep the lock: 1." in asked
        assert "is notified immediately" not in asked, "this client is none of synod's"
        page.keyboard.press("Escape")
        page.keyboard.press("5")
        page.get_by_role("button", name="Change…").click()
        assert page.get_by_role("dialog").get_by_label("Value, as JSON or text").input_value() == large
        page.keyboard.press("Escape")
        page.goto(f"{url}#tree")
        page.get_by_role("button", name="settings").click()
        page.get_by_role("button", name="shop").click()
        page.get_by_text(f'"values": {{\n    "id": {large}\n  }}').wait_for()
        client.delete("/settings", recursive=True)


@pytest.mark.thorough
def test_overwritten_settings_come_back_and_a_text_keeps_its_lines(cell, browser):
    """The history is the way back. A field of a form would drop the ends of lines, so such a text is edited as JSON."""
    with synod.BlockingCell(cell.hosts) as client:
        version = rb'{"version": 1, "values": {"text": "one\ntwo"}}'
        client.create("/settings/mail/history/0000000001", version, makepath=True)
        client.create("/settings/mail/trials")
        client.set("/settings/mail", b"something else")
        page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/#settings")
        page.get_by_role("button", name="Change…").click()
        assert page.get_by_role("dialog").get_by_label("Value, as JSON or text").input_value() == '"one\\ntwo"'
        page.keyboard.press("Escape")
        page.get_by_text("Another client has overwritten").wait_for()
        page.get_by_text("History", exact=True).click()
        for name in ("Roll back…", "Validate", "Publish"):
            page.get_by_role("button", name=name).click()
        page.get_by_text("Another client has overwritten").wait_for(state="detached")
        client.delete("/settings", recursive=True)


@pytest.mark.thorough
def test_only_one_replica_is_said_to_lead(cell, browser):
    """Also after it has handed over, which the page asks for with one question."""
    leader = cell.wait_leader()
    page = browser(f"http://127.0.0.1:{cell.http_ports[leader]}/")
    page.get_by_role("button", name="Transfer leadership…").click()
    page.get_by_role("dialog").get_by_role("button", name="Transfer leadership").click()
    page.get_by_role("dialog").wait_for(state="detached")
    page.locator(".replica", has_text="this replica").get_by_text("follower").wait_for()
    assert page.locator(".replica").get_by_text("leader").count() == 1


@pytest.mark.thorough
def test_a_long_value_can_be_read(cell, browser):
    """The page renews itself each second: what was scrolled or selected stays as it is."""
    where = "() => [document.querySelector('pre').scrollTop, getSelection().toString().length]"
    with synod.BlockingCell(cell.hosts) as client:
        client.create("/long", b"[%s]" % b",".join([b"1234567890"] * 300))
        page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/#tree")
        page.get_by_role("button", name="long").click()
        page.get_by_text("1234567890").first.wait_for()
        page.evaluate(
            "() => { const all = document.querySelector('pre'); all.scrollTop = 2000; getSelection().selectAllChildren(all); }"
        )
        before = page.evaluate(where)
        client.create("/long/child")
        page.get_by_role("button", name="child").wait_for()
        assert page.evaluate(where) == before
        assert before[0] == 2_000
        page.get_by_text("no children").wait_for(state="hidden")
        page.close()  # else it would ask for the deleted znode
        client.delete("/long", recursive=True)


@pytest.mark.thorough
def test_a_long_list_does_not_freeze_the_browser(cell, browser):
    """Each item is looked at a few times, not once for every other one."""
    page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/")
    looks = """async () => {
        const { h, keep } = await import("./page/dom.js");
        let looks = 0;
        keep(document.createElement("div"), [...Array(1000).keys()], item => { looks++; return item; }, item => h("p", {}, String(item)));
        return looks;
    }"""
    assert page.evaluate(looks) < 10_000
    stays_open = """async () => {
        const { h, keep } = await import("./page/dom.js");
        const list = h("div"), build = () => h("section", {}, h("details"));
        keep(list, [1], () => 0, build).querySelector("details").open = true;
        return keep(list, [2], () => 0, build).querySelector("details").open;
    }"""
    assert page.evaluate(stays_open), "the history of settings, when another version is published"


def test_every_page_works_in_both_languages(cell, browser):
    """No page has an error, in light and dark."""
    url = f"http://127.0.0.1:{cell.http_ports[0]}/"
    for language, first in (("en", "Mean latency"), ("zh", "平均延迟")):
        page = browser(f"{url}?lang={language}")
        page.get_by_role("heading", name=first).wait_for()
        for key in "23456":
            page.keyboard.press(key)
            page.locator(f"nav a:nth-child({key})[aria-current]").wait_for()
            page.locator("main h1").wait_for()


@pytest.mark.thorough
def test_a_replica_that_hangs_or_is_far_away_is_no_calm_one(cell, browser):
    """The page says that no answer comes, waits longer than a second for one, and tells a refusal from both."""
    url = f"http://127.0.0.1:{cell.http_ports[0]}/"
    with synod.BlockingCell(cell.hosts) as client:
        client.create("/others", b"", acl=[ACL(PERM_ALL, "digest", "anna:" + "x" * 28)])
    page = browser(f"{url}#tree")
    page.get_by_text("others").click()
    page.get_by_role("alert").get_by_text("you do not have permission to read it").wait_for()
    page.get_by_role("button", name="/", exact=True).click()
    page.get_by_role("alert").wait_for(state="detached")
    assert all("404" in line for line in browser.said), "the browser itself notes the refusal"
    browser.said.clear()
    network = page.context.new_cdp_session(page)
    network.send("Network.enable")
    far = {"offline": False, "latency": 700, "downloadThroughput": -1, "uploadThroughput": -1}
    network.send("Network.emulateNetworkConditions", far)
    page.keyboard.press("2")
    page.get_by_text("No locks are held.").wait_for()
    page.close()

    def impatient(route):
        route.fulfill(
            body=route.fetch().text().replace("PATIENCE = 8000", "PATIENCE = 500"), content_type="text/javascript"
        )

    page = browser(url)
    page.route("**/api.js", impatient)
    page.reload()
    page.get_by_role("heading", name="Mean latency").wait_for()
    page.route("**/page/now*", lambda _: None)  # no answer ever comes
    page.get_by_text("Replica 1 is not responding.").wait_for()
    browser.said.clear()


@pytest.mark.thorough
def test_a_latency_is_one_line_across_idle_seconds_but_not_across_an_outage(cell, browser):
    idle = {"writes_per_s": 0, "request_ms": None, "sync_ms": None, "leader": 1, "elections": 0}
    seconds = [*range(20), *range(40, 60)]
    history = [idle | {"at_ms": 1000 * second, "request_ms": None if second % 3 else 2} for second in seconds]
    page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/")
    page.route("**/page/now*", lambda route: route.fulfill(json=route.fetch().json() | {"history": history}))
    page.reload()
    curves = page.locator(".graph", has_text="Mean latency").locator(".curve")
    curves.first.wait_for(state="attached")
    assert curves.count() == 2
    page.unroute_all(behavior="ignoreErrors")


@pytest.mark.thorough
def test_the_graphs_are_drawn_and_the_locks_have_pages(cell, browser):
    """When the locks of the last page are released, the page before it is shown."""
    with synod.BlockingCell(cell.hosts) as client:
        paths = [
            client.create(f"/many/{n}/x__lock__", ephemeral=True, sequential=True, makepath=True) for n in range(51)
        ]
        page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/")
        page.locator(".graph", has_text="Writes").locator(".curve").first.wait_for(state="attached")
        assert "NaN" not in page.locator("main > .graphs").inner_html()
        page.get_by_role("link", name="Locks", exact=True).click()
        page.get_by_role("button", name="Next").click()
        page.get_by_text("51 to 51 of 51 locks").wait_for()
        page.get_by_text("/many/50", exact=True).wait_for()
        client.delete(paths[-1])
        page.get_by_text("/many/0", exact=True).wait_for()
        page.close()
        client.delete("/many", recursive=True)


def test_a_hundred_edge_sites_are_folded(cell, browser):
    """The list is short until it is opened, fits a phone, and rounds ages up."""
    site = {"state": "offline", "has_connected": True, "age_ms": 60_001, "version": "0.5.0"}
    sites = [{**site, "name": f"store-{n}-" + "x" * 50} for n in range(100)]
    page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/", viewport={"width": 390, "height": 800})
    page.route("**/page/now*", lambda route: route.fulfill(json={**route.fetch().json(), "sites": sites}))
    page.get_by_text("0 of 100 online").wait_for()
    rows = page.locator(".row.site:visible")
    assert rows.count() == 8
    assert "≤ 2 min" in rows.first.inner_text()
    page.get_by_text("92 more").click()
    assert rows.count() == 100
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
    page.unroute_all(behavior="ignoreErrors")


def test_a_tab_says_that_it_is_loading_until_its_data_arrives(cell, browser):
    """An empty layout would claim that there is nothing to show."""
    page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/#calls")
    waiting = []
    page.route("**/page/now*", lambda route: waiting.append(route))
    with page.expect_request("**/page/now*"):
        page.reload()
    page.get_by_role("link", name="Overview").wait_for()
    assert page.get_by_text("Loading…").is_visible()
    page.unroute("**/page/now*")  # lets the waiting request through
    page.get_by_text("No tasks are pending.").wait_for()
    assert page.get_by_text("Loading…").count() == 0
    page.close()

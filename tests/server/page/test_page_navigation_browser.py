"""An operator keeps their place in a real browser: on a narrow screen, by keyboard, and when a znode disappears."""

import asyncio
import json

import pytest

import synod
from _cells import STEADY, RealCell
from server.page.page_calls import call, leave_calls
from server.page.page_club import members, running_club

pytestmark = [pytest.mark.slow, pytest.mark.requires("chromium")]

IS_IN_VIEW = """(element) => {
  const { left, right, top, bottom } = element.getBoundingClientRect();
  return element.contains(document.elementFromPoint((left + right) / 2, (top + bottom) / 2));
}"""
"""Whether an element's center is on the screen, and not below the menu."""


@pytest.fixture(scope="module")
def cell(tmp_path_factory):
    """A cell with one page of records, and two tasks."""
    with (
        RealCell(tmp_path_factory.mktemp("cell"), replicas=1, settings=STEADY) as running,
        running_club(running.hosts, members(20)),
    ):
        asyncio.run(leave_calls(running.hosts, [call(1, 600), call(2, 600)]))
        yield running


@pytest.fixture
def client(cell):
    with synod.BlockingCell(cell.hosts) as connected:
        yield connected


@pytest.fixture
def open_tab(cell, browser):
    def opened(tab, width=1200):
        return browser(f"http://127.0.0.1:{cell.http_ports[0]}/#{tab}", viewport={"width": width, "height": 600})

    return opened


def wait_for_focus(page, locator):
    locator.and_(page.locator(":focus")).wait_for()


def test_a_chosen_record_comes_into_view(open_tab):
    for width in (380, 700):
        page = open_tab("state", width)
        key = page.get_by_role("button", name="/members/m19")
        key.click()
        value = page.locator("pre", has_text="m19@example.com")
        value.wait_for()
        assert value.evaluate(IS_IN_VIEW)
        page.get_by_role("button", name="Close").click()
        wait_for_focus(page, key)
        assert key.evaluate(IS_IN_VIEW)
        page.close()


def test_a_record_is_edited_by_keyboard_and_its_key_has_the_focus_again(open_tab):
    page = open_tab("state")
    key = page.get_by_role("button", name="/members/m00")
    key.press("Enter")
    page.locator("pre", has_text="m0@example.com").wait_for()
    for pressed in ("Tab", "Tab"):
        page.keyboard.press(pressed)
    wait_for_focus(page, page.get_by_role("button", name="Edit…"))
    page.keyboard.press("Enter")
    page.get_by_label("Record, as JSON").fill('{"email":"m0@example.com","points":77}')
    page.get_by_role("dialog").get_by_role("button", name="Save").press("Enter")
    page.get_by_role("cell", name="77", exact=True).wait_for()
    wait_for_focus(page, key)
    page.close()


def test_the_focus_stays_in_a_list_whose_row_is_gone(open_tab):
    page = open_tab("calls")
    page.get_by_role("button", name="Drop…").first.press("Enter")
    page.get_by_role("dialog").get_by_role("button", name="Drop").press("Enter")
    page.get_by_text("1 pending").wait_for()
    assert page.locator(".calls :focus").count() == 1
    page.keyboard.press("Tab")
    wait_for_focus(page, page.get_by_role("button", name="Run now…"))
    page.close()


def test_a_step_down_the_tree_keeps_the_focus_and_shows_the_value(open_tab, client):
    for number in range(30):
        client.create(f"/wide/c{number:02}", makepath=True)
        client.create(f"/wide/last/c{number:02}", makepath=True)
    client.set("/wide/last", b"its value")
    page = open_tab("tree", 380)
    for name in ("wide", "last"):
        page.locator("button.row", has_text=name).press("Enter")
        wait_for_focus(page, page.get_by_role("button", name=name, exact=True))
    assert page.locator("pre", has_text="its value").evaluate(IS_IN_VIEW)
    page.close()


def test_the_tree_shows_the_nearest_parent_of_a_deleted_znode(open_tab, client):
    client.create("/fleet/truck/wheel", makepath=True)
    page = open_tab("tree")
    for name in ("fleet", "truck", "wheel"):
        page.locator("button.row", has_text=name).click()
    page.get_by_role("heading", name="/fleet/truck/wheel").wait_for()
    page.get_by_role("link", name="Locks").click()
    page.get_by_role("heading", name="Locks").wait_for()
    client.delete("/fleet/truck", recursive=True)
    page.get_by_role("link", name="Tree").click()
    page.get_by_role("heading", name="/fleet", exact=True).wait_for()
    assert "/fleet/truck/wheel does not exist" in page.get_by_role("alert").inner_text()
    page.get_by_role("button", name="/", exact=True).click()
    page.get_by_role("alert").wait_for(state="detached")
    page.close()


def test_a_narrow_screen_hides_no_column(open_tab, cell, client):
    """An operator who drains an instance waits for its requests in flight."""
    request = {"key": "/items/7", "method": "POST", "since": 1.8e9, "age": 0.4, "running": 1, "waiting": 42}
    znodes = {
        "/shards/shop/instances/web1-7-0123abcd": {"address": "10.0.0.1:7200"},
        "/callers/shop/i-web1-7-0123abcd": {"running": 1, "waiting": 42, "keys": 1, "requests": [request]},
    }
    for path, value in znodes.items():
        client.create(path, json.dumps(value).encode(), ephemeral=True, makepath=True)

    def check(cells):
        assert [each.text_content() for each in page.locator(cells).all() if each.is_hidden()] == []
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")

    page = open_tab("services", 380)
    instance = page.locator(".row.instance", has_text="web1")
    instance.get_by_text("43", exact=True).wait_for()
    assert instance.locator('[data-label="in flight"]').inner_text() == "43"
    check(".row.instance > *, .row.request > *")

    with synod.Jobs("shop", synod.every(1e9, name="report")(lambda: None), cell=cell.hosts):
        page.get_by_role("link", name="Jobs").click()
        page.get_by_text("shop/report").first.click()
        page.get_by_role("button", name="Run now…").click()
        page.get_by_role("dialog").get_by_role("button", name="Run now").click()
        page.get_by_text("done · manual").wait_for()
        check(".job summary > *, .run > *")
    page.close()

"""The dashboard of a `--join` cell, which always has TLS, in a real browser: a read-only user looks, and an operator acts."""

import contextlib
import json

import pytest
from dashboard_process import dashboard

from _edge_sites import Headquarters
from server.page.conftest import browser as browser

pytestmark = [pytest.mark.slow, pytest.mark.requires("chromium")]

TABS = ("Locks", "Services", "Jobs", "Settings", "Tree", "Records", "Tasks")

FORCED_DRAIN = """import("./page/api.js")
  .then((api) => api.operate("drain", { service: "shop", instance: "127.0.0.1" }))
  .then(() => "accepted", (refusal) => refusal.message)"""


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    """A machine with one instance and one record, and the login of a read-only user in `viewer.toml`."""
    with contextlib.closing(Headquarters(tmp_path_factory.mktemp("cell"))) as made:
        made.start("--instances=1")
        assert made.ask("/items/tea", "POST").json["stock"] == 1
        added = made.command("user", "add", "viewer", "--read-only")
        assert added.returncode == 0, added.stderr
        yield made


@contextlib.contextmanager
def logged_in(browser, **environment):
    """Yield a page of `synod dashboard` that has shown each tab without a notice."""
    with dashboard("--no-browser", **environment) as url:
        page = browser(url)
        page.get_by_text("1 of 1 serving").wait_for()
        root = page.url.partition("#")[0]
        for tab in TABS:
            page.get_by_role("navigation").get_by_role("link", name=tab).click()
            page.locator("main:not([aria-busy]) h1", has_text=tab).wait_for()
            assert page.locator("#notice").all_inner_texts() == []
        yield page
        page.close()
    browser.said[:] = [text for text in browser.said if not text.startswith(root)]  # the login redirects to `root`


def open_record(page):
    page.get_by_role("link", name="Records").click()
    page.get_by_role("button", name="/items/tea").click()
    page.locator("pre").get_by_text('"by": "hq"').wait_for()


def test_a_read_only_user_sees_everything_and_changes_nothing(machine, browser):
    """The replica refuses an action too, so the disabled buttons are not the only guard."""
    with logged_in(browser, SYNOD_CONFIG=str(machine.path / "viewer.toml")) as page:
        open_record(page)
        assert page.get_by_text("you are not logged in as an operator").is_visible()
        assert all(page.get_by_role("button", name=name).is_disabled() for name in ("Edit…", "Delete…"))
        page.get_by_role("link", name="Services").click()
        assert page.get_by_role("button", name="Drain…").is_disabled()
        assert "operator" in page.evaluate(FORCED_DRAIN)
        assert machine.ask("/.synod/ready").status == 200
    [refusal] = browser.said
    assert "403" in refusal
    browser.said.clear()


def test_an_operator_with_the_secret_edits_a_record_and_drains_an_instance(machine, browser):
    with logged_in(browser, SYNOD_CELL=machine.cell, SYNOD_SECRET=machine.secret.reveal()) as page:
        dialog = page.get_by_role("dialog")
        open_record(page)
        page.get_by_role("button", name="Edit…").click()
        dialog.get_by_label("Record, as JSON").fill(json.dumps({"stock": 40, "by": "hq"}))
        dialog.get_by_role("button", name="Save").click()
        page.get_by_text("/items/tea was saved.").wait_for()
        assert machine.ask("/items/tea", "POST").json["stock"] == 41

        page.get_by_role("link", name="Services").click()
        page.get_by_role("button", name="Drain…").click()
        dialog.get_by_text("this instance keeps receiving requests").wait_for()
        dialog.get_by_role("button", name="Drain").click()
        page.get_by_text("drained by CN=admin,O=synod").wait_for()
        assert machine.ask("/items/tea", "POST").json["stock"] == 42, "the last instance keeps its shards"
        page.get_by_role("button", name="Resume…").click()
        dialog.get_by_role("button", name="Resume").click()
        page.get_by_role("button", name="Drain…").wait_for()

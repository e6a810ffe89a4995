"""What an operator reads in a real browser before breaking a lock, dropping a task or draining an instance."""

import asyncio
import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import synod
from _cells import STEADY, RealCell
from _cells import synod as typed
from server.page.page_calls import ERROR, call, leave_calls
from synod.formats.services import Instance, Table

pytestmark = [pytest.mark.slow, pytest.mark.requires("chromium")]


@pytest.fixture(scope="module")
def cell(tmp_path_factory):
    """A cell with a failing task."""
    with RealCell(tmp_path_factory.mktemp("cell"), replicas=1, settings=STEADY) as running:
        asyncio.run(leave_calls(running.hosts, [call(1, 600, ERROR)]))
        yield running


def test_the_age_of_a_lock_starts_when_its_holder_gets_it(cell, browser):
    """Otherwise an operator takes the healthy successor for stuck. It is the same after a break and after a release."""

    def check(holder, not_before_ms):
        age = page.locator("details.lock summary", has_text=holder).locator("time").first
        since_ms = int(age.get_attribute("data-at"))
        assert since_ms >= not_before_ms
        with ThreadPoolExecutor() as thread:  # Playwright has a loop in this one
            done = thread.submit(typed, "locks", "/locks/report", "--json", cell=cell.hosts).result()
        [lock] = json.loads(done.stdout)["locks"]
        assert lock["since_ms"] == lock["queue"][0]["since_ms"] == since_ms

    with synod.BlockingCell(cell.hosts) as client:
        _, second, _ = (
            client.create("/locks/report/x__lock__", name, ephemeral=True, sequential=True, makepath=True)
            for name in (b"first", b"second", b"third")
        )
        page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/#locks:/locks/report")
        page.get_by_role("button", name="Break the lock…").click()
        before_ms = time.time_ns() // 1_000_000
        page.get_by_role("dialog").get_by_role("button", name="Break the lock").click()
        check("second", before_ms)
        before_ms = time.time_ns() // 1_000_000
        client.delete(second)
        check("third", before_ms)
        page.close()


def test_the_dialogs_of_a_task_show_its_arguments(cell, browser):
    """The tasks of one function differ only in them, and a drop is final."""
    page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/#calls")
    for action in ("Drop…", "Retry…"):
        page.get_by_role("button", name=action).click()
        asked = page.get_by_role("dialog").inner_text()
        assert 'order="<b>1"' in asked
        assert f"{1:032x}" in asked
        assert "t0" not in asked, "the value of the argument `token` is a secret"
        page.get_by_role("button", name="Cancel").click()
    page.close()


def test_a_drain_promises_other_instances_only_if_some_are_serving(cell, browser):
    def question():
        page.locator(".row.instance", has_text="web1").get_by_role("button", name="Drain…").click()
        asked = page.get_by_role("dialog").inner_text()
        page.get_by_role("button", name="Cancel").click()
        return asked

    with synod.BlockingCell(cell.hosts) as client:
        client.create("/shards/cart/table", Table.of(["web1"] * 256).encode(), makepath=True)
        client.create("/shards/cart/instances/web1", Instance("web1", "web1:7200").encode(), makepath=True)
        page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/#services")
        alone = question()
        assert "No other instance is serving" in alone
        assert "other instances" not in alone.lower()

        client.create("/shards/cart/instances/web2", Instance("web2", "web2:7200").encode())
        page.locator(".row.instance", has_text="web2").wait_for()
        shared = question()
        assert "Other instances take over its 256 shards" in shared
        assert "No other instance" not in shared
        page.close()

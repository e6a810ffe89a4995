"""Records and tasks in PostgreSQL, in a real browser.

Replicas cannot read the database, so the dashboard names commands. These tests run each command as the page shows it.
"""

# ruff: noqa: F401, F811 -- imported fixtures

import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from fastapi import FastAPI
from pydantic import BaseModel
from starlette.testclient import TestClient

import synod
from _cells import STEADY, RealCell
from _cells import synod as run_synod
from framework.state.state_databases import direct_url, server
from synod.framework.state.postgres import _call_report

pytestmark = [pytest.mark.slow, pytest.mark.requires("chromium", "postgres")]


class Order(BaseModel):
    id: int
    status: str = "new"


@pytest.fixture(scope="module")
def shop(tmp_path_factory, server):
    """A running service in a chroot. Charging an order fails while its ID is in `declined`."""
    url, declined = direct_url(server), set()
    with RealCell(tmp_path_factory.mktemp("shop"), settings=STEADY) as cell, pytest.MonkeyPatch.context() as patch:
        patch.setattr(_call_report, "REPORT_S", 0.2)
        app = synod.Service("shop", api := FastAPI(), cell=f"{cell.hosts}/team", state=url)
        orders = app.table("/orders/{id}", Order, ttl_s=7200)

        @app.transaction
        async def charge(order_id: int):
            if order_id in declined:
                raise ValueError("the card was declined")
            (await orders.get(order_id)).status = "paid"

        @api.post("/orders")
        async def place(order: Order, delay_s: float | None = None):
            await orders.put(order)
            if delay_s is not None:
                charge.send_after(delay_s, order.id)

        @api.get("/orders/{order_id}")
        async def status(order_id: int):
            return (await orders.get(order_id)).status

        with TestClient(app) as http:
            page_url = f"http://127.0.0.1:{cell.http_ports[0]}/"
            yield SimpleNamespace(page_url=page_url, hosts=cell.hosts, database=url, http=http, declined=declined)


def run_shown(shop, page, sentence, *, environment=None, **placeholders):
    """Run the command that follows a sentence on the page, and return its output."""
    shown = page.locator("p", has_text=sentence).locator("code").inner_text()
    assert shown.endswith("--database URL --cell HOSTS/team")
    placeholders |= {"URL": shop.database, "HOSTS/team": f"{shop.hosts}/team"}
    _synod, *words = (placeholders.get(word, word) for word in shlex.split(shown))
    with ThreadPoolExecutor() as thread:  # Playwright has a loop in this thread
        done = thread.submit(run_synod, *words, environment=environment).result()
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def test_the_records_tab_names_commands_that_show_and_edit_a_record(shop, module_browser, tmp_path):
    shop.http.post("/orders", json={"id": 1}).raise_for_status()
    page = module_browser(shop.page_url + "#state")
    page.get_by_text("The data is in PostgreSQL at").wait_for()
    page.get_by_text("A record of /orders/{id} expires 2 h after its last change.").wait_for()
    assert page.get_by_role("heading", name="Browse").is_hidden()

    shown = run_shown(shop, page, "To see a record and when it expires", KEY="/orders/1")
    assert '{"id":1,"status":"new"}' in shown
    assert "this record expires at" in shown

    editor = tmp_path / "editor.py"
    editor.write_text("""import pathlib, sys; pathlib.Path(sys.argv[1]).write_text('{"status": "gift"}')""")
    environment = {"VISUAL": shlex.join([sys.executable, str(editor)])}
    run_shown(shop, page, "To edit it", KEY="/orders/1", environment=environment)
    assert shop.http.get("/orders/1").json() == "gift"
    page.close()


def test_the_tasks_tab_follows_the_commands_that_it_names(shop, module_browser):
    """One task fails. The other is a timer, which runs in this test only because of `--retry`."""
    shop.declined.add(2)
    for order_id, delay_s in ((2, 0), (3, 3600)):
        shop.http.post("/orders", json={"id": order_id}, params={"delay_s": delay_s}).raise_for_status()
    page = module_browser(shop.page_url)
    page.locator(".trouble", has_text="the card was declined").first.get_by_role("link").click()
    page.get_by_text("2 pending, 0 overdue, 1 failing").wait_for()
    assert page.locator(".calls").get_by_role("button").count() == 0

    def task_id(order_id):
        return page.locator(".row.call", has_text=f"order_id={order_id}").locator("p.quiet code").inner_text()

    run_shown(shop, page, "To retry a task", ID=task_id(3))
    page.get_by_text("1 pending, 0 overdue, 1 failing").wait_for()
    run_shown(shop, page, "To drop a task", ID=task_id(2))
    page.get_by_text("No tasks are pending.").wait_for()
    assert [shop.http.get(f"/orders/{order_id}").json() for order_id in (2, 3)] == ["new", "paid"]
    page.close()

"""The dashboard in a real browser tells the truth about a change or a search that is slow, lost, rejected or empty.

All tests share one cell with one service. Each changes its own record.
"""

import json
import re
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from fastapi import FastAPI
from pydantic import BaseModel
from starlette.testclient import TestClient

import synod
from _cells import STEADY, RealCell
from synod.formats.state import Layout

pytestmark = [pytest.mark.slow, pytest.mark.requires("chromium")]

SETTINGS = "/settings/bank"
BALANCES = {"ann": 100, "bob": 1500, "slow": 100, "lost": 100, "resent": 100, "twice": 100, "converted": 100}


class Account(BaseModel):
    name: str
    balance: int


@dataclass(frozen=True)
class Fees:
    fee: int = 0
    banner: str = ""


@pytest.fixture(scope="module")
def bank(tmp_path_factory):
    """A cell with a running service that has a table and settings."""
    with RealCell(tmp_path_factory.mktemp("bank"), settings=STEADY) as cell, synod.BlockingCell(cell.hosts) as client:
        app = synod.Service("bank", FastAPI(), cell=cell.hosts)
        accounts = app.table("/accounts/{name}", Account)
        settings = synod.Settings(Fees, SETTINGS, cell=cell.hosts)

        @app.transaction
        async def open_accounts():
            for name, balance in BALANCES.items():
                await accounts.put(Account(name=name, balance=balance))

        with TestClient(app) as http, http.portal.wrap_async_context_manager(settings):
            http.portal.call(open_accounts)
            yield SimpleNamespace(
                url=f"http://127.0.0.1:{cell.http_ports[0]}/",
                client=client,
                publish=lambda **values: http.portal.call(settings.editor.change, values),
            )


@pytest.fixture
def open_tab(bank, module_browser):
    """Return a function that opens the dashboard. The browser logs the requests that these tests make fail."""
    yield lambda address: module_browser(bank.url + address)
    for context in module_browser.chromium.contexts:
        context.close()
    said, module_browser.said[:] = [*module_browser.said], []
    assert [line for line in said if not line.startswith("Failed to load resource")] == []


def balance_of(bank, name):
    return json.loads(bank.client.get(Layout("bank").key_path(f"/accounts/{name}"))[0])["state"]["balance"]


def edit_record(page, name, **fields):
    """Open a record's editor and type new values. Return the dialog."""
    page.get_by_role("button", name=f"/accounts/{name}").click()
    page.locator(".found", has_text=name).locator("[data-key=edit]").click()
    dialog = page.get_by_role("dialog")
    text = dialog.locator("textarea")
    text.fill(json.dumps(json.loads(text.input_value()) | fields))
    return dialog


def change_fee(page, value):
    """Open the dialog of a setting and type a value. Return the dialog."""
    page.locator(".row.setting", has_text="fee").get_by_role("button").click()
    dialog = page.get_by_role("dialog")
    dialog.locator("[name=value]").fill(value)
    return dialog


def lose_response(route):
    """The replica gets the request, and the browser gets no response."""
    route.fetch()
    route.abort()


def send_twice(route):
    """Do what Chromium does if a connection that it has used before closes without a response."""
    route.fetch()
    route.continue_()


def test_a_change_that_is_on_its_way_cannot_be_canceled(bank, open_tab):
    page, held = open_tab("#state"), []
    page.route("**/operator/record", lambda route: held.append(route))
    dialog = edit_record(page, "slow", balance=7)
    with page.expect_request("**/operator/record"):
        dialog.get_by_role("button", name="Save").click()
    assert dialog.get_by_role("button", name="Cancel").is_disabled()
    for _ in range(3):  # a browser lets a page prevent only the first `cancel` event
        page.keyboard.press("Escape")
    assert dialog.is_visible()
    held.pop().continue_()
    page.get_by_text("/accounts/slow was saved.").wait_for()
    assert balance_of(bank, "slow") == 7


def test_a_validation_and_a_rejected_change_can_be_canceled(open_tab):
    page = open_tab("#settings")
    page.route("**/operator/settings", lambda route: None)
    dialog = change_fee(page, "1")
    dialog.get_by_role("button", name="Validate").click()
    dialog.get_by_role("button", name="Cancel").click()
    dialog.wait_for(state="detached")

    page.get_by_role("link", name="Records").click()
    edit_record(page, "ann", balance="much").get_by_role("button", name="Save").click()
    dialog.get_by_role("alert").get_by_text("Nothing was changed").wait_for()
    page.keyboard.press("Escape")
    dialog.wait_for(state="detached")


def test_a_lost_response_is_an_unknown_outcome(bank, open_tab):
    """The instance converts the text to a number, so the page cannot recognize the operator's own value."""
    page = open_tab("#state")
    page.route("**/operator/record", lose_response)
    dialog = edit_record(page, "lost", balance="8")
    dialog.get_by_role("button", name="Save").click()
    dialog.locator("pre").get_by_text('"balance": 8').wait_for()
    dialog.get_by_role("alert").filter(has_text="The change may have been applied.").wait_for()
    assert "possibly by your own request" in dialog.inner_text()
    assert "Failed to fetch" not in dialog.inner_text()
    assert balance_of(bank, "lost") == 8


def test_a_record_that_holds_the_operators_value_counts_as_saved(bank, open_tab):
    page = open_tab("#state")
    for balance, failure in enumerate((lose_response, send_twice)):
        page.route("**/operator/record", failure, times=1)
        dialog = edit_record(page, "resent", balance=balance)
        dialog.get_by_role("button", name="Save").click()
        dialog.wait_for(state="detached")
        page.get_by_text("/accounts/resent was saved.").wait_for()
        page.locator(".found").wait_for(state="hidden")
        assert balance_of(bank, "resent") == balance


def test_a_rejected_change_is_not_called_saved_when_somebody_else_wrote_the_same_value(bank, open_tab):
    """Two operators each take 10 from a balance of 100. The second must learn that only one change was applied."""
    first, second = (edit_record(open_tab("#state"), "twice", balance=90) for _ in range(2))
    first.get_by_role("button", name="Save").click()
    first.wait_for(state="detached")
    second.get_by_role("button", name="Save").click()
    second.get_by_role("alert").get_by_text("The change was not applied.").wait_for()
    assert "The record has changed since you opened it." in second.inner_text()


def test_a_request_that_the_browser_repeats_is_not_called_rejected(bank, open_tab):
    """The repetition would conflict with the version that the first request has published."""
    page = open_tab("#settings")
    dialog = change_fee(page, "4")
    validate, confirm = (dialog.get_by_role("button", name=name) for name in ("Validate", "Publish"))
    validate.click()
    confirm.wait_for()
    page.route("**/operator/settings", send_twice, times=1)
    confirm.click()
    dialog.get_by_role("alert").get_by_text("The change may have been applied.").wait_for()
    validate.click()
    dialog.get_by_role("status").get_by_text("→ 4").wait_for()
    assert json.loads(bank.client.get(SETTINGS)[0])["values"]["fee"] == 4


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        ({"status": 504, "body": "<h1>Gateway Time-out</h1>"}, "may have been applied"),
        ({"status": 200, "body": '{"version'}, "may have been applied"),
        ({"status": 503, "json": {"error": "the connection was lost"}}, "may have been applied"),
        ({"status": 502, "json": {"error": "No replica responds", "is_unsent": True}}, "was not applied"),
        (
            {"status": 403, "content_type": "text/plain", "body": "This browser is not logged in."},
            "was not applied.*not logged in",
        ),
    ],
)
def test_any_dialog_tells_an_unknown_outcome_from_a_rejection(open_tab, response, expected):
    page = open_tab("#services")
    page.route("**/operator/drain", lambda route: route.fulfill(**response))
    page.get_by_role("button", name="Drain…").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_role("button", name="Drain").click()
    dialog.get_by_role("alert").filter(has_text=re.compile(expected)).wait_for()


@pytest.mark.parametrize("is_rollback", [False, True], ids=["change", "rollback"])
def test_publishing_works_again_after_the_operator_has_seen_a_newer_version(bank, open_tab, is_rollback):
    def published():
        return json.loads(bank.client.get(SETTINGS)[0])["values"]

    bank.publish(fee=5, banner="old")
    bank.publish(fee=1)
    page = open_tab("#settings")
    if is_rollback:
        page.get_by_text("History").click()
        page.get_by_role("button", name="Roll back…").first.click()
    else:
        change_fee(page, "5")
    dialog = page.get_by_role("dialog")
    validate, confirm = (dialog.get_by_role("button", name=name) for name in ("Validate", "Publish"))
    validate.click()
    confirm.wait_for()
    bank.publish(banner="sale")
    confirm.click()
    dialog.get_by_role("alert").get_by_text("Nothing was published").wait_for()
    assert published() == {"fee": 1, "banner": "sale"}

    validate.click()
    dialog.get_by_role("status").get_by_text('banner: "old" → "sale"').wait_for()
    confirm.click()  # such as the second half of a double click
    dialog.locator("[type=checkbox]:invalid:focus").wait_for()
    assert published() == {"fee": 1, "banner": "sale"}
    dialog.get_by_label("Apply my change anyway").check()
    confirm.click()
    dialog.wait_for(state="detached")
    assert published() == {"fee": 5, "banner": "old" if is_rollback else "sale"}


def test_a_value_that_is_typed_during_a_validation_is_not_called_accepted(open_tab):
    page, held = open_tab("#settings"), []
    page.route("**/operator/settings", lambda route: held.append(route), times=1)
    dialog = change_fee(page, "77")
    with page.expect_request("**/operator/settings"):
        dialog.get_by_role("button", name="Validate").click()
    dialog.locator("[name=value]").fill("much")
    held.pop().continue_()
    assert dialog.locator("button.sure:enabled").inner_text() == "Validate"
    assert "accepted" not in dialog.inner_text()


def test_a_filter_finds_records_or_says_what_it_understands(open_tab):
    page = open_tab("#state")

    def wait_for_only(key):
        page.locator("tr.key:only-child", has_text=key).wait_for()

    name, balance = (page.get_by_label(f"Filter by {column}") for column in ("name", "balance"))
    balance.fill(">=1,000")
    wait_for_only("/accounts/bob")
    balance.fill("")
    name.fill("ann ")
    wait_for_only("/accounts/ann")
    balance.fill("!=100")
    page.get_by_text("No record that you may read matches.").wait_for()
    name.fill("b")
    wait_for_only("/accounts/bob")
    balance.fill("=>1k")
    page.get_by_text("A comparison starts with =, !=, <, <=, > or >=.").wait_for()

    name.fill("")
    balance.fill("")
    page.get_by_role("searchbox").fill(" /accounts/an ")
    wait_for_only("/accounts/ann")


def test_a_search_of_the_tree_finds_paths_or_says_that_none_matches(open_tab):
    page = open_tab("#tree")
    page.get_by_role("searchbox").fill("nowhere")
    note = page.get_by_text("No path that you may read contains this text.")
    note.wait_for()
    page.get_by_role("searchbox").fill("bank/trials ")
    page.get_by_role("button", name=f"{SETTINGS}/trials").first.wait_for()
    assert note.is_hidden()


def test_a_value_is_never_converted_without_a_word(bank, open_tab):
    page = open_tab("#state")
    dialog = edit_record(page, "converted", balance=True)
    dialog.get_by_role("button", name="Save").click()
    dialog.get_by_role("alert").get_by_text("balance is true, which would be saved as 1").wait_for()
    assert balance_of(bank, "converted") == 100

    dialog.locator("textarea").fill('{"balance": "0042"}')
    dialog.get_by_role("button", name="Save").click()
    page.get_by_text('balance was saved as 42, not as "0042"').wait_for()
    assert balance_of(bank, "converted") == 42


def test_a_rejection_has_a_chinese_lead_in_and_names_whole_commands(open_tab):
    page = open_tab("?lang=zh#state")
    dialog = edit_record(page, "ann", colour="red")
    dialog.get_by_role("button", name="保存").click()
    alert = dialog.get_by_role("alert")
    alert.filter(has_text=re.compile(r"^修改未生效。.*`synod state --import`")).wait_for()
    dialog.get_by_role("button", name="取消").click()

    page.locator("nav [href='#settings']").click()
    change_fee(page, "much").get_by_role("button", name="校验").click()
    alert.filter(has_text=re.compile(r"^校验未通过。.*fee")).wait_for()


def test_the_frame_and_the_history_of_settings_are_chinese(open_tab):
    page = open_tab("?lang=zh#settings")
    dialog = change_fee(page, "9")
    for name in ("校验", "发布"):
        dialog.get_by_role("button", name=name).click()
    page.get_by_text("历史版本").click()
    page.locator(".versions li", has_text="→ 9").get_by_text("运维人员").wait_for()
    assert page.get_by_role("link", name="跳到正文").count() == 1
    assert page.get_by_role("navigation", name="页面").count() == 1

    page.route("**/page/now*", lambda route: route.fulfill(status=403, body="the login has expired"))
    page.get_by_role("alert").get_by_text("无法加载此页面。").wait_for()

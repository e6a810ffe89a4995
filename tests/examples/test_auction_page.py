"""Two bidders use the page of examples/auction in Chromium, while its instances are killed."""

import os
import signal
import uuid

import httpx
import pytest
from running_example import button, lose_the_response, retried, running

from _waiting import PATIENCE_S, wait_for
from server.page.conftest import browser as browser

pytestmark = [pytest.mark.slow, pytest.mark.requires("chromium")]

TITLE = "<img src=x onerror=alert(1)>" + "W" * 32
"""Must stay text, and must not widen a phone's page."""


def card(page, title):
    return page.locator("#on-sale li", has_text=title)


def bid(page, title, amount):
    card(page, title).get_by_label("Your bid").fill(str(amount))
    button(card(page, title), "Bid").click()


def wait_for_wallet(page, dollars):
    page.locator("#wallet").get_by_text(dollars, exact=True).wait_for()


def test_two_bidders_compete_through_kills(tmp_path, browser):
    """Both instances are killed in turn, so each page loses its stream, and each key loses its owner."""
    with running("auction", tmp_path, LAST_CALL_S="0") as house:
        desktop = browser(f"{house.url}?user=desktop")
        phone = browser(f"{house.url}?user=phone", viewport={"width": 360, "height": 740}, color_scheme="dark")
        for page in (desktop, phone):
            page.set_default_timeout(1000 * PATIENCE_S)
            wait_for_wallet(page, "$1,000")
        assert button(phone, "Bid").first.bounding_box()["y"] < 700, "a phone shows a lot without scrolling"

        desktop.route("**/deposits?*", lose_the_response, times=1)
        with desktop.expect_response("**/deposits?*"):
            button(desktop, "Add $500").click()
        wait_for_wallet(desktop, "$1,500")

        seller = browser(house.url)
        seller.get_by_label("Title").fill(TITLE)
        seller.get_by_label("Duration").select_option("10 minutes")
        button(seller, "Sell").click()
        assert button(card(seller, TITLE), "Bid").is_disabled()
        assert card(seller, TITLE).locator(".price").inner_text() == "From $1"
        seller.close()
        countdown = card(phone, TITLE).locator("time")
        before = countdown.inner_text()
        wait_for(lambda: countdown.inner_text() != before, "the countdown")

        first, second = house.instances()
        draft = card(phone, TITLE).get_by_label("Your bid")
        draft.fill("1001")
        os.kill(first, signal.SIGKILL)
        bid(desktop, TITLE, 100)
        card(phone, TITLE).get_by_text("desktop leads").wait_for()
        wait_for_wallet(desktop, "$1,400")
        phone.keyboard.press("Enter")  # the update has kept the draft and its focus
        phone.get_by_text("You do not have enough money.").wait_for()

        os.kill(second, signal.SIGKILL)
        bid(phone, TITLE, 150)
        desktop.locator("#my-bids").get_by_text("Outbid by phone").wait_for()
        wait_for_wallet(desktop, "$1,500")
        wait_for_wallet(phone, "$850")
        desktop.get_by_label("Order").select_option("Highest bid")
        desktop.locator("#on-sale li:first-child", has_text=TITLE).wait_for()
        assert phone.evaluate("document.documentElement.scrollWidth") == 360

        with httpx.Client(base_url=house.url, timeout=PATIENCE_S, trust_env=False) as http:

            def post(path, **options):
                return retried(http.post, path, headers={"Idempotency-Key": uuid.uuid4().hex}, **options)

            def sell_to_the_phone():
                lot = post("/auctions?user=desktop", json={"title": "Vase", "duration_s": 2}).json()["id"]
                return post(f"/auctions/{lot}/bids?user=phone&amount=50").is_success

            wait_for(sell_to_the_phone, "a bid before the auction closes")
        phone.locator("#my-bids li", has_text="Vase").get_by_text("You won").wait_for()
        wait_for_wallet(desktop, "$1,550")
        wait_for_wallet(phone, "$800")
    assert "graceful shutdown exceeded" not in house.log.read_text(), "open pages do not delay a shutdown"
    desktop.close()
    phone.close()
    browser.said[:] = [text for text in browser.said if not text.startswith("Failed to load resource")]

"""Two buyers use the page of examples/tickets in Chromium, while its instances are killed."""

import os
import signal

import pytest
from running_example import button, lose_the_response, running
from ticket_sale import mail_server

from _waiting import PATIENCE_S, wait_for
from server.page.conftest import browser as browser

pytestmark = [pytest.mark.slow, pytest.mark.requires("chromium")]


def test_two_buyers_share_a_seat_map_through_kills(tmp_path, browser):
    """Both instances are killed in turn, so each page loses its stream, and the show loses its owner."""
    with mail_server() as mail, running("tickets", tmp_path, HOLD_S="600", SMTP_SERVER=mail.address) as sale:
        url, instances = sale.url, sale.instances()
        desktop = browser(f"{url}?user=desktop")
        phone = browser(f"{url}?user=phone", viewport={"width": 360, "height": 740})
        for page in (desktop, phone):
            page.set_default_timeout(1000 * PATIENCE_S)
            page.get_by_text("$0", exact=True).wait_for()

        guest = browser(url, viewport={"width": 360, "height": 740})
        guest.set_default_timeout(1000 * PATIENCE_S)
        balance = guest.get_by_text("$100", exact=True)
        assert balance.bounding_box()["y"] < 740, "a phone shows the wallet without scrolling"
        assert int(guest.get_by_text("serves this page").inner_text().split()[1]) in instances
        guest.close()

        desktop.route("**/deposit?*", lose_the_response, times=1)
        button(desktop, "Add $100").click()
        desktop.get_by_text("$100", exact=True).wait_for()

        button(desktop, "Seat 7, free").click()
        assert button(phone, "Seat 7, held").is_disabled()
        countdown = desktop.get_by_text("Held for")
        before = countdown.inner_text()
        wait_for(lambda: countdown.inner_text() != before, "the countdown")

        button(phone, "Seat 8, free").click()
        button(phone, "Buy seat 8").click()
        phone.get_by_text("Seat 8 was not paid for").wait_for()
        button(phone, "Add $100").click()
        phone.get_by_text("$100", exact=True).wait_for()
        button(phone, "Seat 8, free").click()

        for buyer, viewer, seat, instance in ((desktop, phone, 7, instances[0]), (phone, desktop, 8, instances[1])):
            os.kill(instance, signal.SIGKILL)
            button(buyer, f"Buy seat {seat}").click()
            button(buyer, f"Seat {seat}, sold, yours").wait_for()
            button(viewer, f"Seat {seat}, sold").wait_for()
            buyer.get_by_text("$70", exact=True).wait_for()

        assert phone.evaluate("document.documentElement.scrollWidth") == 360
        wait_for(lambda: len(mail.tickets) >= 2, "the emails")
        assert sorted(mail.tickets.values()) == [("paxos", "7", "desktop"), ("paxos", "8", "phone")]
        desktop.close()
        phone.close()
    browser.said[:] = [text for text in browser.said if not text.startswith("Failed to load resource")]

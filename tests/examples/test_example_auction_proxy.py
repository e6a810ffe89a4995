"""examples/auction as a real site: three machines behind `synod proxy`, visited in Chromium over HTTPS."""

import shutil
import signal

import psutil
import pytest
from running_example import EXAMPLES, button

from _cells import free_ports
from _certificates import replica_files
from _waiting import PATIENCE_S
from machine.machine_processes import machines as machines
from server.page.conftest import browser as browser
from tools.proxy.proxy_parts import Proxy

pytestmark = [pytest.mark.slow, pytest.mark.requires("chromium", "haproxy")]


@pytest.mark.timeout(400)
def test_ten_tabs_get_live_bids_through_a_renewal_and_a_kill(tmp_path, machines, browser):
    """The tabs share the browser's connections, of which HTTP/1.1 allows only six."""
    for name in ("auction.py", "index.html"):
        shutil.copy(EXAMPLES / "auction" / name, tmp_path)
    ports = free_ports(9)
    for number in range(3):
        words = (f"--port={ports[number]}", "--instances=1", f"--internal-ports={ports[3]}-{ports[-1]}")
        machines.start(number, "run", "auction:app", *words)
    for number in range(3):
        machines.says(number, "Ctrl-C")
    login = {"SYNOD_CELL": machines.list(), "SYNOD_SECRET": machines.secret.reveal()}
    with Proxy(tmp_path, "--cert", replica_files(tmp_path).cert, "--http2", service="auction", **login) as proxy:
        window = browser.chromium.new_context(base_url=f"https://127.0.0.1:{proxy.port}", ignore_https_errors=True)
        window.set_default_timeout(1000 * PATIENCE_S)
        cards = []
        for number in range(10):
            tab = window.new_page()
            tab.goto(f"/?user=tab{number}")
            tab.get_by_text("Live", exact=True).wait_for()
            cards.append(tab.locator("#on-sale li", has_text="Vase"))
        assert len({tab.inner_text("#instance") for tab in window.pages}) == 3, "each machine has streams"
        tab.get_by_label("Title").fill("Vase")
        tab.get_by_label("Duration").select_option("10 minutes")
        button(tab, "Sell").click()

        def all_see_a_bid(bidder, amount):
            cards[bidder].get_by_label("Your bid").fill(str(amount))
            button(cards[bidder], "Bid").click()
            for card in cards:
                card.get_by_text(f"${amount}", exact=True).wait_for()

        all_see_a_bid(0, 100)
        proxy.process.send_signal(signal.SIGHUP)
        proxy.logs("reloaded the certificate")
        all_see_a_bid(1, 200)
        supervisor = psutil.Process(machines.running[0].pid)
        supervisor.suspend()  # so that it replaces no child
        for process in (*supervisor.children(recursive=True), supervisor):
            process.kill()
        all_see_a_bid(2, 300)
        for tab, dollars in zip(window.pages, ("$1,000", "$1,000", "$700"), strict=False):
            tab.locator("#wallet").get_by_text(dollars, exact=True).wait_for()

"""An operator changes a setting and drains an instance in a real browser, at a real cell."""

import asyncio
import threading
from dataclasses import dataclass

import pytest

import synod
from _cells import STEADY, RealCell
from _waiting import wait_for
from synod.service import Registration

pytestmark = [pytest.mark.slow, pytest.mark.requires("chromium")]


@dataclass(frozen=True)
class Shop:
    discount: int = 0


class Program(threading.Thread):
    """A program with settings, and an instance of a service."""

    def __init__(self, hosts: str) -> None:
        super().__init__()
        self._hosts = hosts
        self._loop: asyncio.AbstractEventLoop | None = None
        self._end = asyncio.Event()
        self.shop: synod.Settings[Shop] | None = None

    def run(self) -> None:
        asyncio.run(self._work())

    async def _work(self) -> None:
        self._loop = asyncio.get_running_loop()
        async with (
            synod.connect(self._hosts) as cell,
            Registration(cell, "shop", "http://10.0.0.7:80"),
            synod.Settings(Shop, "/settings/shop", cell=cell) as shop,
        ):
            self.shop = shop
            await self._end.wait()

    def end(self) -> None:
        """End the program."""
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._end.set)
        self.join()


def test_a_setting_is_changed_and_an_instance_drained(tmp_path, browser):
    """The questions say what will happen; the program follows; a refused value stays in the dialog with its reason."""
    with RealCell(tmp_path, settings=STEADY) as cell:
        program = Program(cell.hosts)
        program.start()
        try:
            shop = wait_for(lambda: program.shop, "the program")
            page = browser(f"http://127.0.0.1:{cell.http_ports[0]}/#settings", viewport={"width": 390, "height": 800})
            page.get_by_role("button", name="Set another value").click()
            dialog = page.get_by_role("dialog")
            dialog.get_by_label("Name", exact=True).fill("discount")
            dialog.get_by_label("Value").fill("much")
            dialog.get_by_role("button", name="Validate").click()
            dialog.get_by_role("alert").get_by_text("Nothing was published").wait_for()
            assert all("400" in line for line in browser.said), "the browser itself notes the refusal"
            browser.said.clear()
            dialog.get_by_label("Value").fill("10")
            dialog.get_by_role("button", name="Validate").click()
            dialog.get_by_text("validated the change and accepted it").wait_for()
            assert shop.now.discount == 0
            dialog.get_by_role("button", name="Publish").click()
            dialog.wait_for(state="detached")
            wait_for(lambda: shop.now.discount == 10, "the new value")
            page.get_by_text("version 1 · 1 running instance").wait_for()
            assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), (
                "nothing is wider than the screen"
            )
            page.keyboard.press("3")
            page.get_by_role("button", name="Drain").click()
            dialog.get_by_text("No other instance is serving").wait_for()
            dialog.get_by_label("Reason").fill("<b>new disk</b>")
            dialog.get_by_role("button", name="Drain").click()
            page.get_by_text("drained by an operator: <b>new disk</b>").wait_for()
            page.get_by_role("button", name="Resume").click()
            dialog.get_by_role("button", name="Resume").click()
            page.get_by_role("button", name="Drain").wait_for()
            assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), (
                "nothing is wider than the screen"
            )
            page.close()
        finally:
            program.end()

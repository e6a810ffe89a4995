"""What several tests of the page share: a browser."""

import contextlib
import os

import pytest


@pytest.fixture
def browser(tmp_path):
    """Debian's Chromium. An error in its console, or a request to another place, fails the test."""
    yield from _browser(tmp_path)


@pytest.fixture(scope="module")
def module_browser(tmp_path_factory):
    """One `browser` for a whole module. The module must have no async test, because Playwright keeps its loop running."""
    yield from _browser(tmp_path_factory.mktemp("browser"))


def _browser(home):
    from playwright.sync_api import sync_playwright

    environment = {**os.environ, "XDG_CONFIG_HOME": str(home), "HOME": str(home)}
    said = []
    with (
        sync_playwright() as playwright,
        contextlib.closing(
            playwright.chromium.launch(executable_path="/usr/bin/chromium", env=environment)
        ) as chromium,
    ):

        def note(message) -> None:
            # The page may poll a lock or a znode that the test's cleanup has just deleted.
            is_polled = any(path in message.location["url"] for path in ("/page/tree", "/page/lock"))
            if not (is_polled and "404" in message.text):
                said.append(message.text)

        def opened(url: str, **options):
            page = chromium.new_page(**options)
            page.set_default_timeout(20_000)
            page.on("console", note)
            page.on("pageerror", lambda error: said.append(str(error)))
            page.on(
                "request",
                lambda request: (
                    None
                    if request.url.startswith(url.partition("#")[0].partition("?")[0])
                    else said.append(request.url)
                ),
            )
            page.goto(url)
            return page

        opened.said, opened.chromium = said, chromium
        yield opened
    assert said == []

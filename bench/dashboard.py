"""Take the manual's screenshots of the dashboard: `python -m bench.dashboard docs/images [SECONDS]`.

Three replicas and three instances of an example shop run under load for SECONDS (300 by default), with one leadership
transfer. Then Debian's Chromium takes the pictures. With 0 seconds, everything runs until Ctrl-C, and no pictures
are taken: use that to work on the dashboard.

The button for the language needs a Chinese font (Debian: `apt-get install fonts-noto-cjk`).
"""

import asyncio
import base64
import contextlib
import math
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import httpx
from playwright.async_api import Page, async_playwright

import synod
from synod.framework.settings import Editor

from .peers import SynodCell, free_ports

COLLAGE_CSS: Final = """
body { margin: 0; padding: 28px; display: grid; grid-template-columns: 1fr 1fr; gap: 20px;
       background: linear-gradient(135deg, #16325c, #1a56b0 55%, #2a9d9a); }
div { border-radius: 10px; overflow: hidden; background: #f7f7f5; box-shadow: 0 8px 24px rgb(0 0 0 / .3); }
div:first-child { grid-column: 1 / 3; }
img { display: block; width: 100%; }
"""
"""Arranges the screenshots of three tabs in the home page's picture."""


@contextlib.contextmanager
def instance(cell: SynodCell, host: str, port: int) -> Iterator[None]:
    """Run one instance of the shop."""
    command = [sys.executable, "-m", "synod", "run", "bench._dashboard_app:app", "--port", str(port)]
    with subprocess.Popen(command, env={**os.environ, "SYNOD_CELL": cell.hosts, "SHOP_HOST": host}) as process:
        try:
            yield
        finally:
            process.terminate()


async def write(hosts: str) -> None:
    """Write to the cell at a rate that rises and falls."""
    async with synod.connect(hosts) as client:
        path = await client.create("/carts/cart-", sequential=True, makepath=True)
        while True:
            now = time.monotonic()
            count = round(12 + 4 * math.sin(now / 23) + 2 * math.sin(now / 5) + random.uniform(-2, 2))
            await asyncio.gather(*(client.set(path, b"{}") for _ in range(count)), return_exceptions=True)
            await asyncio.sleep(0.1)


async def call(http: httpx.AsyncClient, ports: list[int], skus: range, seconds: float) -> None:
    """Send one request after another to the shop. Each takes about this long."""
    while True:
        url = f"http://127.0.0.1:{random.choice(ports)}/items/sku-{random.choice(skus)}"
        with contextlib.suppress(httpx.HTTPError):
            await http.put(url, params={"seconds": round(seconds * random.uniform(0.5, 1.5), 3)})
        await asyncio.sleep(0.1)


async def buy(http: httpx.AsyncClient, ports: list[int]) -> None:
    """Place orders and read them, in bursts that compete for one customer."""
    names = ["ann", "ben", "chen", "dara", "emil", "farid", "gita"]
    while True:
        url = f"http://127.0.0.1:{random.choice(ports)}/customers/{random.choice(names)}"
        total = {"total": f"{random.uniform(5, 90):.2f}"}
        requests = [http.post(f"{url}/orders", params=total) for _ in range(random.choice((1, 1, 3)))]
        await asyncio.gather(*requests, http.get(url), return_exceptions=True)
        await asyncio.sleep(0.3)


async def publish(hosts: str) -> None:
    """Give the settings a history."""
    async with synod.connect(hosts) as client:
        editor = Editor(client, "/settings/shop", lambda _: None)
        await editor.change({"pool.size": 25}, by="anna@ops", why="More traffic")
        await editor.change({"checkout": "one_page"}, environment="staging", by="ben@ops", why="Try the new checkout")
        await editor.change({"discount": 10}, by="anna@ops", why="January sale")


async def leader_url(http: httpx.AsyncClient, cell: SynodCell) -> str:
    """Return the URL of the leader's dashboard."""
    status = (await http.get(f"http://127.0.0.1:{cell.http_ports[0]}/status")).json()
    return f"http://127.0.0.1:{cell.http_ports[status['leader'] - 1]}/"


async def screenshot(page: Page, url: str, *, down_to: str, width: int = 1120, opens: str = "") -> bytes:
    """Take a picture of a tab, from its top to just below the last element that matches `down_to`."""
    await page.set_viewport_size({"width": width, "height": 1600})
    await page.goto(url)
    await page.locator(down_to).last.wait_for()
    if opens:
        await page.locator(opens).first.click()
    await page.mouse.move(0, 0)
    await asyncio.sleep(5)  # replicas and instances report only while someone looks
    await page.evaluate("document.activeElement.blur()")
    box = await page.locator(down_to).last.bounding_box()
    assert box is not None
    bottom = box["y"] + box["height"] + 20
    return await page.screenshot(clip={"x": 0, "y": 0, "width": width, "height": bottom}, animations="disabled")


async def take_pictures(url: str, directory: Path, stop_follower: Callable[[], None], watch_s: float) -> None:
    """Write dashboard.png, a picture of each tab, and one of the findings while a replica is down."""
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path="/usr/bin/chromium")
        page = await browser.new_page(device_scale_factor=1.5, locale="en-US", timezone_id="UTC")
        await page.goto(f"{url}#now")
        await asyncio.sleep(watch_s)  # the graphs of a service begin when the page is opened
        overview = await screenshot(page, f"{url}#now", down_to=".service-graphs")
        tabs = {
            "overview": await screenshot(page, f"{url}#now", down_to=".briefs"),
            "services": await screenshot(page, f"{url}#services", down_to="main section"),
            "locks": await screenshot(page, f"{url}#locks", down_to=".sheet", opens="details.lock summary"),
            "jobs": await screenshot(page, f"{url}#jobs", down_to="main .sheet", opens="details.job summary"),
            "settings": await screenshot(page, f"{url}#settings", down_to="main section"),
            "state": await screenshot(page, f"{url}#state", down_to=".keys", opens="tr.key button"),
        }
        windows = [overview, tabs["state"], tabs["jobs"]]
        stop_follower()
        tabs["findings"] = await screenshot(page, url, down_to=".sheet:has(.trouble):not(.notes)")
        for name, picture in tabs.items():
            (directory / f"dashboard-{name}.png").write_bytes(picture)
        images = (f'<div><img src="data:image/png;base64,{base64.b64encode(one).decode()}"></div>' for one in windows)
        page = await browser.new_page(viewport={"width": 1176, "height": 400}, device_scale_factor=1.5)
        await page.set_content(f"<!doctype html><style>{COLLAGE_CSS}</style>{''.join(images)}")
        await page.screenshot(path=directory / "dashboard.png", full_page=True)
        await browser.close()


async def main(directory: Path, seconds: float) -> None:
    """Run the cell and the shop under load, and take the pictures."""
    with tempfile.TemporaryDirectory() as data, SynodCell(Path(data), 3) as cell, contextlib.ExitStack() as instances:
        ports = free_ports(3)
        for number, port in enumerate(ports):
            instances.enter_context(instance(cell, f"app{number + 1}", port))
        async with httpx.AsyncClient(timeout=30, trust_env=False) as http:
            work = [write(f"127.0.0.1:{port}") for port in cell.ports]
            work += [call(http, ports, range(100, 900), 0.05) for _ in range(2)]
            work += [call(http, ports, skus, 2.5) for skus in (range(17, 18),) * 2 + (range(20, 90),) * 3]
            work.append(buy(http, ports))
            load = asyncio.gather(*work)
            print(f"the dashboard is at {await leader_url(http, cell)}, and the cell at {cell.hosts}", flush=True)
            await asyncio.sleep(0.6 * seconds or 30)
            await publish(cell.hosts)
            await http.post(f"{await leader_url(http, cell)}operator/transfer-leader", json={"why": "kernel update"})
            await asyncio.sleep(5 if seconds else math.inf)
            url = await leader_url(http, cell)
            follower = next(number for number, port in enumerate(cell.http_ports) if f":{port}/" not in url)
            await take_pictures(url, directory, lambda: cell.processes.kill(follower), 0.4 * seconds)
            load.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await load


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), float(sys.argv[2]) if len(sys.argv) > 2 else 300))

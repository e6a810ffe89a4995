"""Take the screenshot of examples/auction: `python -m bench.auction docs/images`.

Three instances run with a temporary cell. A few guests bid, and Debian's Chromium takes the picture.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import httpx
from playwright.sync_api import sync_playwright

from .peers import free_ports

EXAMPLE: Final = Path(__file__).parents[1] / "examples" / "auction"
USER: Final = "guest-4711"
BIDS: Final = [
    ("Quorum at Dawn", USER, 240),
    ("Five Replicas", USER, 90),
    ("Five Replicas", "guest-2181", 125),
    ("Olives", "guest-2181", 60),
    ("The Election", "guest-1998", 310),
    ("A Lease on Summer", "guest-1998", 45),
]


def take_picture(url: str, path: Path) -> None:
    with sync_playwright() as playwright, httpx.Client(base_url=url, trust_env=False) as http:
        browser = playwright.chromium.launch(executable_path="/usr/bin/chromium")
        page = browser.new_page(viewport={"width": 1160, "height": 600}, device_scale_factor=1.5)
        page.goto(f"{url}/?user={USER}")
        page.locator("#on-sale li").nth(5).wait_for()
        lots = {lot["title"]: lot["id"] for lot in http.get("/overview?user=house").json()["on_sale"]}
        lots["Blue Hour"] = http.post("/auctions?user=house", json={"title": "Blue Hour", "duration_s": 2}).json()["id"]
        for title, user, amount in [("Blue Hour", USER, 180), *BIDS]:
            http.post(f"/auctions/{lots[title]}/bids", params={"user": user, "amount": amount}).raise_for_status()
        page.get_by_text("You won").wait_for()
        page.screenshot(path=path, full_page=True)


def main(directory: Path) -> None:
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "synod", "run", "auction:app", "--instances", "3", "--port", str(port)]
    environment = {name: value for name, value in os.environ.items() if name not in ("SYNOD_CELL", "DATABASE_URL")}
    with subprocess.Popen(command, cwd=EXAMPLE, env=environment, stdout=subprocess.PIPE, text=True) as run:
        try:
            print(run.stdout.readline(), end="")  # the instances are ready
            take_picture(f"http://127.0.0.1:{port}", directory / "auction.png")
        finally:
            run.terminate()


if __name__ == "__main__":
    main(Path(sys.argv[1]))

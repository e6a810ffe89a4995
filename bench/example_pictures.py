"""Take the screenshots of the auction and the ticket sale: `python -m bench.example_pictures docs/images`.

Three instances of each example run with a temporary cell. A few guests use it, and Debian's Chromium takes the picture.
"""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

import httpx
from playwright.sync_api import Page, sync_playwright

from .peers import free_ports

EXAMPLES: Final = Path(__file__).parents[1] / "examples"
USER: Final = "guest-4711"
BIDS: Final = [
    ("Quorum at Dawn", USER, 240),
    ("Five Replicas", USER, 90),
    ("Five Replicas", "guest-2181", 125),
    ("Olives", "guest-2181", 60),
    ("The Election", "guest-1998", 310),
    ("A Lease on Summer", "guest-1998", 45),
]
SOLD: Final = [*range(3, 10), *range(16, 21), 23, 24, 27, 28, 31, 32, 33, 41, 42, 49, 50, 67, 68]
HELD: Final = [10, 11, 39, 40, 58, 64]


def bid(page: Page, http: httpx.Client) -> None:
    page.locator("#on-sale li").nth(5).wait_for()
    lots = {lot["title"]: lot["id"] for lot in http.get("/overview?user=house").json()["on_sale"]}
    lots["Blue Hour"] = http.post("/auctions?user=house", json={"title": "Blue Hour", "duration_s": 2}).json()["id"]
    for title, user, amount in [("Blue Hour", USER, 180), *BIDS]:
        http.post(f"/auctions/{lots[title]}/bids", params={"user": user, "amount": amount}).raise_for_status()
    page.get_by_text("You won").wait_for()


def book(page: Page, http: httpx.Client) -> None:
    bought = {**{seat: f"guest-{seat}" for seat in SOLD}, 29: USER, 30: USER}
    held = {**{seat: f"guest-{seat}" for seat in HELD}, 43: USER, 44: USER}
    for user in set(bought.values()):
        http.post(f"/wallets/{user}/deposit", params={"cents": 20_000}).raise_for_status()
    for action, seats in (("hold", bought), ("buy", bought), ("hold", held)):
        for seat, user in seats.items():
            http.post(f"/shows/paxos/seats/{seat}/{action}", params={"user": user}).raise_for_status()
    page.locator("#map .sold").nth(len(bought) - 1).wait_for()
    page.locator("#map .held").nth(len(held) - 1).wait_for()


def take_picture(example: str, use: Callable[[Page, httpx.Client], None], directory: Path) -> None:
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    command = [sys.executable, "-m", "synod", "run", f"{example}:app", "--instances", "3", "--port", str(port)]
    environment = {name: value for name, value in os.environ.items() if name not in ("SYNOD_CELL", "DATABASE_URL")}
    environment["SYNOD_CELL"] = "local"  # each picture starts empty
    with subprocess.Popen(command, cwd=EXAMPLES / example, env=environment, stdout=subprocess.PIPE, text=True) as run:
        try:
            print(run.stdout.readline(), end="")  # the instances are ready
            with sync_playwright() as playwright, httpx.Client(base_url=url, trust_env=False) as http:
                browser = playwright.chromium.launch(executable_path="/usr/bin/chromium")
                page = browser.new_page(viewport={"width": 1160, "height": 600}, device_scale_factor=1.5)
                page.goto(f"{url}/?user={USER}")
                use(page, http)
                page.screenshot(path=directory / f"{example}.png", full_page=True, animations="disabled")
        finally:
            run.terminate()


if __name__ == "__main__":
    take_picture("auction", bid, Path(sys.argv[1]))
    take_picture("tickets", book, Path(sys.argv[1]))

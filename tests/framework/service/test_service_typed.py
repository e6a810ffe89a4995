"""Programs that use the package pass a strict type checker."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]

PROGRAM = """
import httpx
import httpx2
import synod
from starlette.applications import Starlette
from synod.service import KeyedRequests, LoadReports, Registration, Transport


async def main() -> None:
    async with synod.connect("host:2181") as cell, Registration(cell, "orders", "http://host:8000"):
        async with httpx2.AsyncClient(mounts={"synod://": Transport(cell)}) as client:
            print((await client.get("synod://orders/")).status_code)
        async with httpx2.AsyncClient(transport=Transport(cell, service="orders")) as client:
            print((await client.get("http://orders/")).status_code)
        async with httpx.AsyncClient(mounts={"synod://": Transport(cell, http=httpx)}) as other:
            print((await other.get("synod://orders/")).status_code)
        app = KeyedRequests(Starlette(), cell, key=lambda scope: str(scope["path"]), namespace="orders")
        print(LoadReports(app).meter.in_flight)
"""

TABLES = """
from dataclasses import dataclass
from datetime import timedelta
from typing import assert_type

import synod


@dataclass
class Account:
    name: str


app = synod.Service("bank")
accounts = app.table("/accounts/{name}", Account, index=["name"], unique=[("name",)])


@app.task(attempts=3)
def mail(to: str) -> None: ...


@app.transaction
async def load(name: str) -> Account | None:
    assert_type(await accounts.find(name=name), list[Account])
    assert_type((await accounts.page()).items, list[Account])
    return assert_type(await accounts.get(name), Account | None)


@app.transaction(name="other")
def load_blocking(name: str) -> Account | None:
    assert_type(accounts.blocking.first(), Account | None)
    assert_type(accounts.blocking.add(Account(name)), Account)
    return assert_type(accounts.blocking.get(name), Account | None)


class Teller:
    @app.transaction
    def serve(self, name: str) -> int:
        return 1


async def main() -> None:
    assert_type(await load("ann"), Account | None)
    assert_type(load_blocking("ann"), Account | None)
    assert_type(Teller().serve("ann"), int)
    mail.send("ann")
    load.send_after(timedelta(days=1), name="ann")

    # In strict mode, a comment that ignores no error is an error.
    await load(1)  # type: ignore[arg-type]
    load_blocking()  # type: ignore[call-arg]
    load.send(1)  # type: ignore[arg-type]
    mail(1)  # type: ignore[arg-type]
    mail.send(cc="ann")  # type: ignore[call-arg]
    mail.send_after(60, 1)  # type: ignore[arg-type]
    Teller().serve(1)  # type: ignore[arg-type]
    await accounts.add("ann")  # type: ignore[arg-type]
"""


def test_ordinary_use_passes_a_strict_type_checker(tmp_path):
    """This holds with either HTTP library, and with tables, whose mistakes it finds."""
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    tables = tmp_path / "tables.py"
    tables.write_text(TABLES)
    options = ["--config-file", str(ROOT / "pyproject.toml")]  # as for the package itself, so that its cache is used
    done = subprocess.run(
        [sys.executable, "-m", "mypy", *options, str(program), str(tables)],
        cwd=ROOT, capture_output=True, text=True, timeout=240, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr

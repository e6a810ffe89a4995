"""Programs that use the package pass a strict type checker."""

from __future__ import annotations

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


def test_ordinary_use_passes_a_strict_type_checker(tmp_path):
    """This holds with either HTTP library."""
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    options = ["--config-file", str(ROOT / "pyproject.toml")]  # as for the package itself, so that its cache is used
    done = subprocess.run(
        [sys.executable, "-m", "mypy", *options, str(program)],
        cwd=ROOT, capture_output=True, text=True, timeout=240, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr

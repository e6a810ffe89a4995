"""The applications in the guides to jobs and dynamic configuration run."""

from __future__ import annotations

import shlex
from typing import Any

from starlette.testclient import TestClient

from _cells import wait_for
from _docs import blocks, page
from synod.testing import CellFixture
from synod.tools.cli._app import app


def test_the_command_of_the_settings_changes_the_price(synod_cell: CellFixture) -> None:
    """The first example serves, and takes the value of the command below it."""
    names: dict[str, Any] = {}
    exec(blocks("python", page("guide/dynamic-configuration"))[0], names)
    command = shlex.split(blocks("sh", page("guide/dynamic-configuration"))[0].splitlines()[1], comments=True)
    with TestClient(names["app"]) as client:
        assert client.get("/price").json() == 100
        assert not app([*command[1:], "--cell", synod_cell.hosts], standalone_mode=False)
        wait_for(lambda: client.get("/price").json() == 90, "the new price")


def test_the_application_with_jobs_starts(synod_cell: CellFixture) -> None:
    """Its lifespan brings the four jobs into the cell that `SYNOD_CELL` names."""
    names: dict[str, Any] = {"__name__": "shop"}
    exec(blocks("python", page("guide/jobs"))[0], names)
    cell = synod_cell.connect_blocking()
    with TestClient(names["app"]):
        wait_for(lambda: sum(name.startswith("shop.") for name in cell.children("/jobs/shop")) == 4, "the jobs")

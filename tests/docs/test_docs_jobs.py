"""The applications in the guides to jobs and dynamic configuration run."""

import shlex
from typing import Any

from starlette.testclient import TestClient

from _docs import example, page
from _waiting import wait_for
from synod.testing import CellFixture
from synod.tools.cli._app import app


def test_the_command_of_the_settings_changes_the_price(synod_cell: CellFixture) -> None:
    """The first example serves, and takes the value of the command below it."""
    names: dict[str, Any] = {}
    exec(example(page("guide/dynamic-configuration"), "settings-shop"), names)
    command = shlex.split(example(page("guide/dynamic-configuration"), "settings-set").splitlines()[0])
    with TestClient(names["app"]) as client:
        assert client.get("/price").json() == 100
        assert not app([*command[1:], "--cell", synod_cell.hosts], standalone_mode=False)
        wait_for(lambda: client.get("/price").json() == 90, "the new price")


def test_the_application_with_jobs_starts(synod_cell: CellFixture) -> None:
    """Its lifespan brings both jobs into the cell that `SYNOD_CELL` names."""
    names: dict[str, Any] = {"__name__": "shop"}
    exec(example(page("guide/jobs"), "jobs-shop"), names)
    cell = synod_cell.connect_blocking()
    with TestClient(names["app"]):
        wait_for(lambda: sum(name.startswith("shop.") for name in cell.children("/jobs/shop")) == 2, "the jobs")

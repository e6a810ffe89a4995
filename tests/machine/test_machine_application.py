"""The replica of `synod run --join` does not depend on the application."""

import socket

import pytest

from _cells import FEW_SHARDS, http, synod
from _waiting import wait_for
from machine.machine_processes import APP, PATIENCE_S, Machines, machines  # noqa: F401 -- a fixture

pytestmark = pytest.mark.slow

LIFESPAN = f"""{FEW_SHARDS}
import asyncio, contextlib, os
from starlette.applications import Starlette

@contextlib.asynccontextmanager
async def lifespan(app):
    %s
    yield

app = Starlette(lifespan=lifespan)
"""

STATEFUL = f"""{FEW_SHARDS}
import fastapi, synod

api = fastapi.FastAPI()

@api.api_route("/items/{{sku}}", methods=["GET", "POST"])
async def item(sku: str):
    return synod.state()

app = synod.Service("shop", api, key="/items/{{sku}}", state=True)
"""


class Shop:
    """A service on the only machine of its cell."""

    def __init__(self, cell: Machines) -> None:
        self.cell = cell
        self.deploy = (cell.path / "shop.py").write_text

    def start(self, *options: str) -> None:
        ports = f"--internal-ports={self.cell.entries[1].port}-{self.cell.entries[5].port}"
        words = ["shop:app", "--name=shop", f"--port={self.cell.public_port}", ports, "--linger=0", *options]
        self.cell.start(0, "run", *words, listed="0")

    def responds(self, status: int, text: str = "", path: str = "/.synod/ready") -> str:
        def response() -> tuple[int, str] | None:
            assert self.cell.running[0].poll() is None
            try:
                found = http(self.cell.public_port, path)
            except OSError:
                return None
            return found if found[0] == status and text in found[1] else None

        return wait_for(response, f"{status} {text}", PATIENCE_S)[1]

    def is_reported(self, reason: str = "") -> bool:
        """Return whether `synod doctor` says that this machine serves no requests."""
        login = {"SYNOD_SECRET": self.cell.secret.reveal()}
        report = synod("doctor", "--json", cell=self.cell.list("0"), environment=login).stdout
        return "service-not-running" in report and reason in report

    def reload(self) -> tuple[int, str]:
        done = synod("reload", str(self.cell.running[0].pid))
        return done.returncode, done.stderr


@pytest.fixture
def shop(machines: Machines) -> Shop:  # noqa: F811 -- the fixture
    return Shop(machines)


def test_a_member_outlives_broken_releases_and_starts_the_fixed_one(shop: Shop) -> None:
    """Callers learn the kind of each failure. Only the log has its text, which may contain a password."""
    shop.deploy("raise ConnectionError('hunter2')")
    shop.start("--key=/items/{sku}")
    assert "hunter2" not in shop.responds(503, "ConnectionError")
    shop.cell.says(0, "hunter2")
    assert shop.reload()[0] == 1, "there is no instance to replace, which is not a success"
    for source, reason in {
        "def broken(:": "SyntaxError",
        "raise SystemExit(0)": "exit code 0",
        "import os; os.kill(os.getpid(), 9)": "SIGKILL",
        LIFESPAN % "raise OSError('hunter2')": "lifespan",
    }.items():
        shop.deploy(source)
        assert "hunter2" not in shop.responds(503, reason)
    wait_for(lambda: shop.is_reported("lifespan"), "the finding", PATIENCE_S)
    shop.cell.command("create", "/written", done_if="exists")
    shop.deploy(APP)
    shop.cell.says(0, "1 instance at")
    assert {http(shop.cell.public_port, "/")[0] for _ in range(20)} == {200}
    wait_for(lambda: not shop.is_reported(), "the end of the finding", PATIENCE_S)
    shop.cell.stop(0)


def test_a_member_outlives_a_busy_port_and_a_start_that_hangs(shop: Shop) -> None:
    shop.deploy(LIFESPAN % "await asyncio.Event().wait()")
    with socket.create_server(("127.0.0.1", shop.cell.public_port)):
        shop.start("--key=/items/{sku}", "--start=1")
        shop.cell.says(0, "cannot listen")
        wait_for(lambda: shop.is_reported("Cannot listen"), "the finding", PATIENCE_S)
    shop.responds(503, "--start")
    shop.cell.stop(0)


def test_a_replica_imports_no_file_of_the_application(shop: Shop) -> None:
    """A release may add a module with the name of a library."""
    (shop.cell.path / "release").mkdir()
    (shop.cell.path / "release/click.py").write_text("raise SystemExit(7)")
    shop.start("--chdir=release")
    shop.responds(503, "exit code 7")


def test_a_crash_loop_is_reported(shop: Shop) -> None:
    shop.deploy(APP.replace('"http":', '"http":\n        os._exit(7)'))
    shop.start("--key=/items/{sku}")
    shop.responds(503, "keep exiting soon after their start (exit code 7)", "/")
    wait_for(lambda: shop.is_reported("keep exiting"), "the finding", PATIENCE_S)


def test_state_is_changed_in_maintenance_mode(shop: Shop) -> None:
    """`--instances 0` runs the cell without loading the application."""
    shop.start("--instances=0")
    shop.responds(503, "maintenance")
    assert "maintenance" in shop.reload()[1]
    export = shop.cell.path / "shop.jsonl"
    export.write_text('{"key":"/items/5","state":{"stock":3}}\n')
    backup = str(shop.cell.path / "monday.synod")
    shop.cell.command("state", "shop", "--import", str(export))
    shop.cell.command("backup", backup)
    shop.cell.command("state", "shop", "--delete", "--yes")
    shop.cell.command("restore", backup, "--cell", shop.cell.list("0"), "--below", "/state/shop", "--force")
    shop.cell.stop(0)
    shop.deploy(STATEFUL)
    shop.start()
    shop.responds(200, '"stock":3', "/items/5")
    login = {"SYNOD_SECRET": shop.cell.secret.reveal()}
    refused = synod("state", "shop", "--delete", "--yes", cell=shop.cell.list("0"), environment=login)
    assert "--instances 0" in refused.stderr


def test_instances_start_after_their_login_was_deleted(shop: Shop) -> None:
    """The login is in the data directory, so it is lost with the replica's data."""
    shop.deploy(STATEFUL)
    shop.start()
    shop.responds(200)
    login = shop.cell.path / "data-0/client.toml"
    login.unlink()
    wait_for(login.exists, "the new login")
    assert shop.reload() == (0, "")

"""The previous release and this version read each other's failing loops, the mark `served` and `application.json`."""

import json
from pathlib import Path

import pytest

import synod
from _cells import config_document, write_config
from _waiting import wait_for
from releases.processes import (
    PATIENCE_S,
    ROLLBACK,
    SIDE_BY_SIDE,
    SYNOD,
    UPGRADE,
    Site,
    wait_for_finding,
)

SERVICE = Path(__file__).with_name("service_with_tasks.py")

pytestmark = [*SIDE_BY_SIDE, pytest.mark.parametrize(("writer", "reader"), [UPGRADE, ROLLBACK])]

FAILING_LOOP = """
import asyncio, inspect, synod
from synod.client._internal import start_loop

publish_failure = inspect.getmodule(start_loop).publish_failure  # its module differs between releases

async def main():
    async with synod.connect() as cell:
        publish_failure(cell, "the scan", KeyError, seconds=600)
        await asyncio.Event().wait()

asyncio.run(main())
"""

APPLICATION_FILE = """
import json, pathlib
from synod.formats.services import ApplicationPhase
from synod.server._machine_status import application_state
from synod.tools.runner._application_file import ApplicationFile

file = ApplicationFile(pathlib.Path.cwd(), "shop:app")
"""


@pytest.fixture
def site(reader, tmp_path):
    """A cell of the reader's version, because a replica derives the findings."""
    document = config_document(tmp_path)
    config = write_config(tmp_path / "replica.toml", document)
    site = Site(tmp_path, SYNOD_CELL=document["listen"]["client"])
    site.run(reader, *SYNOD, "format", config)
    with site.process(reader, *SYNOD, "serve", config):
        site.run(reader, *SYNOD, "ls", "/", "--timeout", str(PATIENCE_S))
        yield site


def test_a_failing_loop_is_reported(site, writer, reader):
    with site.process(writer, "-c", FAILING_LOOP) as process:
        finding = wait_for_finding(site, reader, "warning", "service-background-failing")
    assert finding["subject"].endswith(f":{process.pid}")
    assert "KeyError keeps interrupting the scan." in finding["details"]


def test_a_crashed_service_is_critical_until_it_is_stopped_on_purpose(site, writer, reader):
    def is_marked():
        return cell.exists("/shards/bank/served")

    words = ["-m", "uvicorn", f"{SERVICE.stem}:app", f"--app-dir={SERVICE.parent}", "--port=0"]
    with (
        synod.BlockingCell(site.variables["SYNOD_CELL"]) as cell,
        site.process(writer, *words, SYNOD_SESSION_TIMEOUT_MS="4000") as process,
    ):
        wait_for(is_marked, "the start of the service", PATIENCE_S)
        process.kill()
    wait_for_finding(site, reader, "critical", "service-down")
    with site.instance(reader, SERVICE):
        pass
    wait_for_finding(site, reader, "warning", "service-down")


def test_the_application_file_is_read_by_the_replica_and_by_the_next_run(tmp_path, writer, reader):
    site = Site(tmp_path)
    write = "file.write(ApplicationPhase.SERVING, chroot='/team', service='商店'); print(json.dumps(file.variables))"
    [variables] = site.lines(writer, "-c", APPLICATION_FILE + write)
    read = "state = application_state(); print(json.dumps([state.phase, state.chroot, file.last_service]))"
    assert json.loads(site.run(reader, "-c", APPLICATION_FILE + read, **variables)) == ["serving", "/team", "商店"]

"""What a supervisor tells its replica and the cell about the application."""

import errno
import socket
from types import SimpleNamespace
from unittest import mock

import pytest

from synod.formats.services import APPLICATION_VARIABLE, ApplicationPhase, Load
from synod.server._machine_status import application_state
from synod.tools.runner._application_file import ApplicationFile
from synod.tools.runner._supervisor import Supervisor, SupervisorOptions
from synod.tools.runner._watchdog import WARN_S


@pytest.fixture
def new_run(tmp_path, monkeypatch):
    def start(target="shop:app"):
        file = ApplicationFile(tmp_path, target)
        monkeypatch.setenv(APPLICATION_VARIABLE, file.variables[APPLICATION_VARIABLE])
        return file

    return start


def test_a_killed_run_leaves_its_name_but_does_not_count_as_serving(new_run):
    new_run().write(ApplicationPhase.SERVING, chroot="", service="shop")
    assert application_state().phase == "serving"
    assert (new_run().last_service, new_run("blog:app").last_service) == ("shop", "")
    assert application_state().phase == "starting"


def test_a_failed_write_leaves_no_outdated_phase(new_run, tmp_path):
    file = new_run()
    file.write(ApplicationPhase.SERVING, chroot="", service="shop")
    with mock.patch("synod.runtime.platform.rename", side_effect=OSError(errno.ENOSPC, "No space left on device")):
        file.write(ApplicationPhase.STARTING, chroot="", service="shop")
    assert application_state().phase == "starting"
    file.write(ApplicationPhase.SERVING, chroot="", service="shop")
    assert application_state().phase == "serving"


async def test_a_machine_that_loads_or_hangs_does_not_serve(new_run, monkeypatch):
    options = SupervisorOptions(count=2, hosts="127.0.0.1:1", linger_s=0, drain_s=0, application_file=new_run())
    with socket.socket() as public:
        supervisor = Supervisor([], options, public=public, releases=None, watchdog=None, announce=print)
    first, second = instances = [SimpleNamespace(load=Load(), pulse=SimpleNamespace(silent_s=0)) for _ in range(2)]
    monkeypatch.setattr(supervisor, "_serving", lambda: instances)

    def phase():
        supervisor._report_hang()
        supervisor._report()
        return application_state().phase

    first.load = None
    assert phase() == "starting"
    second.load = None
    first.pulse.silent_s = WARN_S
    assert phase() == "serving"
    second.pulse.silent_s = WARN_S
    assert phase() == "starting"
    first.pulse.silent_s = 0
    assert phase() == "serving"

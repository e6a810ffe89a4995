"""Real power cuts, which `make power-cuts` runs. The files are named `cuts_*.py`, so pytest collects them only by their path."""

import contextlib
import signal
import tempfile
from pathlib import Path

import pytest
from power_computer import Computer, kill_programs
from power_disk import FILE_SYSTEMS, Disk, enter_own_mount_namespace


@pytest.fixture(scope="session")
def _own_mounts():
    enter_own_mount_namespace()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the fixtures clean up


@pytest.fixture(params=FILE_SYSTEMS)
def new_computer(request, _own_mounts, tmp_path):
    """Return a function that creates a computer. A test runs once for each file system."""
    with contextlib.ExitStack() as cleanup:

        def create():
            folder = Path(tempfile.mkdtemp(prefix="computer-", dir=tmp_path))
            disk = Disk(folder, FILE_SYSTEMS[request.param])
            cleanup.callback(disk.remove)
            disk.format()
            disk.check_that_a_cut_loses_data()
            computer = Computer(disk, logs=folder)
            cleanup.callback(kill_programs, computer)
            return computer

        yield create


@pytest.fixture
def computer(new_computer):
    return new_computer()

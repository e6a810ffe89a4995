"""The tests of storage use a disk, also where other tests keep their files in memory."""

import os
import tempfile
from pathlib import Path

import pytest


@pytest.fixture
def tmp_path(tmp_path):
    if not tmp_path.is_relative_to("/dev/shm") or not os.access("/var/tmp", os.W_OK):
        yield tmp_path
        return
    with tempfile.TemporaryDirectory(prefix="synod-test-", dir="/var/tmp") as directory:
        yield Path(directory)

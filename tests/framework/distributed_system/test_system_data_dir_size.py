"""The data directory of named nodes stays in proportion to their values."""

import contextlib

import pytest

from synod import DistributedSystem, Request

SETTLED_BYTES = 24 << 20


def size_of(directory):
    size = 0
    for file in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # a running replica deletes files
            size += file.stat().st_size
    return size


@pytest.mark.parametrize(
    ("starts", "writes"),
    [pytest.param(2, 200, marks=pytest.mark.slow), pytest.param(60, 1, marks=pytest.mark.thorough)],
    ids=["writes", "starts"],
)
def test_the_data_dir_stays_small(tmp_path, starts, writes):
    value = None
    for start in range(starts):
        with DistributedSystem(["node1", "node2", "node3"], data_dir=tmp_path) as system:
            assert system.process_request(Request("read", "k")).value == value
            for write in range(writes):
                value = [start, write, "x" * 300 * writes]
                assert system.process_request(Request("write", "k", value))
            # Only later snapshots remove the log that was written during a snapshot, however long that took.
            for _ in range(10 * writes):
                if size_of(tmp_path) < SETTLED_BYTES:
                    break
                assert system.process_request(Request("write", "small", 0))
    assert size_of(tmp_path) < 36 << 20

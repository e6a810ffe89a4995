"""The data directory of named nodes stays in proportion to their values."""

from __future__ import annotations

import pytest

from synod import DistributedSystem, Request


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
    assert sum(file.stat().st_size for file in tmp_path.rglob("*")) < 36 << 20

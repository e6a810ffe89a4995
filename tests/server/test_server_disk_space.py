"""Low disk space is reported before the replica stops voting."""

import shutil

import pytest

from _cells import Replica, config_document, http, small_disk, synod
from _waiting import wait_for
from synod.server._disk_space import disk_space

GIB = 1 << 30


@pytest.mark.parametrize(
    ("total", "free", "data", "is_low"),
    [
        (4_000, 20, 0, False),
        (4_000, 1, 0, True),
        (1, 0.5, 0, False),
        (1, 0, 0, True),
        (100, 3, 2, True),
        (0, 0, 1, False),
    ],
)
def test_the_threshold_suits_small_and_large_disks(monkeypatch, total, free, data, is_low):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: (total * GIB, 0, int(free * GIB)))
    assert disk_space("data", data * GIB).is_low == is_low


def test_a_missing_directory_is_not_a_full_disk(tmp_path):
    assert disk_space(str(tmp_path / "deleted"), GIB) == (None, None)


@pytest.mark.slow
def test_the_doctor_the_metrics_and_the_log_warn_while_the_replica_still_votes(tmp_path):
    with small_disk(tmp_path / "disk", "300m") as disk, Replica(tmp_path, config_document(disk)) as replica:
        assert "disk-low" not in synod("doctor", cell=replica.hosts).stdout
        (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free - (50 << 20)))
        report = synod("doctor", cell=replica.hosts).stdout
        assert "[disk-low]" in report
        assert str(disk) in "".join(report.split())
        metrics = dict(line.rsplit(" ", 1) for line in http(replica.http_port, "/metrics")[1].splitlines())
        assert float(metrics["synod_disk_free_bytes"]) < float(metrics["synod_disk_free_min_bytes"])
        assert float(metrics["synod_abstaining"]) == 0
        wait_for(lambda: "disk space is low" in replica.output(), "the warning")
        (disk / "filler").unlink()
        assert "disk-low" not in synod("doctor", cell=replica.hosts).stdout

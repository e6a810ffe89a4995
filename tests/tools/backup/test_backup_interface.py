"""Backup and restore work without the command line: they return their results, and report instead of printing."""

import pytest

import synod
from _cells import Replica
from _waiting import PATIENCE_S
from synod.admin import AdminClient, ReplicaEndpoint
from synod.tools.backup import CellBackups, open_output, read_selection, restore_online, verify


@pytest.mark.slow
async def test_a_program_takes_verifies_and_restores_a_backup(tmp_path, capsys):
    """The caller provides the connections."""
    warnings, progress, file = [], [], str(tmp_path / "backup.synod")
    reports = {"warn": warnings.append, "progress": progress.append}
    with Replica(tmp_path) as replica:
        endpoint = ReplicaEndpoint(1, f"127.0.0.1:{replica.http_port}", leads=True)
        backups = CellBackups(replicas=[endpoint], connect=AdminClient, timeout=PATIENCE_S, **reports)
        async with synod.connect(replica.hosts) as cell:
            await cell.create("/stock", b"1")
            await cell.set("/stock", b"2")
            capsys.readouterr()
            with open_output(file, force=False, warn=warnings.append) as output:
                assert backups.take(output)["recorded"]
            assert verify(file).damage == []
            await cell.delete("/stock")
            selected = read_selection(file, below="/stock", warn=warnings.append)
            counts = await restore_online(cell, selected, force=False, **reports)
            assert (counts.created, (await cell.get("/stock"))[0]) == (1, b"2")
    assert [warning.partition(",")[0] for warning in warnings] == ["the version of /stock is lower than in the backup"]
    assert "wrote 1 changes" in progress
    assert capsys.readouterr() == ("", "")

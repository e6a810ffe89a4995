"""The client config files in a cell's directory follow its members."""

import tomllib
from pathlib import Path

import pytest

from synod.admin import ReplicaEndpoint
from synod.certs import Bundle
from synod.tools.cli import _member


def test_a_moved_replica_gets_its_new_address_in_the_logins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the operator cannot reach the cell after three moves. Credentials and a chroot stay as they are."""
    bundle = Bundle.create(tmp_path / "prod", ["db1", "db2", "db3"])
    app = bundle.issue_user("app")
    app.write_text(app.read_text().replace('db3:2181"', 'db3:2181/team"'))
    before = [tomllib.loads(path.read_text()) for path in (bundle.login, app)]
    config = bundle.config_of(bundle.machines[1]).replace("db2", "db9")
    monkeypatch.setattr(_member, "find_member", lambda *_: ReplicaEndpoint(1, "", True, cell_id=bundle.cell_id))
    monkeypatch.setattr(_member, "change", lambda *_: {"config": config})

    _member.for_machine(bundle.clients, str(bundle.directory), "member-move", {"id": 2, "address": "db9:7101"}, 1)

    hosts = "db1:2181,db9:2181,db3:2181"
    assert [tomllib.loads(path.read_text()) for path in (bundle.login, app)] == [
        before[0] | {"cell": hosts},
        before[1] | {"cell": f"{hosts}/team"},
    ]
    assert app.stat().st_mode & 0o777 == 0o600

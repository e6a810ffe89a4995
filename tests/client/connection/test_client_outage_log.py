"""A process says once that it has lost its cell, and once that the cell is back."""

from _waiting import wait_for
from synod.base import Address
from synod.client.connection import _outage
from synod.client.connection._outage import QUIET, OutageLog
from synod.integrations.testing._cell import CellFixture

HOSTS = [Address("db1", 2181), Address("db2", 2181)]


def logged(caplog) -> list[str]:
    return [record.getMessage().split()[0] for record in caplog.records if record.name == "synod.client"]


def retry(client: OutageLog, *times: int) -> None:
    for now in times:
        client.retrying(HOSTS, "refused", now, can_fail_over=True)


def test_an_idle_client_reports_each_outage(caplog, monkeypatch):
    monkeypatch.setattr(_outage, "QUIET", 0)
    with CellFixture() as cell, cell.connect_blocking() as client:
        for _ in range(2):
            caplog.clear()
            cell.cut(client, seconds=600)
            wait_for(lambda: logged(caplog) == ["lost"], "the warning")
            assert "list all replicas" in caplog.text
            cell.cut(client)
            wait_for(lambda: logged(caplog) == ["lost", "reconnected"], "the end of the outage")


def test_a_failover_is_not_logged(caplog):
    client = OutageLog()
    client.changed("suspended", HOSTS, 0)
    retry(client, QUIET - 1)
    client.changed("connected", HOSTS, QUIET)
    assert logged(caplog) == []


def test_clients_share_an_outage_but_one_that_stays_away_is_reported(caplog):
    clients = [OutageLog() for _ in range(3)]
    for client in clients:
        client.changed("suspended", HOSTS, 0)
        retry(client, QUIET, 2 * QUIET)
    for client in clients[:2]:
        retry(client, 3 * QUIET)
        for state in ("expired", "connecting", "connected"):
            client.changed(state, HOSTS, 3 * QUIET)
    assert logged(caplog) == ["lost", "reconnected"]
    retry(clients[2], 3 * QUIET, 4 * QUIET)
    assert logged(caplog) == ["lost", "reconnected", "lost"]

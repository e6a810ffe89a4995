"""A status is validated where it arrives, and reaches its readers unchanged."""

import json
import subprocess
import sys

import pytest

from _statuses import peer_with, status_with
from synod.admin import Probe, ReplicaStatus, read_response
from synod.base import Address
from synod.machine._view import Report
from synod.server._status import STATUS
from synod.tools.cli._status import table
from synod.tools.cli._survey import StatusCredentials, row_of

FOR_JOIN = ("first_members", "origin", "restored_from", "has_data", "refused", "votes", "generation")


def received(status: object) -> Probe:
    return read_response(Address("db1", 2181), json.dumps(status))


def test_the_server_shows_the_fields_of_the_model() -> None:
    assert sorted(STATUS) == sorted(ReplicaStatus.__annotations__)


def test_a_status_of_another_version_is_passed_on_unchanged() -> None:
    """Unknown fields and roles stay."""
    sent = status_with(role="witness", zone="a", peers=[peer_with(zone="b")])
    sent["measures"]["sync_seconds"]["mean"] = 0  # JSON has one type for all numbers
    assert json.dumps(received(sent).status) == json.dumps(sent)


@pytest.mark.parametrize(
    ("status", "reason"),
    [
        ({"role": "leader"}, "id is missing"),
        (status_with(id=True), "id has the unexpected type bool"),
        (status_with(leader="1"), "leader has the unexpected type str"),
        (status_with(has_data=None), "has_data has the unexpected type NoneType"),
        (status_with(peers={}), "peers has the unexpected type dict"),
        (status_with(peers=[peer_with(), {"id": 3}]), "peers[1].address is missing"),
        (status_with(tls=[]), "tls has the unexpected type list"),
        (
            status_with(measures={"elections": {"start": "1"}}),
            "measures.elections['start'] has the unexpected type str",
        ),
    ],
)
def test_an_invalid_status_is_no_status(status: object, reason: str) -> None:
    """`synod status` names the field."""
    found = received(status)
    assert (found.status, found.failure) == (None, "stranger")
    assert table([row_of(found, StatusCredentials())], 200)[-1] == f"db1:2181 sent an invalid status: response.{reason}"


@pytest.mark.parametrize("missing", FOR_JOIN)
def test_a_machine_assumes_nothing_that_a_replica_does_not_report(missing: str) -> None:
    """With a default such as `has_data=False`, machines could create a new cell over an old one."""
    status = status_with()
    assert Report.of(received(status).status).has_data
    del status[missing]
    found = received(status)
    assert (found.status, found.reason) == (None, f"response.{missing} is missing")


@pytest.mark.parametrize("version", ["0.1.0", "0.9.0", "0.10.0", "0.11.0"])
def test_a_replica_that_is_too_old_gets_advice_whatever_fields_it_lacks(version: str) -> None:
    found = received({"role": "leader", "version": version})
    assert (found.status, found.failure) == (None, "too old")
    advice = table([row_of(found, StatusCredentials())], 400)[-1]
    assert advice.startswith(f"db1:2181: the replica runs synod {version}, which is too old")
    assert "Upgrade the cell to 0.12.0 first" in advice


@pytest.mark.parametrize("version", ["0.12.0", "0.12.0.dev1", "0.100.0", "1.0.0", "custom"])
def test_the_previous_release_and_later_ones_are_accepted(version: str) -> None:
    assert received(status_with(version=version)).status is not None


@pytest.mark.slow
def test_importing_the_package_loads_neither_the_findings_nor_http() -> None:
    """Nearly every command imports it."""
    script = "import sys, synod.admin; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout.split()
    assert not {"synod.admin.findings", "http.client"} & set(loaded)

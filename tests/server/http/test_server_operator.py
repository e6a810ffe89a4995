"""The operator's actions over HTTP, and the requests that are refused."""

import json
from http.client import HTTPConnection
from types import SimpleNamespace

import pytest

from _cells import STEADY, RealCell, http, paused, synod
from _waiting import wait_for
from synod.core.paxos import PaxosOptions
from synod.server.http._admin import _stoppable

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cell(tmp_path_factory):
    """A cell for all tests of this module; none of them damages it."""
    with RealCell(tmp_path_factory.mktemp("cell"), settings=STEADY) as running:
        yield running


def leader(cell: RealCell) -> int:
    """The index of the leader, once all replicas agree on it."""
    return cell.wait_settled()


def post(cell: RealCell, i: int, body: bytes = b"{}", **headers: str) -> tuple[int, dict]:
    """Ask replica i for a leader transfer, with these headers."""
    connection = HTTPConnection("127.0.0.1", cell.http_ports[i], timeout=10)
    try:
        connection.request("POST", "/operator/transfer-leader", body, headers)
        response = connection.getresponse()
        return response.status, json.loads(response.read())
    finally:
        connection.close()


def test_the_leader_hands_over_when_it_is_asked(cell):
    """After a leader transfer another replica leads, and the command names it."""
    before = leader(cell)
    done = synod("transfer-leader", "--cell", cell.hosts, "--json")
    assert done.returncode == 0, done.stderr
    answer = json.loads(done.stdout)
    assert answer["from"] == before + 1
    assert answer["leader"] != before + 1
    assert leader(cell) == answer["leader"] - 1


def test_the_next_leader_can_be_named(cell):
    """`--to` names it; the present leader stays if it is named, and a replica that does not exist is refused."""
    before = leader(cell) + 1
    wanted = before % 3 + 1
    done = synod("transfer-leader", "--to", str(wanted), cell=cell.hosts)
    assert done.stdout == f"replica {wanted} is now the leader (previously replica {before})\n", done.stderr
    assert leader(cell) + 1 == wanted
    assert (
        synod("transfer-leader", "--to", str(wanted), cell=cell.hosts).stdout
        == f"replica {wanted} is already the leader\n"
    )
    refused = synod("transfer-leader", "--to", "9", cell=cell.hosts)
    assert (refused.returncode, refused.stdout) == (1, "")
    assert "replica 9 is not a voter" in refused.stderr
    assert leader(cell) + 1 == wanted


def test_a_follower_cannot_transfer_leadership(cell):
    """A follower refuses a leader transfer and names the leader, which stays."""
    now = leader(cell)
    other = (now + 1) % 3
    status, answer = post(cell, other, **{"Content-Type": "application/json"})
    assert (status, answer["error"]) == (
        409,
        f"replica {other + 1} is not the leader. Send the request to replica {now + 1}",
    )
    assert leader(cell) == now


@pytest.mark.parametrize(
    ("headers", "body", "said"),
    [
        ({"Content-Type": "text/plain"}, b"{}", "application/json"),
        ({"Content-Type": "application/json", "Host": "evil.example"}, b"{}", "the replica's own address"),
        ({"Content-Type": "application/json"}, b"[", "a JSON object"),
        ({"Content-Type": "application/json"}, b"[]", "a JSON object"),
        ({"Content-Type": "application/json"}, b" " * 70_000, "must not exceed"),
    ],
)
def test_what_a_web_page_could_send_is_refused(cell, headers, body, said):
    """Requests that a malicious web page could make a browser send are refused."""
    now = leader(cell)
    status, answer = post(cell, now, body, **headers)
    assert status == 400
    assert said in answer["error"]
    assert leader(cell) == now


def test_a_replica_is_stoppable_while_the_others_are_a_quorum(cell):
    """`/stoppable` counts only voters that answer the leader. A hanging one does not, though it stays connected."""
    now = leader(cell)
    hung, other = (now + 1) % 3, (now + 2) % 3

    def answers(i: int) -> int:
        return http(cell.http_ports[i], "/stoppable")[0]

    assert [answers(i) for i in range(3)] == [200] * 3
    with paused(cell, hung):
        wait_for(lambda: answers(other) == 503 and answers(now) == 503, "replicas that are needed")
        assert http(cell.http_ports[now], f"/stoppable?id={hung + 1}")[0] == 200
    wait_for(lambda: answers(other) == 200, "a replica that is not needed any more")


@pytest.mark.parametrize(("lag", "status"), [(3, 200), (1_000, 503)])
def test_a_replica_that_is_far_behind_cannot_stand_in_for_another(lag, status):
    """It would accept nothing new until it has caught up."""
    paxos = SimpleNamespace(
        role="leader", options=PaxosOptions(), is_accepting=lambda _: True, lag=lambda voter: lag if voter == 3 else 0
    )
    replica = SimpleNamespace(id=1, paxos=paxos, configuration=SimpleNamespace(voters=(1, 2, 3)))
    request = SimpleNamespace(query_params={"id": "2"})
    assert _stoppable(SimpleNamespace(replica=replica), request).status_code == status


def test_a_cell_that_is_not_there(tmp_path):
    """If no replica answers, a command fails with exit code 3 and one sentence."""
    done = synod("transfer-leader", "--cell", "127.0.0.1:1", "--timeout", "0.5")
    assert (done.returncode, done.stdout) == (3, "")
    assert done.stderr == (
        "synod: no replica of 127.0.0.1:1 responds. Nothing was changed. Is the cell running? "
        "To use other replicas, pass --cell or set SYNOD_CELL.\n"
    )

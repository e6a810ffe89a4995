"""Operators see each edge site with a true bound on its age, and no site counts as a replica that is down."""

import asyncio
import math
from dataclasses import replace
from types import SimpleNamespace

import pytest

from _waiting import wait_until
from server.site_cell import Cell, cell  # noqa: F401 -- a fixture
from synod.admin import Probe, site_age, site_state, sites_of
from synod.admin.findings import Observations, diagnose
from synod.base import SECOND, Address, Member, RemoteProtocolError, UserError
from synod.core.replica import decode_message
from synod.machine._view import Report
from synod.runtime.version import __version__
from synod.server._run import Server
from synod.server._site_ages import SITE_AGE, SiteAges
from synod.server._status import host_status
from synod.server.http._admin import _Collector
from synod.tools.cli._doctor import report_of
from synod.tools.cli._member import show_members
from synod.tools.cli._operator import Deadline, find_member
from synod.tools.cli._survey import is_serving

SITE = Member(16, "north.edge.invalid:7101", 1, "observer", 7)


class End:
    """One end of a link in virtual time. Its messages wait in `sent` until the test delivers them."""

    def __init__(self, *, is_site: bool, now: int) -> None:
        self.now, self.sent, self.members = now, [], [SITE]
        link = SimpleNamespace(hello=SITE, send=self.sent.append, flush=lambda: None)
        replica = SimpleNamespace(
            configuration=self, tree=SimpleNamespace(slot=1), age=SimpleNamespace(at=lambda *_: 2 * SECOND)
        )
        host = SimpleNamespace(
            security=SimpleNamespace(is_site=is_site), replica=replica, connection=lambda *_, **__: link
        )
        self.ages = SiteAges(host, lambda: self.now)


def test_the_age_includes_the_time_that_the_response_was_delayed() -> None:
    voter, site = End(is_site=False, now=100 * SECOND), End(is_site=True, now=9_000 * SECOND)
    voter.ages.ask()
    site.ages.take(1, voter.sent.pop())
    voter.now += 5 * SECOND
    voter.ages.take(SITE.id, site.sent.pop())
    assert voter.ages.statuses()[0]["age_ms"] == 7_000
    voter.ages.ask()
    assert not voter.sent
    voter.now += 5 * SECOND
    voter.ages.ask()
    assert len(voter.sent) == 1
    voter.members = [replace(SITE, incarnation=2)]
    assert voter.ages.statuses()[0]["age_ms"] is None
    with pytest.raises(RemoteProtocolError):
        voter.ages.take(SITE.id, SITE_AGE)


@pytest.mark.parametrize(("age_ms", "text"), [(1, "1 s"), (120_001, "3 min"), (7_200_000, "2 h"), (None, "unknown")])
def test_an_age_is_rounded_up(age_ms: int | None, text: str) -> None:
    assert site_age({"age_ms": age_ms, "has_connected": True}) == text


def test_a_command_that_needs_the_cell_says_so_at_a_site(monkeypatch) -> None:
    async def survey(*_, **__) -> list[dict]:
        return [{"id": SITE.id, "address": "127.0.0.1:1", "state": "edge site", "at_site": {"serves_reads": True}}]

    monkeypatch.setattr("synod.tools.cli._operator.survey", survey)
    with pytest.raises(UserError, match="is an edge site"):
        find_member("127.0.0.1:1", Deadline(1))


def report(*servers: Server) -> tuple[bool, list[str]]:
    """Return whether `synod doctor` calls these replicas healthy, and its findings about the members."""
    probes = [Probe(Address("127.0.0.1", one.config.client.port), host_status(one.host)) for one in servers]
    found = report_of(diagnose(Observations(servers[0].host.now_ms(), probes)), ["disks", "ports"])
    return found["healthy"], [one["id"] for one in found["findings"] if one["check"] in ("majority", "replicas")]


def samples(server: Server, name: str) -> dict[str, float]:
    families = _Collector(server.host, calls=[], state=[], findings=[]).collect()
    return {
        "".join(one.labels.values()): one.value for family in families for one in family.samples if one.name == name
    }


@pytest.mark.slow
async def test_an_offline_site_is_no_replica_that_is_down(cell: Cell, capsys) -> None:  # noqa: F811 -- the fixture
    await cell.begin(3)
    voters, site = [*cell.running.values()], await cell.add(16)
    at = {key: f"unused.edge.invalid:{port}" for port, key in enumerate(("client", "address", "http"), 2181)}
    await (await cell.operator()).member_add({"id": 17, "role": "observer", **at})
    await wait_until(lambda: all(len(one.host.replica.configuration.members) == 5 for one in voters))
    await wait_until(lambda: all(site_state(host_status(one.host)["sites"][0]) == "online" for one in voters))
    await wait_until(lambda: all(one.host.replica.configuration.member(16).disk for one in voters))
    hello = decode_message(site.host.replica.hello(1))
    await cell.stop(16)
    stopped_at = asyncio.get_running_loop().time()
    await wait_until(lambda: not any(16 in one.host.replica.peers.connected for one in voters))
    assert report(*voters) == (True, ["site-offline", "site-never-connected"])
    assert Report.of(host_status(voters[0].host)).members == 3
    assert set(samples(voters[0], "synod_peer_connected")) == {"2", "3"}
    assert set(samples(voters[0], "synod_site_age_seconds")) == {"site-16"}

    old = (await cell.leader()).config.id
    await cell.stop(old)
    leader = await cell.leader()
    passed_ms = 1_000 * (asyncio.get_running_loop().time() - stopped_at)
    known = host_status(leader.host)["sites"][0]
    assert known["age_ms"] >= passed_ms
    assert known["version"] == __version__
    show_members((await cell.operator())._members(), as_json=False)
    assert [line.split()[:3] for line in capsys.readouterr().out.splitlines()[5:]] == [
        ["edge", "site", "id"],
        ["site-16", "16", "offline"],
        ["unused", "17", "never"],
    ]

    restarted = await cell.start(old)
    await wait_until(lambda: restarted.host.replica.can_read)
    assert samples(restarted, "synod_site_age_seconds") == {"site-16": math.inf}
    assert sites_of(host_status(one.host) for one in (restarted, leader))[0]["age_ms"] is not None
    restarted.host.unknown_callers.note(hello)  # the machine would take it for one of a second cell, and dial it
    assert host_status(restarted.host)["unknown_callers"] == []


@pytest.mark.slow
async def test_a_site_reports_only_on_itself(cell: Cell) -> None:  # noqa: F811 -- the fixture
    await cell.begin()
    site = await cell.add(16)
    await wait_until(lambda: site.host.replica.state_age is not None)
    assert report(site) == (True, [])
    await cell.stop(1)
    await wait_until(lambda: not site.host.replica.peers.connected)
    assert report(site) == (False, ["site-offline"])
    assert is_serving(host_status(site.host))
    assert host_status(site.host)["peers"] == []


@pytest.mark.slow
async def test_a_site_that_is_too_old_says_so_at_both_ends(cell: Cell) -> None:  # noqa: F811 -- the fixture
    await cell.begin()
    voter, site = cell.running[1], await cell.add(16)
    await wait_until(lambda: voter.host.replica.tree.feature_level > 1)
    site.host.replica.tree.supported_level = 1
    voter.host.connection(16, bulk=False).close()
    await wait_until(lambda: all(host_status(one.host)["sites"][0]["rejected"] for one in (voter, site)))
    assert report(voter) == (True, ["site-rejected"])
    assert report(site) == (False, ["site-rejected"])
    assert all("upgrade" in host_status(one.host)["sites"][0]["rejected"].lower() for one in (voter, site))

"""ZooKeeper's clients change the members by `reconfig`, through whichever replica they are connected to."""

from dataclasses import replace

import pytest

from _cases import in_one_test
from synod.base import SECOND, Change, ConfigError, Configuration, Member
from synod.core.replica._member_change import CHANGES_REMEMBERED
from synod.core.replica._reconfig import wanted
from synod.tools.sim import World
from synod.tools.sim._clients import Client  # a test of the simulator may open its clients
from synod.tools.sim._machine import LEVEL_NEW
from synod.wire import (
    ERR_BAD_ARGUMENTS,
    ERR_BAD_VERSION,
    ERR_NO_AUTH,
    ERR_NO_NODE,
    ERR_OPERATION_TIMEOUT,
    OP_AUTH,
    XID_AUTH,
    AuthRequest,
    Delete,
    GetData,
    Reader,
    Reconfig,
    ReplyHeader,
    Request,
    take_data,
)
from tools.sim.members_world import CALM, ask, busy, join, leader_of, make


def new_cell(replicas: int = 3) -> World:
    """A cell whose replicas all know the message by which a follower has the leader change the members."""
    world = World(5, replace(CALM, replicas=replicas, session_timeout_ms=30_000))
    for machine in world.machines.values():
        machine.level = LEVEL_NEW
    world.begin()
    world.run(world.now + 3 * SECOND)
    return world


class Operator:
    """A client at one replica, which is a super user unless it is a stranger."""

    def __init__(self, world: World, machine: int, *, stranger: bool = False) -> None:
        self.world = world
        self.client: Client = next(iter(world.clients.values()))
        world.quiet = True
        world.run(world.now + SECOND)
        self.client.move_to(world.machines[machine])
        world.run(world.now + SECOND)
        self.told: list[tuple[int, bytes]] = []
        if not stranger:
            for one in world.machines.values():
                if one.replica is not None:
                    one.replica.take_super_users([self.client.digest], one.now())
            record = AuthRequest("digest", f"c{self.client.id}:secret".encode()).encode()
            self.client.ask_raw(XID_AUTH, OP_AUTH, record, lambda _header, _reader: None)

    def send(self, request: Request) -> None:
        def answer(header: ReplyHeader | None, reader: Reader) -> None:
            assert header is not None, "the connection has broken"
            self.told.append((header.err, b"" if header.err else take_data(reader)[0]))

        self.client.ask(request, answer)

    def ask(self, request: Request, within_s: int = 5) -> tuple[int, bytes]:
        self.send(request)
        until = self.world.now + within_s * SECOND
        while not self.told and self.world.now < until:
            self.world.run(self.world.now + SECOND // 20)
        return self.told.pop(0)


@pytest.mark.parametrize("at_the_leader", [True, False])
def test_a_client_removes_and_adds_members(at_the_leader: bool) -> None:
    """The answer has the members as they are then, and comes when they are in force."""
    world = new_cell()
    leader = leader_of(world).id
    others = [id_ for id_ in world.members.voters if id_ != leader]
    operator = Operator(world, leader if at_the_leader else others[0])
    err, members = operator.ask(Reconfig(leaving=str(others[1])))
    assert err == 0
    assert [member.id for member in world.members.members] == sorted((leader, others[0]))
    assert members == world.machines[leader].replica.tree.nodes[b"/zookeeper/config"].data  # type: ignore[union-attr]
    assert operator.ask(Reconfig(joining="server.9=127.0.0.1:7009:8009:observer;2181"))[0] == 0
    assert world.members.member(9) == Member(9, "127.0.0.1:7009", 1, "observer")


@pytest.mark.parametrize("asked", ["leader", "learner"])
def test_a_learner_that_has_caught_up_is_promoted(asked: str) -> None:
    """Its disk is the one that is connected."""
    world = busy()
    learner = join(world, 4)
    operator = Operator(world, leader_of(world).id if asked == "leader" else learner.id)
    assert operator.ask(Reconfig(joining="4=127.0.0.1:7004:8004:participant"))[0] == 0
    assert world.members.member(4) == Member(4, "127.0.0.1:7004", 1, "voter", learner.disk)


def test_only_an_operator_may_and_requests_stay_in_order() -> None:
    """What the client asks behind it is answered behind it."""
    world = busy()
    leader = leader_of(world).id
    stranger = Operator(world, leader, stranger=True)
    assert stranger.ask(Reconfig(leaving="2"))[0] == ERR_NO_AUTH
    assert len(world.members.members) == 3
    operator = Operator(world, leader)
    gone = next(id_ for id_ in world.members.voters if id_ != leader)
    assert operator.ask(Reconfig(leaving=str(gone), configuration=4711))[0] == ERR_BAD_VERSION
    operator.send(Reconfig(leaving=str(gone)))
    operator.send(GetData("/zookeeper/config"))
    world.run(world.now + 3 * SECOND)
    assert [err for err, _ in operator.told] == [0, 0]
    assert operator.told[0] == operator.told[1]


def test_an_impossible_reconfig_is_answered_too() -> None:
    """The leader is not removed. A change that would stop the cell is refused, and a follower only sees it time out."""
    world = new_cell()
    leader = leader_of(world)
    follower = next(m for m in world.machines.values() if m is not leader)
    for machine in (leader, follower):
        operator = Operator(world, machine.id)
        assert operator.ask(Reconfig(leaving=str(leader.id)))[0] == ERR_BAD_ARGUMENTS
    third = next(m for m in world.machines.values() if m not in (leader, follower))
    third.kill(power_cut=False)
    assert operator.ask(Reconfig(leaving=str(follower.id)), 20)[0] == ERR_OPERATION_TIMEOUT
    operator = Operator(world, leader.id)
    assert operator.ask(Reconfig(leaving=str(follower.id)))[0] == ERR_BAD_ARGUMENTS
    make(world, world.members.added(7, "127.0.0.1:7007"))


OBSERVER = Reconfig(joining="server.9=127.0.0.1:7009:8009:observer")


def test_a_write_behind_a_reconfig_waits_for_its_answer() -> None:
    """Threads share a connection. Their writes before and behind the request must not make it fail."""
    world = new_cell()
    operator = Operator(world, next(id_ for id_ in world.members.voters if id_ != leader_of(world).id))
    world.run(world.now + SECOND)  # until it has logged in
    operator.send(Delete("/missing", -1))
    operator.send(OBSERVER)
    operator.send(Delete("/missing", -1))
    world.run(world.now + SECOND)
    assert [err for err, _ in operator.told] == [ERR_NO_NODE, 0, ERR_NO_NODE]
    assert world.members.member(9) is not None


def test_a_change_that_is_still_open_is_not_reported_as_refused() -> None:
    """The disks stall for longer than a request waits, and then the change is made."""
    world = new_cell()
    leader = leader_of(world)
    operator = Operator(world, leader.id)
    world.run(world.now + SECOND)  # until it has logged in
    for machine in world.machines.values():
        machine.hangs_until = 0 if machine is leader else world.now + 11 * SECOND // 2
    assert operator.ask(OBSERVER, 20)[0] == ERR_OPERATION_TIMEOUT
    world.run(world.now + 5 * SECOND)
    assert world.members.member(9) is not None


def test_the_second_of_two_equal_changes_is_refused() -> None:
    """It was worked out from the members before the first one."""
    world = new_cell()
    after = world.members.added(7, "127.0.0.1:7007")
    late = Change(after, world.members.digest(), bytes(16))
    make(world, after)
    leader = leader_of(world)
    with pytest.raises(ConfigError, match="have changed since this request"):
        leader.replica.change_members(late, leader.now())


def test_a_change_is_reported_as_made_though_another_one_has_followed_it() -> None:
    """The client's replica is cut off for a moment, and applies both in one turn."""
    world = new_cell()
    leader = leader_of(world)
    follower = next(m for m in world.machines.values() if m is not leader)
    operator = Operator(world, follower.id)
    operator.send(OBSERVER)
    while not leader.replica.member_change._proposed:
        world.run(world.now + 20)
    for other in world.machines.keys() - {follower.id}:
        world.network.cut[other, follower.id] = world.network.cut[follower.id, other] = None
    world.run(world.now + SECOND // 10)
    ask(world, world.members.added(7, "127.0.0.1:7007"))
    world.run(world.now + SECOND // 5)
    assert world.members.member(7) is not None
    assert not operator.told
    world.network.heal()
    world.run(world.now + 3 * SECOND)
    assert world.members.member(9) is not None
    assert [err for err, _ in operator.told] == [0]


@pytest.mark.parametrize("at_the_leader", [True, False])
def test_a_reconfig_is_done_only_when_a_quorum_knows_it(at_the_leader: bool) -> None:
    """A dead voter of six is removed, and only the leader and the client's replica learn that the change was chosen.

    If these two failed now, the other three would count six voters and stand still, although they are a quorum of five.
    """
    world = new_cell(replicas=6)
    leader = leader_of(world)
    dead, follower, *others = (m for m in world.machines.values() if m is not leader)
    operator = Operator(world, leader.id if at_the_leader else follower.id)
    dead.kill(power_cut=False)
    world.run(world.now + SECOND)
    operator.send(Reconfig(leaving=str(dead.id)))
    while dead.id in leader.replica.paxos.voters:
        world.run(world.now + 10)
    for other in others:
        world.network.cut[leader.id, other.id] = world.network.cut[follower.id, other.id] = None
    world.run(world.now + SECOND // 2)
    assert all(dead.id in other.replica.paxos.voters for other in others)
    assert not operator.told
    world.network.heal()
    world.run(world.now + 2 * SECOND)
    assert [err for err, _ in operator.told] == [0]


def test_a_reconfig_that_waits_for_a_quorum_outlasts_many_other_changes() -> None:
    """The client's replica hears only the leader, so it applies each change and cannot learn that a quorum knows it."""
    world = new_cell(replicas=5)
    leader = leader_of(world)
    follower, *others = (m for m in world.machines.values() if m is not leader)
    operator = Operator(world, follower.id)
    world.run(world.now + SECOND)  # until it has logged in
    for other in others:
        world.network.cut[follower.id, other.id] = None
    operator.send(OBSERVER)
    world.run(world.now + SECOND // 10)
    for number in range(CHANGES_REMEMBERED):
        ask(world, world.members.moved(9, f"127.0.0.1:{7100 + number}"), moves=True)
        world.run(world.now + SECOND // 10)
    world.network.heal()
    world.run(world.now + 2 * SECOND)
    assert [err for err, _ in operator.told] == [0]


def test_a_client_that_removes_its_own_replica_is_disconnected() -> None:
    """The change is made, and the client is not told that it was refused."""
    world = new_cell()
    gone = next(id_ for id_ in world.members.voters if id_ != leader_of(world).id)
    operator = Operator(world, gone)
    world.run(world.now + SECOND)  # until it has logged in
    headers: list[ReplyHeader | None] = []
    operator.client.ask(Reconfig(leaving=str(gone)), lambda header, _reader: headers.append(header))
    world.run(world.now + SECOND)
    assert world.members.member(gone) is None
    assert headers == [None]


CELL = Configuration("c" * 32, tuple(Member(i, f"127.0.0.1:{i}") for i in (1, 2, 3))).added(4, "127.0.0.1:4")


@in_one_test(
    ("request_", "why"),
    [
        (Reconfig(), "one member can change at a time"),
        (Reconfig(leaving="1,2"), "one member can change at a time"),
        (Reconfig(joining="5=a:1:2:observer", leaving="1"), "one member can change at a time"),
        (Reconfig(new_members="server.1=a:1:2"), "one member can change at a time"),
        (Reconfig(leaving="x"), "not a replica id"),
        (Reconfig(leaving="9" * 5_000), "not a replica id"),
        (Reconfig(leaving="9"), "there is no replica 9"),
        (Reconfig(joining="5=[::1]:1:2"), r"synod member add 5 \[::1\]:1`"),
        (Reconfig(joining="5=a:1:2:participant;2181"), "synod member add 5 a:1`"),
        (Reconfig(joining="1=a:1:2"), "synod member move 1 a:1`"),
        (Reconfig(joining="4=a:1:2:observer"), "synod member move 4 a:1`"),
        (Reconfig(joining="nonsense"), "not a replica id"),
        (Reconfig(joining="5=a b:1:2:observer"), "'a b:1' is not HOST:PORT"),
        (Reconfig(joining="5=a:99999:2:observer"), "not HOST:PORT"),
        (Reconfig(joining="5=observer"), "not HOST:PORT"),
        (Reconfig(joining="5=0.0.0.0:1:2:observer"), "cannot connect to"),
        (Reconfig(joining="5=db5.example.com:1:2:observer"), "another machine"),
    ],
)
def test_a_reconfig_of_several_steps_names_the_right_command(request_: Reconfig, why: str) -> None:
    """The log has the reason, since ZooKeeper's protocol has only a number for it."""
    with pytest.raises(ConfigError, match=why):
        wanted(request_, CELL, lambda _: 44)


def test_a_reconfig_refuses_a_host_that_no_config_may_list() -> None:
    """The config that `synod member replace` prints lists all members: with such a host, it would be refused."""
    cell = Configuration("c" * 32, (Member(1, "db1.test:1"),))
    for host in ("10.0.0.256", "10.0.4", "db4..test", "db4-.test", "[1:2]"):
        with pytest.raises(ConfigError, match="not HOST:PORT"):
            wanted(Reconfig(joining=f"4={host}:1:2:observer"), cell, lambda _: None)
    for host in ("10.0.0.4", "db4.test", "[fd00::4]"):
        assert wanted(Reconfig(joining=f"4={host}:1:2:observer"), cell, lambda _: None).holds(4, 1)


def test_a_reconfig_is_not_refused_because_a_disk_was_named_meanwhile() -> None:
    """Clients cannot see that change, so it must not count as one that came first."""
    world = busy()
    leader = leader_of(world)
    operator = Operator(world, leader.id)
    ask(world, world.members.added(4, "127.0.0.1:7004"))
    until = world.now + 3 * SECOND
    while not leader.replica.peers.unnamed:
        assert world.now < until
        world.run(world.now + 500)
    for machine in world.machines.values():
        machine.hangs_until = 0 if machine is leader else world.now + 3 * SECOND // 10
    world.run(world.now + SECOND // 5)
    assert not leader.replica.configuration.member(4).disk
    assert operator.ask(Reconfig(joining="9=127.0.0.1:7009:8009:observer"))[0] == 0
    assert world.members.member(4).disk
    assert world.members.member(9) is not None

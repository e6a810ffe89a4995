"""Members come, vote, go and are replaced while everything else goes wrong as well."""

import dataclasses

import pytest

from synod.base import MOVE_LEVEL, SECOND, Ballot, Change, ConfigError, RemoteProtocolError
from synod.core.paxos import Probe, TakeOver, encode
from synod.core.replica import Departed
from synod.sim import Plan
from synod.tools.sim import World, run_seed, summary
from synod.wire import ConnectRequest, encode_connect_request, framed
from tools.sim.members_world import CALM, ask, busy, end, join, leader_of, make, promote

TAKE_OVER = encode(TakeOver(Ballot(1, 1)))[0]


def test_three_grow_to_five_and_one_that_is_wiped_is_replaced() -> None:
    """The whole life of a cell: nothing that was acknowledged is lost."""
    world = busy()
    for id_ in (4, 5):
        promote(world, join(world, id_))
    assert world.members.voters == (1, 2, 3, 4, 5)
    leader = leader_of(world)
    wiped = next(m for m in world.machines.values() if m is not leader and m.id <= 3)
    wiped.hurt = True
    wiped.wipe()
    wiped.start()
    world.run(world.now + 2 * SECOND)
    assert wiped.replica is not None
    assert not wiped.replica.admitted, "the log names another disk"
    make(world, world.members.replaced(wiped.id, "127.0.0.1:7999"))
    world.run(world.now + 3 * SECOND)
    assert wiped.incarnation == 2
    promote(world, wiped)
    assert wiped.replica is not None
    assert wiped.replica.paxos.votes
    end(world)


def test_one_replica_grows_to_three() -> None:
    """A team starts small; the first learner must be able to become a voter, though it is none yet."""
    world = busy(replicas=1)
    for id_ in (2, 3):
        promote(world, join(world, id_))
    assert world.members.voters == (1, 2, 3)
    end(world)


def test_an_active_replica_is_not_replaced_until_it_is_stopped() -> None:
    """Two replicas that are there, replaced one after the other, would leave one voter and one disk."""
    world = busy()
    leader = leader_of(world)
    other = next(m for m in world.machines.values() if m is not leader)
    after = world.members.replaced(other.id, "127.0.0.1:7999")
    with pytest.raises(ConfigError, match="is running and voting"):
        ask(world, after)
    other.kill(power_cut=False)
    world.run(world.now + SECOND)
    make(world, after)
    assert other.id not in world.members.voters


def test_a_leader_does_not_hand_over_to_a_replica_that_hangs(monkeypatch) -> None:
    """It would stand for election when it wakes, and depose the leader of that time."""
    world = busy()
    leader = leader_of(world)
    hangs, other = (m for m in world.machines.values() if m is not leader)
    hangs.suspend(60 * SECOND)
    world.run(world.now + SECOND)
    assert leader.replica is not None
    told: list[int] = []
    send = world.network.send

    def lost(a: int, b: int, message: bytes) -> None:
        if message[0] == TAKE_OVER:
            told.append(b)  # whom it tells first does not take over, so that it tells another one
        else:
            send(a, b, message)

    monkeypatch.setattr(world.network, "send", lost)
    leader.replica.hand_over(leader.now())
    leader.drain()
    world.run(world.now + SECOND)
    assert len(told) > 1
    assert set(told) == {other.id}


def test_a_first_member_that_has_never_voted_is_a_voter_like_any_other() -> None:
    """The log names its disk, so it needs no replacement, even if the members have changed while it was down."""
    world = World(7, CALM)
    late = world.machines[3]
    world.begin()
    while not world.machines[1].replica.has_data:
        world.run(world.now + 100)
    late.kill(power_cut=True)
    world.run(world.now + 2 * SECOND)
    make(world, world.members.added(4, "127.0.0.1:7004"))
    leader_of(world).kill(power_cut=False)
    late.start()
    world.run(world.now + 2 * SECOND)
    assert late.replica.paxos.votes
    assert leader_of(world).running, "the late member is part of this quorum"


def test_a_promoted_replica_that_is_wiped_votes_no_more_whichever_peer_remembers_it() -> None:
    """Its disk is not the one that was promoted. Every replica can see that, even one that has never met it."""
    world = busy()
    machine = join(world, 4)
    promote(world, machine)
    machine.hurt = True
    machine.wipe()
    world.machines[1].kill(power_cut=False)
    machine.start()
    world.run(world.now + 3 * SECOND)
    assert machine.refused
    assert machine.replica is not None
    assert not machine.replica.paxos.votes
    end(world)


@pytest.mark.parametrize("voters", [1, 3, 4])
def test_the_simulator_counts_a_learner_as_a_voter_while_it_is_promoted(voters: int, monkeypatch) -> None:
    """The promotion may be chosen after the learner's disk is wiped. The simulator must still leave a quorum of disks."""
    world = World(5, dataclasses.replace(CALM, replicas=voters, members=True))
    world.begin()
    world.drop_events("operator", "fault")
    world.run(world.now + 3 * SECOND)
    learner = join(world, voters + 1)
    world.idle_until = world.now + 2 * SECOND  # with no slot open, the leader proposes the promotion at once
    world.run(world.now + SECOND)
    assert world.operator.promote(leader_of(world), learner.id)
    monkeypatch.setattr(world.chance, "random", lambda: 0.9)  # a wipe hits the given machine, instead of the leader
    world.faults.losses.wipe(learner)
    world.run(world.now + 3 * SECOND)
    assert learner.id in world.members.voters
    for machine in world.machines.values():
        world.faults.losses.wipe(machine)
    monkeypatch.undo()
    lost = [machine.id for machine in world.machines.values() if machine.forgetful]
    assert len(lost) == (1 if voters >= 3 else 0)
    end(world)


@pytest.mark.parametrize("role", ["voter", "observer"])
def test_a_member_that_ran_on_an_empty_disk_by_mistake_comes_back_with_its_own(role: str) -> None:
    """A new member has met only the empty disk, and must not take it for the true one."""
    world = busy()
    make(world, world.members.added(4, "127.0.0.1:7004", "observer"))
    world.run(world.now + 2 * SECOND)
    machine = next(m for m in world.machines.values() if not m.leads and world.members.member(m.id).role == role)
    own = machine.take_out()
    machine.wipe()
    machine.start()
    learner = join(world, 5)
    assert machine.refused
    machine.put_in(own)
    machine.start()
    world.run(world.now + 2 * SECOND)
    assert machine.gone is None
    assert machine.id in learner.replica.peers.connected


def test_a_learner_that_lags_is_not_promoted() -> None:
    """It would make a voter on whom the cell waits."""
    world = busy()
    machine = join(world, 4)
    leader = leader_of(world)
    assert leader.replica is not None
    machine.kill(power_cut=False)
    world.run(world.now + SECOND)
    after = world.members.promoted(4, machine.disk)
    with pytest.raises(ConfigError, match="replica 4 is not connected"):
        ask(world, after)
    world.run(world.now + 15 * SECOND)  # many slots
    world.network.slow_ways[leader.id, 4] = 4_000
    machine.start()
    for _ in range(100):
        world.run(world.now + SECOND // 100)
        if leader.replica.paxos.lag(4) is not None:
            break
    with pytest.raises(ConfigError, match=r"slots behind\. Promote it when it has caught up"):
        ask(world, after)
    assert 4 not in world.members.voters


def test_a_distant_learner_is_promoted_while_clients_write() -> None:
    """What it says of itself is nearly an election timeout old when the leader hears it, and clients write meanwhile."""
    world = busy()
    options = world.plan.options().paxos
    learner = join(world, 4)
    for other in (1, 2, 3):
        world.set_distance(other, 4, options.election_timeout // 2)
    world.run(world.now + 2 * SECOND)
    promote(world, learner)
    assert 4 in world.members.voters


def test_a_learner_that_has_nothing_of_a_young_cell_is_not_promoted() -> None:
    """However few slots a cell has had, all of it is in them: one replica and one that is empty would stand still."""
    world = World(5, dataclasses.replace(CALM, replicas=1, snapshots=True, small=True))
    world.begin()
    only = world.machines[1]
    for _ in range(100):
        world.run(world.now + SECOND // 10)
        if only.store is not None and only.store.log_start > 0:
            break
    assert only.replica is not None
    world.idle_until = world.now + 60 * SECOND
    world.network.no_chunks[2] = (
        world.now + 60 * SECOND
    )  # what the learner misses is in a snapshot, which takes its time
    machine = join(world, 2)
    assert machine.replica is not None
    assert machine.replica.tree.slot == 0
    with pytest.raises(ConfigError, match=r"slots behind\. Promote it when it has caught up"):
        ask(world, world.members.promoted(2, machine.disk))
    world.network.no_chunks.clear()
    world.run(world.now + 5 * SECOND)
    promote(world, machine)
    world.idle_until = 0
    end(world)


def test_a_learner_that_restarts_with_a_snapshot_and_no_promise_is_no_older_disk() -> None:
    """A voter that came back later saw its requests in the log and no promise in its hello, and refused it permanently."""
    world = World(5, dataclasses.replace(CALM, snapshots=True, small=True))
    world.begin()
    world.run(world.now + 8 * SECOND)
    leader = leader_of(world)
    lender, away = (m for m in world.machines.values() if m is not leader)
    for voter in (leader, away):
        world.network.cut[4, voter.id] = world.network.cut[voter.id, 4] = None
    learner = join(world, 4)
    away.kill(power_cut=False)
    world.network.send(lender.id, learner.id, encode(Probe(0)))  # the learner then fetches the lender's snapshot
    until = world.now + 5 * SECOND
    while not (learner.replica and learner.replica.tree.slot):
        assert world.now < until, "the learner gets no snapshot"
        world.run(world.now + 100)
    learner.kill(power_cut=False)
    learner.start()
    assert learner.replica is not None
    assert learner.replica.paxos.ballot == Ballot(0, 0)
    del world.network.cut[4, leader.id], world.network.cut[leader.id, 4]
    for client in world.clients.values():
        world.links.cuts |= {(client.id, voter): 1 << 60 for voter in world.members.voters}
        client.hang_up()
    away.start()
    world.run(world.now + 10 * SECOND)
    assert away.replica is not None
    assert away.replica.tree.origins[4][0] == learner.replica.boot
    world.network.heal()
    world.run(world.now + SECOND)
    assert 4 in away.replica.peers.connected
    promote(world, learner)
    last = leader_of(world)
    make(world, world.members.removed(next(m.id for m in (leader, lender) if m is not last)))
    last.kill(power_cut=False)
    world.run(world.now + 2 * SECOND)
    assert leader_of(world).running, "the two others are a quorum"


def test_a_learner_whose_disk_hangs_is_not_promoted() -> None:
    """What it holds in memory is gone with its process: it would count as a disk that has everything."""
    world = busy()
    learner = join(world, 4)
    learner.hangs_until = world.now + 4 * SECOND
    world.run(world.now + 3 * SECOND)
    with pytest.raises(ConfigError, match="Promote it when it has caught up"):
        promote(world, learner)
    learner.kill(power_cut=False)
    learner.start()
    world.run(world.now + 5 * SECOND)
    promote(world, learner)
    end(world)


def test_a_voter_that_comes_back_to_make_a_quorum_learns_a_change_at_once() -> None:
    """There is no leader then that could tell it how much it misses."""
    world = World(1, Plan.calm(replicas=3, clients=3))
    world.begin()
    world.run(world.now + 3 * SECOND)
    back = next(machine for machine in world.machines.values() if machine is not leader_of(world))
    back.kill(power_cut=False)
    world.run(world.now + 8 * SECOND)  # several answers to a Fetch
    make(world, world.members.added(4, "127.0.0.1:7004"))
    leader_of(world).kill(power_cut=False)
    back.start()
    world.run(world.now + SECOND)
    assert leader_of(world).running


def test_without_a_quorum_of_the_new_voters_nothing_is_changed() -> None:
    """Three, one of them down: without the second, the third and the dead one would have to agree."""
    world = busy()
    leader = leader_of(world)
    down, other = (m for m in world.machines.values() if m is not leader)
    down.kill(power_cut=False)
    world.run(world.now + 2 * SECOND)
    with pytest.raises(ConfigError, match="no quorum"):
        ask(world, world.members.removed(other.id))
    make(world, world.members.removed(down.id))
    assert set(world.members.voters) == {leader.id, other.id}
    down.start()
    end(world)


def test_the_leader_does_not_remove_itself() -> None:
    """Another one must lead before."""
    world = busy()
    with pytest.raises(ConfigError, match="Transfer leadership before"):
        ask(world, world.members.removed(leader_of(world).id))


def test_two_changes_at_once_are_one_after_the_other() -> None:
    """The second is refused while the first is under way, and when it was made for other members."""
    world = busy()
    one = world.members.added(4, "127.0.0.1:7004")
    two = world.members.added(5, "127.0.0.1:7005")
    ask(world, one)
    with pytest.raises(ConfigError, match=r"in progress|changed since this request"):
        ask(world, two)
    world.run(world.now + 2 * SECOND)
    assert [member.id for member in world.members.members] == [1, 2, 3, 4]
    leader = leader_of(world)
    assert leader.replica is not None
    with pytest.raises(ConfigError, match="changed since this request"):
        leader.replica.change_members(Change(two, world.first.digest(), bytes(16)), leader.now())


@pytest.mark.parametrize("wait_us", [0, 500, 1000, 1500, 2000])
def test_an_operator_hears_of_a_change_whose_leader_hands_over(wait_us: int) -> None:
    """The replica that was asked tells what became of the change, although it leads no longer."""
    world = busy()
    leader = leader_of(world)
    assert leader.replica is not None
    change = ask(world, world.members.added(4, "127.0.0.1:7004"))
    world.run(world.now + wait_us)
    leader.replica.hand_over(leader.now())
    leader.drain()
    world.run(world.now + SECOND)
    is_made = world.members.member(4) is not None
    assert leader.replica.change_status(change) == ("applied" if is_made else "rejected")


def test_a_change_that_a_snapshot_has_passed_is_never_called_rejected() -> None:
    """It may have been made. That stays so when the replica leads again, and is asked for another change."""
    world = World(5, dataclasses.replace(CALM, snapshots=True, small=True))
    world.begin()
    world.run(world.now + 3 * SECOND)
    old = leader_of(world)
    others = [id_ for id_ in world.machines if id_ != old.id]
    after = world.members.added(4, "127.0.0.1:7004", "observer")
    change = ask(world, after)
    while old.replica.member_change.wanted is not None:
        world.run(world.now + 10)
    for other in (*others, 4):
        world.network.cut[other, old.id] = None  # its Accept arrives, and no answer does
    while not all(world.machines[other].store.log_start > old.replica.tree.slot + 10 for other in others):
        assert world.now < 60 * SECOND
        world.run(world.now + SECOND // 10)
    world.network.heal()
    world.run(world.now + 3 * SECOND)
    assert old.replica.configuration.generation == after.generation
    assert old.replica.change_status(change) == "unknown"
    while leader_of(world) is not old:
        assert world.now < 90 * SECOND
        world.faults.hand_over(leader_of(world))
        world.run(world.now + SECOND // 2)
    ask(world, world.members.removed(4))
    assert old.replica.change_status(change) == "unknown"


def test_the_caller_learns_the_outcome_of_its_member_change() -> None:
    """It was made, or it never will be, because another value took its slot."""
    world = busy()
    leader = leader_of(world)
    assert leader.replica is not None
    change = ask(world, world.members.added(4, "127.0.0.1:7004"))
    world.run(world.now + SECOND)
    assert leader.replica.change_status(change) == "applied"
    for other in world.machines:
        if other != leader.id:
            world.network.cut[leader.id, other] = None  # it hears the others, and they do not hear it
    change = ask(world, world.members.added(5, "127.0.0.1:7005"))
    world.run(world.now + SECOND // 10)
    assert leader.replica.change_status(change) == "pending"
    world.run(world.now + 5 * SECOND)
    world.network.heal()
    world.run(world.now + 5 * SECOND)
    assert leader.replica.change_status(change) == "rejected"
    assert world.members.member(5) is None


def test_a_replica_that_was_removed_ends_once_a_majority_of_the_members_refuses_it() -> None:
    """Before that it may be the only one that can tell them that it was removed."""
    world = busy()
    leader = leader_of(world)
    removed, other = (m for m in world.machines.values() if m is not leader)
    ask(world, world.members.removed(removed.id))
    while not (removed.replica and removed.replica.has_left):
        world.run(world.now + 100)
    other.kill(power_cut=False)
    world.run(world.now + 20 * SECOND)
    assert removed.gone is None, "one of two members may lose its disk"
    other.start()
    world.run(world.now + 2 * SECOND)
    assert removed.gone is not None
    assert "removed" in removed.gone
    end(world)


def test_a_removed_replica_turns_clients_away_who_come_to_it() -> None:
    """As long as it still runs, and after a restart: a client that waits here for an answer would lose its session."""
    world = busy()
    leader = leader_of(world)
    removed = next(m for m in world.machines.values() if m is not leader)
    ask(world, world.members.removed(removed.id))
    while not (removed.replica and removed.replica.has_left):
        world.run(world.now + 100)
    for member in world.machines:  # it hears of no member that it may go
        world.network.cut[removed.id, member] = world.network.cut[member, removed.id] = None
    hello = framed(encode_connect_request(ConnectRequest(0, 4_000, 0, bytes(16))))
    for conn in (1_000_000, 1_000_001):
        assert removed.replica is not None
        removed.replica.client_opened(conn, removed.now())
        removed.replica.client_data(conn, hello, removed.now())
        assert conn in [closed for closed, _ in removed.replica.ready().client_closes]
        removed.kill(power_cut=False)
        removed.start()


def test_a_lock_outlives_the_member_that_served_its_holder() -> None:
    """Its clients are let go at once and attach elsewhere: no member takes a session with it (consul #6793)."""
    world = busy()
    leader = leader_of(world)
    removed, other = (m for m in world.machines.values() if m is not leader)
    clients = world.clients.values()
    for client in clients:
        world.links.cuts |= {(client.id, leader.id): 1 << 60, (client.id, other.id): 1 << 60}
        client.hang_up()
    locks: dict[bytes, int] = {}
    while not locks or any(client.machine != removed.id or not client.session for client in clients):
        world.run(world.now + SECOND // 20)
        assert leader.replica is not None
        locks = {path: owner for owner, s in leader.replica.tree.sessions.items() for path in s.ephemerals}
    world.quiet = True  # locks stay held, and clients only ping
    world.links.cuts.clear()
    served = {client.id: client.session for client in clients}
    make(world, world.members.removed(removed.id))
    world.run(world.now + SECOND)
    assert {client.id: client.session for client in clients if client.conn and client.machine != removed.id} == served
    world.run(world.now + 20 * SECOND)
    tree = leader_of(world).replica.tree
    assert {path: tree.nodes[path].owner for path in locks if path in tree.nodes} == locks
    assert world.counts.get("session lost", 0) == 0
    world.quiet = False
    end(world)


def test_an_observer_sees_everything_and_counts_in_no_quorum() -> None:
    """It follows, and the cell stands still without a quorum of voters."""
    world = busy()
    make(world, world.members.added(4, "127.0.0.1:7004", "observer"))
    world.run(world.now + 2 * SECOND)
    machine = world.machines[4]
    leader = leader_of(world)
    assert machine.replica is not None
    assert leader.replica is not None
    assert machine.replica.role == "observer"
    assert machine.replica.can_read
    for other in world.machines.values():
        if other.id < 4 and other is not leader:
            other.kill(power_cut=False)
    slot = machine.replica.paxos.chosen_mark
    world.run(world.now + 3 * SECOND)
    assert machine.replica.paxos.chosen_mark <= slot + 1
    assert not machine.replica.can_read
    end(world)


@pytest.mark.thorough
@pytest.mark.parametrize("first", range(30_000, 30_050, 10))
def test_members_change_in_every_kind_of_world(first: int) -> None:
    """The other faults as each seed draws them, and operators on top of it."""
    outcomes = [
        run_seed(seed, dataclasses.replace(World(seed).plan, members=True)) for seed in range(first, first + 10)
    ]
    assert [(outcome.seed, outcome.violation) for outcome in outcomes if outcome.violation] == []
    assert summary(outcomes).get("member added", 0) > 0


def test_a_member_moves_while_it_is_down_and_while_it_leads() -> None:
    """An address is no part of who it is: it votes on, and has missed nothing but the change."""
    world = World(5, CALM)
    for machine in world.machines.values():
        machine.level = MOVE_LEVEL
    world.begin()
    world.run(world.now + 3 * SECOND)
    leader = leader_of(world)
    away = next(machine for machine in world.machines.values() if machine is not leader)
    away.kill(power_cut=False)
    for machine in (away, leader):
        make(world, world.members.moved(machine.id, f"127.0.0.1:{7100 + machine.id}"), moves=True)
    assert world.members.voters == (1, 2, 3)
    away.start()
    world.run(world.now + 2 * SECOND)
    assert away.replica is not None
    assert away.replica.configuration == world.members
    next(m for m in world.machines.values() if m not in (leader, away)).kill(power_cut=False)
    world.run(world.now + 3 * SECOND)
    assert leader_of(world) in (leader, away), "these two are a quorum"
    end(world)


def test_a_cell_that_may_have_an_older_member_refuses_a_move(monkeypatch: pytest.MonkeyPatch) -> None:
    """The older version could not read the change, and would stop."""
    monkeypatch.setattr("synod.tools.sim._machine.FEATURE_LEVEL", 1)
    world = busy()
    with pytest.raises(ConfigError, match="requires feature level 2, but the cell runs at feature level 1"):
        ask(world, world.members.moved(2, "127.0.0.1:7102"), moves=True)


@pytest.mark.thorough
def test_members_move_while_everything_goes_wrong() -> None:
    """In a cell that was upgraded; no oracle finds anything."""
    plan = dataclasses.replace(CALM, members=True, versions=True, crashes=True, partitions=True, resets=True)
    outcomes = []
    for seed in range(60):  # until there were some moves: not every world has one
        outcomes.append(run_seed(seed, plan))
        assert outcomes[-1].violation is None, (seed, outcomes[-1].violation)
        if summary(outcomes).get("member moved", 0) >= 3:
            return
    pytest.fail("no member has moved")


@pytest.mark.thorough
def test_every_kind_of_change_happens() -> None:
    """A change that is never made tests nothing."""
    plan = dataclasses.replace(CALM, members=True, crashes=True, partitions=True, resets=True)
    fired = summary([run_seed(seed, plan) for seed in range(12)])
    assert set(fired) >= {
        "member added",
        "member promoted",
        "member removed",
        "member replaced",
        "change of members refused",
        "hand-over before a removal",
        "stranger refused",
        "left for good",
    }


@pytest.mark.parametrize("reaches", ["the leader", "a follower"])
def test_a_wrong_address_does_not_release_a_removed_replica(reaches: str) -> None:
    """The refusal at that address counted as the member's own, and the removed replica ended before it could tell.

    Then the leader died. The two that were left waited for a quorum of the four former voters.
    """
    world = busy(replicas=4)
    leader = leader_of(world)
    removed, moved, other = (m for m in world.machines.values() if m is not leader)
    world.network.cut[moved.id, removed.id] = None
    world.network.disconnect(moved.id, removed.id)
    ask(world, world.members.removed(removed.id))
    while not all(m.replica and m.replica.paxos.changes_known for m in (moved, other)):
        world.run(world.now + 10)
    for machine in (moved, other):  # they get the change, and do not hear that it is chosen
        world.network.cut[leader.id, machine.id] = None
    world.run(world.now + SECOND // 4)
    assert removed.replica is not None
    assert removed.replica.has_left
    reached = (leader if reaches == "the leader" else other).replica
    assert reached is not None
    with pytest.raises(RemoteProtocolError) as refusal:
        reached.check_hello(removed.replica.hello(moved.id))
    removed.replica.refused(moved.id, isinstance(refusal.value, Departed), removed.now())
    removed.drain()
    leader.kill(power_cut=False)
    world.run(world.now + 10 * SECOND)
    assert any(m.replica is not None and m.replica.paxos.serving for m in (moved, other))

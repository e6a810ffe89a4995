"""A replica behind a narrow link catches up while the others go on writing: docs/reference/failure-modes.md, "Catching up"."""

import pytest
from paxos_world import Faults, World

from synod.base import MILLISECOND, SECOND
from synod.core.paxos import Paxos, PaxosOptions, Slots, decode

BEHIND = 1
RATE = 1_000_000
"""Bytes a second of each connection to and from that replica."""

VALUE = bytes(20_000)
MISSED = 500
EVERY = 66 * MILLISECOND
"""One value in this time is a third of what the link carries."""


class Narrow(World):
    """One replica has a narrow link, or all have. Counts the slots that come to the first one more than once."""

    def __init__(self, distance: int, *, everywhere: bool = False) -> None:
        super().__init__(7, 3, Faults(), PaxosOptions())
        self.distance = distance
        self.everywhere = everywhere
        self.rate = RATE
        self.is_narrow = False
        self.has_slow_disk = False
        self.is_syncing = False
        self.unsynced: tuple | None = None
        self.every = MILLISECOND
        self.value = VALUE
        self.came: set[int] = set()
        self.came_again = 0

    def post(self, i: int, j: int, data: bytes) -> None:
        if self.is_narrow and (self.everywhere or BEHIND in (i, j)):
            # The way lets several messages pass at a time, the narrow link only one.
            self.link_free[i, j] = max(self.link_free[i, j], self.now + self.distance) + len(data) * SECOND // self.rate
            message = decode(data)
            if isinstance(message, Slots):
                slots = {entry.slot for entry in message.entries}
                self.came_again += len(slots & self.came)
                self.came |= slots
        super().post(i, j, data)

    def at(self, when: int, kind: str, *what) -> None:
        if not self.has_slow_disk or kind != "synced" or what[0] != BEHIND:
            super().at(when, kind, *what)
            return
        self.unsynced = what
        self.sync()

    def sync(self) -> None:
        """Begin to sync all that waits, unless a sync is under way."""
        if self.unsynced is not None and not self.is_syncing:
            self.is_syncing = True
            super().at(self.now + self.rng.randrange(1, 400) * MILLISECOND, "slow_sync", self.unsynced)
            self.unsynced = None

    def do_slow_sync(self, written: tuple) -> None:
        self.is_syncing = False
        self.do_synced(*written)
        self.sync()

    def do_work(self) -> None:
        for i, paxos in list(self.up.items()):
            if paxos.can_propose:
                paxos.propose(self.value, self.now)
                self.drain(i)
        self.at(self.now + self.every, "work")

    def lag(self) -> int:
        return max(paxos.chosen_mark for paxos in self.up.values()) - self.up[BEHIND].chosen_mark


def behind(distance: int, missed: int, value: bytes = VALUE, *, narrow: bool = True) -> Narrow:
    """A world in which one replica has missed so many slots, and has just started again: behind a narrow link, or with a disk
    that is now quick and now slow."""
    world = Narrow(distance)
    world.begin()
    world.run(world.now + 2 * SECOND)
    world.crash(BEHIND)
    world.value = value
    missed_from = max(paxos.chosen_mark for paxos in world.up.values())
    while max(paxos.chosen_mark for paxos in world.up.values()) < missed_from + missed:
        world.run(world.now + 10 * MILLISECOND)
    world.value = VALUE
    world.every = EVERY
    world.is_narrow = narrow
    world.has_slow_disk = not narrow
    world.start(BEHIND)
    return world


@pytest.mark.parametrize("distance", [0, 100 * MILLISECOND])
def test_a_replica_behind_a_narrow_link_catches_up_and_follows_its_leader(distance):
    """What it has missed, and what is new meanwhile, take 14 s. An answer of a megabyte would take longer than an election
    timeout: the replica would ask for the same slots again, and heartbeats would wait behind it.
    """
    world = behind(distance, MISSED)
    began = world.now
    ballots = set()
    while world.lag() > 2 or not ballots:
        world.run(world.now + 100 * MILLISECOND)
        ballots |= {paxos.ballot for paxos in world.up.values() if paxos.role == "leader"}
        assert world.now < began + 25 * SECOND, (world.lag(), world.came_again)
    assert world.came_again < MISSED // 10
    assert len(ballots) == 1


def test_a_slot_that_takes_longer_than_an_election_timeout_comes_once():
    """It cannot be cut, so the replica waits longer. Without that, each slot would come again and again."""
    world = behind(0, 8, bytes(RATE))
    began = world.now
    while world.lag() > 2:
        world.run(world.now + 100 * MILLISECOND)
        assert world.now < began + 25 * SECOND, (world.lag(), world.came_again)
    assert world.came_again <= 4


def test_a_replica_with_a_slow_disk_catches_up():
    """It gets much with each answer, since each costs it a sync. Its link has room."""
    world = behind(0, MISSED, narrow=False)
    began = world.now
    while world.lag() > 20:
        world.run(world.now + 100 * MILLISECOND)
        assert world.now < began + 30 * SECOND, world.lag()


@pytest.mark.parametrize(
    ("distance", "rate", "size"),
    [
        pytest.param(60 * MILLISECOND, RATE, RATE // 10, id="large values on narrow links"),
        pytest.param(75 * MILLISECOND, 100 * RATE, 40_000, id="a chunk for each value"),
    ],
)
def test_a_new_leader_comes_though_the_last_one_has_left_much_that_is_not_chosen(distance, rate, size):
    """Over distance several slots are in flight. What the others hold of them takes longer than an election timeout to
    report: a candidate must not give up meanwhile, nor the next one begin from the start.
    """
    world = Narrow(distance, everywhere=True)
    world.rate = rate
    world.is_narrow = True
    world.begin()
    world.value = bytes(size)
    leader: int | None = None
    while leader is None or any(open_slots(paxos) < 6 for paxos in world.up.values()):
        world.run(world.now + 10 * MILLISECOND)
        leader = next((i for i, paxos in world.up.items() if paxos.role == "leader"), None)
    before = world.up[leader].ballot
    world.crash(leader)
    crashed_at = world.now
    while not any(paxos.serving for paxos in world.up.values()):
        world.run(world.now + 100 * MILLISECOND)
        assert world.now < crashed_at + 6 * SECOND, "no replica leads"
    assert {paxos.ballot.round for paxos in world.up.values()} == {before.round + 1}, "the first candidate leads"


def test_a_new_leader_comes_over_links_that_carry_one_open_value_in_time_and_no_chunk_of_them():
    """Each candidate would give up before the first chunk of a Promise has come."""
    world = Narrow(60 * MILLISECOND, everywhere=True)
    world.rate = 20_000
    world.is_narrow = True
    world.begin()
    world.value = bytes(8_000)
    world.run(world.now + 15 * SECOND)
    assert all(open_slots(paxos) > 6 for paxos in world.up.values())
    world.crash(next(i for i, paxos in world.up.items() if paxos.role == "leader"))
    crashed_at = world.now
    while not any(paxos.serving for paxos in world.up.values()):
        world.run(world.now + 100 * MILLISECOND)
        assert world.now < crashed_at + 20 * SECOND, "no replica leads"


def test_distant_replicas_elect_a_leader():
    """The answers to a probe come after the next one was sent. They count all the same."""
    world = Narrow(200 * MILLISECOND, everywhere=True)
    world.is_narrow = True
    world.value = b"x"
    world.begin()
    for _ in range(2):
        began = world.now
        while not any(paxos.serving for paxos in world.up.values()):
            world.run(world.now + 100 * MILLISECOND)
            assert world.now < began + 4 * SECOND, "no replica leads"
        world.crash(next(i for i, paxos in world.up.items() if paxos.serving))


def test_a_quorum_on_a_narrow_link_writes_as_much_as_that_carries():
    """An Accept that takes long is not sent again while it is on its way: the copies would delay the next one."""
    world = Narrow(0, everywhere=True)
    world.begin()
    world.run(world.now + SECOND // 10)
    world.is_narrow = True
    world.value = bytes(RATE // 4)
    world.crash(next(i for i, paxos in world.up.items() if paxos.role != "leader"))
    world.run(world.now + 2 * SECOND)
    before = max(paxos.chosen_mark for paxos in world.up.values())
    world.run(world.now + 6 * SECOND)
    assert max(paxos.chosen_mark for paxos in world.up.values()) - before > 20


def open_slots(paxos: Paxos) -> int:
    """The number of slots that a replica has accepted and does not know to be chosen."""
    return sum(entry.slot > paxos.chosen_mark for entry in paxos._acceptor.entries.values())

"""Random Paxos histories with many deposed leaders: the survivor with the highest position has every acknowledged write."""

import random
from dataclasses import dataclass, field

from synod.base import BALLOT_ZERO, Ballot, Configuration, Entry, Member
from synod.core.rescue import replay
from synod.core.tree import Tree, encode_batch, encode_opening

CELL = Configuration("ab" * 16, tuple(Member(id_, f"db{id_}:7101") for id_ in (1, 2, 3))).encode()


@dataclass
class Disk:
    log: dict[int, Entry] = field(default_factory=dict)
    mark: int = 0

    def learn(self, teacher: Disk, upto: int) -> None:
        self.log |= {slot: teacher.log[slot] for slot in range(self.mark + 1, upto + 1)}
        self.mark = max(self.mark, upto)


def lead(rng: random.Random, disks: list[Disk], round_: int) -> dict[int, bytes]:
    """Run one ballot that loses messages, and return the writes that its leader acknowledges, by slot."""
    leader, voter, other = rng.sample(disks, 3)
    ballot, empty = Ballot(round_, 1), Entry(0, BALLOT_ZERO, b"")
    leader.learn(voter, voter.mark)
    opening = max((0, *leader.log, *voter.log)) + 1
    reach, acknowledged = rng.choice((0.0, 0.5, 0.8)), {}
    for slot in range(leader.mark + 1, opening + rng.randint(1, 6)):
        if slot < opening:
            value = max((disk.log.get(slot, empty) for disk in (leader, voter)), key=lambda entry: entry.ballot).value
        else:
            commands = [encode_opening(ballot)] if slot == opening else []
            value = encode_batch(feature_level=1, cell_time_ms=0, wall_ms=round_, commands=commands)
        followers = [disk for disk in (voter, other) if rng.random() < reach]
        for disk in (leader, *followers):
            disk.log[slot] = Entry(slot, ballot, value)
        if followers and leader.mark == slot - 1:
            leader.mark = slot
            if slot > opening:
                acknowledged[slot] = value
        if rng.random() < reach / 2:
            rng.choice((voter, other)).learn(leader, rng.randint(0, leader.mark))
    return acknowledged


def test_the_highest_position_has_every_acknowledged_write() -> None:
    """All three disks are read after each ballot."""
    for seed in (*range(150), 1065):  # the last one has a takeover after a value that was not chosen
        rng, disks, acknowledged = random.Random(seed), [Disk(), Disk(), Disk()], {}
        for round_ in range(1, 7):
            acknowledged |= lead(rng, disks, round_)
            survivors = [replay(Tree(configuration=CELL), disk.log.values(), disk.mark) for disk in disks]
            for disk, survivor in zip(disks, survivors, strict=True):
                if survivor.position == max(other.position for other in survivors):
                    applied = {slot: entry.value for slot, entry in disk.log.items() if slot <= survivor.tree.slot}
                    assert acknowledged.items() <= applied.items(), f"seed {seed}, round {round_}"

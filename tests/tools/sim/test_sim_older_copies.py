"""Drawn stories in which the members change, peers fall behind, and an older copy of a disk is put back.

The stories keep to assumption 6 and use its room: voters reach the copy late, and peers that know little reach it first.
`test_sim_undecided_change.py` has single stories of this kind.
"""

from __future__ import annotations

import contextlib
import random
import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest
from test_sim_members import CALM, ask, end
from test_sim_undecided_change import cut

from synod.base import MILLISECOND, SECOND, ConfigError, Configuration, Micros
from synod.sim import World
from synod.tools.sim._machine import Machine  # a test of the simulator may open its machines

LATE_MAX = 390 * MILLISECOND
"""Maximum time until a voter's link to the copy returns. With 0.1 s for the next call, it is below an election timeout."""

Step = tuple[Micros, Callable[[], None]]


class Story:
    """One world, and the first voter whose disk is copied and put back."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(f"{seed}/story")
        plan = replace(CALM, replicas=rng.choice((1, 2, 2, 2, 3)), members=True, snapshots=rng.random() < 0.2)
        self.world = World(seed, plan)
        self.old = rng.choice(list(self.world.machines.values()))
        self.behind: list[int] = []
        self.has_voted = False  # the copy, since it was put back

    def tell(self) -> bool:
        """Run the story past all judges. True if a copy was put back and refused."""
        world, rng, old = self.world, self.rng, self.old
        old.image = old.fs.copy()
        world.begin()
        world.drop_events("operator", "fault")
        world.quiet = True
        self.wait(2 * SECOND)
        changes = rng.randint(1, 3)
        copied_at = rng.randrange(changes) if rng.random() < 0.9 else None  # else it is the formatted disk
        for number in range(changes):
            self.change(copies=number == copied_at)
        self.hand_over(max(world.members.voters))
        world.quiet = False
        self.wait(SECOND)
        if self.leader() not in (None, old):  # the leader must outlive the next second
            self.put_back()
        if old.refused and len(world.members.voters) <= 2:
            world.check_histories()  # the other voter is no quorum
        else:
            end(world)
        return old.refused

    def wait(self, time: Micros) -> None:
        self.world.run(self.world.now + time)

    def leader(self) -> Machine | None:
        leaders = [m for m in self.world.machines.values() if m.replica is not None and m.replica.paxos.serving]
        return leaders[0] if len(leaders) == 1 and leaders[0].id not in self.behind else None

    def hand_over(self, to: int) -> None:
        leader = self.leader()
        if leader is not None and leader.replica is not None and leader.id != to:
            leader.replica.hand_over(leader.now(), to)
            self.wait(SECOND // 2)

    def ask(self, after: Configuration) -> None:
        if self.leader() is not None:
            with contextlib.suppress(ConfigError):
                ask(self.world, after)

    def join(self) -> Machine | None:
        id_ = max(self.world.machines) + 1
        self.ask(self.world.members.added(id_, f"127.0.0.1:{7000 + id_}"))
        self.wait(SECOND // 4)
        for peer in self.behind:
            cut(self.world, peer, id_)
        self.wait(3 * SECOND // 2)
        return self.world.machines.get(id_)

    def change(self, *, copies: bool) -> None:
        """Promote a new member or remove a voter. The copy is made, and a peer falls behind, around that moment."""
        world, rng = self.world, self.rng
        others = [voter for voter in world.members.voters if voter != self.old.id]
        if others and rng.random() < 0.25:
            after = world.members.removed(rng.choice(others))
        elif new := self.join():
            after = world.members.promoted(new.id, new.disk)
        else:
            return
        self.hand_over(rng.choice([voter for voter in world.members.voters if voter in after.voters]))
        for a in world.machines:
            for b in range(1, a):
                world.set_distance(a, b, rng.choice((20, 40)) * MILLISECOND)
        world.quiet = rng.random() < 0.8
        if copies:
            self.old.keep_image()
        self.ask(after)
        steps: list[Step] = []
        if copies and rng.random() < 0.6:
            steps.append((rng.randrange(60 * MILLISECOND), self.old.keep_image))
        for peer in others:
            stay = [voter for voter in after.voters if voter != peer and voter not in self.behind]
            if 2 * len(stay) > len(after.voters) and peer not in self.behind and rng.random() < 0.7:
                self.behind.append(peer)
                steps.append((rng.randrange(20 * MILLISECOND, 80 * MILLISECOND), partial(self.isolate, peer)))
        self.play(steps, 200 * MILLISECOND)
        world.network.distances.clear()
        world.quiet = True
        self.wait(3 * SECOND // 2)

    def isolate(self, peer: int) -> None:
        for other in self.world.machines:
            if other != peer:
                cut(self.world, peer, other)

    def connect(self, peer: int) -> None:
        for way in ((self.old.id, peer), (peer, self.old.id)):
            self.world.network.cut.pop(way, None)

    def play(self, steps: list[Step], length: Micros) -> None:
        """Take each step at its time, and look in between whether the copy may vote."""
        world, old, began = self.world, self.old, self.world.now
        looks: list[Step] = [(at, lambda: None) for at in range(0, length + 1, 2 * MILLISECOND)]
        for at, step in sorted(steps + looks, key=lambda step: step[0]):
            world.run(began + at)
            step()
            if old.forgetful and old.replica is not None and old.replica.admitted:
                self.has_voted |= old.replica.paxos.votes and not old.replica.paxos.only_learns

    def put_back(self) -> None:
        """Start the copy, perhaps with a pause or a slow sync. A voter that refuses it must do so before it votes."""
        world, rng, old = self.world, self.rng, self.old
        voters = world.members.voters
        assert old.image is not None
        old.hurt = True
        old.put_back(old.image)
        self.isolate(old.id)
        old.start()
        if rng.random() < 0.2:
            old.paused_until = world.now + rng.randrange(3 * SECOND)
            world.wake_at(old, old.paused_until + 1)
        if rng.random() < 0.3:
            old.hangs_until = max(world.now, old.paused_until) + rng.randrange(SECOND // 2)
        steps: list[Step] = []
        for peer in world.machines:
            is_early = rng.random() < (0.8 if peer in self.behind else 0.2)
            late = rng.randrange(LATE_MAX // 2, LATE_MAX if peer in voters else 2 * SECOND)
            steps.append((0 if is_early else late, partial(self.connect, peer)))
        world.run(max(world.now, old.paused_until))
        self.play(steps, 3 * SECOND)
        refusal = re.match(r"replica (\d+) refuses it", old.gone or "")
        if refusal is not None and int(refusal[1]) in voters:
            assert not self.has_voted, f"the copy could vote before {old.gone}"


@pytest.mark.parametrize("seed", [17, 51, 55])
def test_an_older_copy_does_not_vote_before_it_is_refused(seed: int) -> None:
    """Each slot has one value, whichever changes of the members the copy and its first peers have missed."""
    assert Story(seed).tell()


@pytest.mark.thorough
@pytest.mark.parametrize("first", range(0, 200, 20))
def test_no_older_copy_votes_before_it_is_refused_in_many_stories(first: int) -> None:
    """The same; a story in which no copy is refused says little, so enough of them must have one."""
    assert sum(Story(seed).tell() for seed in range(first, first + 20)) >= 5

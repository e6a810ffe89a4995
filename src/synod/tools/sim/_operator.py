"""A simulated operator who requests membership changes, and sets up machines to match.

Requests go to any replica that believes it is the leader, sometimes to two concurrently. Many requests are invalid, and the cell
must reject those.
"""

from collections.abc import Callable
from typing import Final

from synod.base import MOVE_LEVEL, SECOND, Change, ConfigError, Configuration, Role

from ._machine import Machine
lazy from ._world import World

MEMBERS_MAX: Final = 7
MOVES: Final = 0.2
"""The share of changes that give a member another address, where the cell knows such changes."""


class Operator:
    """Requests membership changes, and installs and replaces machines when the cell commits them."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.chance
        self._voters_asked: dict[int, int] = {}  # by member: the last generation in which it was asked to be a voter

    def may_promote(self, id_: int) -> bool:
        """Whether a requested change that makes this member a voter may still be chosen, even by a later leader."""
        return self._voters_asked.get(id_, 0) > self._world.members.generation

    def on_operator(self) -> None:
        """One operator, or two concurrently, ask a leader for other members."""
        world, rng = self._world, self._rng
        if world.now >= world.calm_until:
            leaders = [m for m in world.machines.values() if m.running and m.leads]
            for leader in leaders if rng.random() < 0.3 else leaders[-1:]:
                self._ask(leader)
        world.after(rng.randrange(50_000, 2 * world.plan.fault_every), "operator")

    def _ask(self, leader: Machine) -> None:
        world, rng = self._world, self._rng
        replica = leader.replica
        assert replica is not None
        before = replica.configuration
        wanted = rng.choice(("add", "add", "promote", "promote", "promote", "remove", "replace"))
        member = rng.choice(before.members)
        learners = [m.id for m in before.members if m.role == "learner"]
        address = f"127.0.0.1:{rng.randrange(8_000, 9_000)}"
        there = world.machines  # a leader may know a member that no replica has applied yet
        hurt = [m.id for m in before.members if m.id in there and there[m.id].hurt]
        if wanted == "promote" and not learners and rng.random() < 0.9:
            wanted = "add"
        if replica.tree.feature_level >= MOVE_LEVEL and rng.random() < MOVES:
            wanted = "move"
        try:
            if wanted == "move":
                id_ = member.id
                after = before.moved(id_, address)
            elif wanted == "add":
                id_ = max(world.machines) + 1 if rng.random() < 0.7 else rng.randrange(1, max(world.machines) + 2)
                role: Role = "observer" if rng.random() < 0.2 else "learner"
                after = before.added(id_, address, role)
            elif wanted == "promote":
                id_ = rng.choice(learners) if learners else member.id
                after = before.promoted(id_, replica.disk_of(id_) or 0)
            elif wanted == "remove":
                id_ = member.id
                after = before.removed(id_)
            else:
                id_ = rng.choice(hurt) if hurt and rng.random() < 0.8 else member.id
                after = before.replaced(id_, address)
            if id_ == leader.id and wanted in ("remove", "replace"):
                world.count("hand-over before a removal")
                replica.hand_over(leader.now())
                leader.drain()
                return
            fewest = 3 if world.faults.losses.damaged(after if wanted != "add" else before) else 1
            if len(after.members) > MEMBERS_MAX or len(after.voters) < fewest:
                return
            change = Change(after, before.digest(), rng.randbytes(16), moves=wanted == "move")
            replica.change_members(change, leader.now())
        except ConfigError as refusal:
            world.mark("refused", leader.id, str(refusal))
            world.count("change of members refused")
            return
        self._asked(after)
        if wanted == "add" and rng.random() < 0.5:
            self._install(id_, after)  # it calls before it is a member
        leader.drain()

    def remove(self, leader: Machine, id_: int) -> bool:
        """Ask a leader to remove a member; False when it refuses."""
        return self._change(leader, lambda before: before.removed(id_))

    def add_observer(self, leader: Machine, id_: int) -> bool:
        """Ask a leader to add an observer; False when it refuses."""
        return self._change(leader, lambda before: before.added(id_, f"127.0.0.1:{7000 + id_}", "observer"))

    def replace(self, leader: Machine, id_: int, incarnation: int) -> bool:
        """Ask a leader to replace this incarnation of a member; False when it refuses, or knows another incarnation."""
        assert leader.replica is not None
        is_member = leader.replica.configuration.holds(id_, incarnation)
        return is_member and self._change(leader, lambda before: before.replaced(id_, f"127.0.0.1:{7000 + id_}"))

    def promote(self, leader: Machine, id_: int) -> bool:
        """Ask a leader to promote a learner, with the disk that is connected; False when it refuses."""
        assert leader.replica is not None
        disk = leader.replica.disk_of(id_) or 0
        return self._change(leader, lambda before: before.promoted(id_, disk))

    def _change(self, leader: Machine, after: Callable[[Configuration], Configuration]) -> bool:
        replica = leader.replica
        assert replica is not None
        before = replica.configuration
        try:
            change = Change(after(before), before.digest(), self._rng.randbytes(16))
            replica.change_members(change, leader.now())
        except ConfigError as refusal:
            self._world.mark("refused", leader.id, str(refusal))
            return False
        self._asked(change.configuration)
        leader.drain()
        return True

    def _asked(self, after: Configuration) -> None:
        """Record a change that a leader has agreed to propose."""
        self._world.count("change of members asked")
        for id_ in after.voters:
            self._voters_asked[id_] = max(self._voters_asked.get(id_, 0), after.generation)

    def _install(self, id_: int, configuration: Configuration) -> None:
        """Install a machine for a new member, unless there is one, and start it a little later."""
        member = configuration.member(id_)
        if member is not None and id_ not in self._world.machines:
            self._world.install(id_, member.incarnation)
            self._world.after(self._rng.randrange(10_000, SECOND), "restart", id_)

    def members_changed(self, before: Configuration, after: Configuration) -> None:
        """Follow a change that was chosen: install new machines, and give replaced members a new disk."""
        world = self._world
        for member in after.members:
            old = before.member(member.id)
            if old is None:
                world.count("member added")
            elif old.incarnation < member.incarnation:
                world.count("member replaced")
            elif old.role != member.role:
                world.count("member promoted")
            elif old.address != member.address:
                world.count("member moved")
            self._install(member.id, after)
            is_new = old is None or old.incarnation < member.incarnation
            if is_new and world.machines[member.id].incarnation < member.incarnation:
                world.after(self._rng.randrange(1_000, SECOND), "readmit", member.id, member.incarnation)
        if len(after.members) < len(before.members):
            world.count("member removed")

    def on_readmit(self, id_: int, incarnation: int) -> None:
        """The machine of a replaced member gets its new disk."""
        machine = self._world.machines[id_]
        if machine.incarnation < incarnation and self._world.members.holds(id_, incarnation):
            machine.readmit(incarnation)

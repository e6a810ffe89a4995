"""Loses disks, and repairs the cell by the steps that the manual gives an operator.

`Replacements` loses the disk of a running cell, and replaces the member. `LostCreation` loses a disk while the cell is being
created. Other faults continue during both, and both continue after the faults have healed: the cell must end up whole.

A cell of three or more loses one disk at a time, the leader's as often as any other:

- The machine usually starts on an empty disk, with its current config or the config that it was first installed with.
- The operator asks every replica that believes it is the leader to replace the member, and then to promote it.
- The lost disk may come back with all its votes: before the replacement, before the promotion, or after the promotion.

A disk that is lost during the creation may be the creator's, or one that every quorum needs. The operator then formats all
initial members again, unless the cell has started.
"""

from collections.abc import Callable, Iterator
from typing import Final

from synod.base import MILLISECOND, SECOND, Micros

from ._machine import Disk, Machine
lazy from ._world import World

type Steps = Iterator[Micros]
"""A procedure: it yields the virtual time to wait before its next step."""

RETURN_SHARE: Final = 0.2
"""The share of replacements in which the lost disk comes back, for each of three moments at which it can."""


class Replacements:
    """Replaces one member at a time."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.stream("replacements")
        self._steps: Steps = iter(())
        self.machine: Machine | None = None
        """The machine whose disk is lost, until its member votes again."""

    def lose_disk(self, machine: Machine) -> None:
        """Lose the disk of this machine, of the leader, or of a machine whose disk is damaged already."""
        world = self._world
        if self.machine is not None or world.plan.members:  # those plans have an operator of their own
            return
        if self._rng.random() < 0.5:
            machine = next((m for m in world.machines.values() if m.leads), machine)
        machine = next((m for m in world.machines.values() if m.hurt and self._rng.random() < 0.7), machine)
        if world.faults.losses.may_hit(machine):
            self.machine, self._steps = machine, self._replace(machine)
            self.on_step()

    def on_step(self) -> None:
        """Run the next step of the replacement."""
        wait = next(self._steps, None)
        if wait is None:
            self.machine = None
        else:
            self._world.after(wait, "replacement")

    def _replace(self, machine: Machine) -> Steps:
        world, rng = self._world, self._rng
        world.count("disk lost")
        lost = machine.take_out()
        if rng.random() < 0.5:
            machine.incarnation = 1  # the config with which the machine was first installed
        machine.wipe()
        if rng.random() < 0.8:
            machine.start()
        else:
            machine.gone = "its machine is dead"
        yield rng.randrange(1, 2 * SECOND)
        if rng.random() < RETURN_SHARE and not lost.forgetful and lost.gone is None:
            world.count("lost disk mounted late")
            machine.put_in(lost)
            machine.start()
            return
        incarnation = next(member.incarnation for member in world.members.members if member.id == machine.id)
        yield from self._until(
            lambda: machine.incarnation > incarnation,
            lambda leader: world.operator.replace(leader, machine.id, incarnation),
        )
        yield from self._bring_back(machine, lost)
        yield from self._until(
            lambda: machine.id in world.members.voters, lambda leader: world.operator.promote(leader, machine.id)
        )
        world.count("lost disk replaced")
        yield from self._bring_back(machine, lost)

    def _until(self, is_done: Callable[[], bool], ask: Callable[[Machine], object]) -> Steps:
        """Repeat a request to every replica that believes it is the leader."""
        while not is_done():
            for leader in list(self._world.machines.values()):
                if leader.running and leader.leads:
                    ask(leader)
            yield self._rng.randrange(10_000, 200_000)

    def _bring_back(self, machine: Machine, lost: Disk) -> Steps:
        """Sometimes run the machine on the lost disk for a while, with all its votes, although its member was replaced."""
        world = self._world
        if self._rng.random() >= RETURN_SHARE or world.now < world.calm_until:
            return
        world.count("replaced disk came back")
        new = machine.take_out()
        machine.put_in(lost)
        machine.start()
        yield self._rng.randrange(1, 2 * SECOND)
        machine.put_in(new)
        machine.start()


class LostCreation:
    """Formats one first member again, at some moment between the first start and the first election."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.stream("creation")
        self.is_pending = False
        """Whether the operator has yet to check that the cell has begun."""
        self._waits_for_origin = self._rng.random() < 0.7  # a creation takes only a few round trips

    def on_reformat(self) -> None:
        """Lose a disk, unless a replica has run for election."""
        world, rng = self._world, self._rng
        machines = list(world.machines.values())
        if self._waits_for_origin:
            self._waits_for_origin = not world.monitor.has_origins
            world.after(rng.randrange(1, 2 * world.plan.delay + MILLISECOND), "reformat")
            return
        if any(m.durability.promised.round or (m.replica and m.replica.paxos.ballot.round) for m in machines):
            return
        machine = rng.choice(machines)
        world.count("formatted again")
        if len(machines) == 1:
            self._format_all()
            return
        machine.wipe()
        machine.hurt = len(machines) > 2  # later faults may hit a hurt disk again, and a cell of two needs both
        machine.start()
        if machine is machines[0] or len(machines) == 2:  # the creator's disk, or every quorum, may be lost
            self.is_pending = True
            world.after(rng.randrange(SECOND, 3 * SECOND), "format_all")

    def on_format_all(self) -> None:
        """Format all first members again if the cell has not begun, as their log messages advise."""
        self.is_pending = False
        if not self._world.monitor.has_begun:
            self._format_all()

    def _format_all(self) -> None:
        world = self._world
        world.count("all formatted again")
        for machine in world.machines.values():
            machine.wipe()
            machine.forgetful = machine.refused = machine.hurt = False
        world.start_over()
        for machine in world.machines.values():
            machine.start()

"""Faults that destroy durable data: corrupted, wiped and rolled-back disks.

A cell keeps working if only a minority of its disks is corrupted or wiped, so this module also decides which machines may be hit.
No guarantee covers a rolled-back disk: only a plan that asks for `old_disks` has one.
"""

from typing import Final

from synod.base import SECOND, Configuration, Micros

from ._machine import Machine
lazy from ._world import World

MEETING_TIME: Final[Micros] = 300_000
"""Time without other faults after an older disk was put back, in which all replicas must connect."""

PUT_BACK_TRIES: Final = 30
PUT_BACK_PAUSE: Final[Micros] = 100_000


class DataLoss:
    """Decides which disks may lose data, and injects the loss."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.chance

    # -- which disks may be hit ------------------------------------------------------------------------------

    def damaged(self, configuration: Configuration) -> int:
        """How many of these members have a disk that lost something."""
        machines = self._world.machines  # a leader may know a member whose machine is not installed yet
        return sum(machines[member.id].hurt for member in configuration.members if member.id in machines)

    def may_hit(self, machine: Machine) -> bool:
        """Whether a disk may lose something: only those of a minority, and the same ones for the whole run.

        None may before the cell has begun: see `LostCreation` for that. Where members change, one at a time may, as long as
        one voter more could be removed. A member that is being replaced counts as one of the minority.
        """
        world = self._world
        replaced = world.faults.replacements.machine
        if not world.monitor.has_begun or machine is replaced:
            return False
        if world.plan.members:
            if machine.hurt or self.damaged(world.members) or len(world.members.voters) < 4:
                return machine.hurt
            machine.hurt = True
            return True
        hurt = sum(1 for other in world.machines.values() if other.hurt or other is replaced)
        if not machine.hurt and 2 * (hurt + 1) >= len(world.machines):
            return False
        machine.hurt = True
        return True

    def all_run(self) -> bool:
        """Whether all replicas run that have not left. An older disk is put back only then."""
        return all(machine.running or machine.gone for machine in self._world.machines.values())

    # -- what is lost ----------------------------------------------------------------------------------------

    def rot(self, machine: Machine) -> bool:
        """Flip a bit of something durable. False when this disk may not be hit, or holds nothing yet."""
        if not self.may_hit(machine):
            return False
        where = machine.rot()
        if where is None:
            return False
        self._world.count(f"rot in a {where}")
        return True

    def misdirect(self, machine: Machine) -> None:
        """For a while, some writes land elsewhere on the disk."""
        if self.may_hit(machine):
            machine.misdirects_until = self._world.now + self._rng.randrange(500_000, 6 * SECOND)

    def wipe(self, machine: Machine) -> None:
        """Replace a disk by an empty one, and format it, or delete its log: as often the leader's as any other machine's."""
        world = self._world
        if self._rng.random() < 0.5:
            machine = next((m for m in world.machines.values() if m.leads), machine)
        if self._votes(machine) and not self.may_hit(machine):
            return
        if world.now % 3:
            world.count("disk wiped")
            machine.wipe()
        else:
            world.count("log deleted")
            machine.delete_log(keeps_boot=world.now % 2 == 0)
        world.after(self._rng.randrange(20_000, 2 * SECOND), "restart", machine.id)

    def _votes(self, machine: Machine) -> bool:
        """Whether the cell may need this disk for a quorum. A promotion can be chosen after the learner's disk is lost."""
        world = self._world
        member = world.members.member(machine.id)
        is_joining = machine is world.faults.replacements.machine or world.operator.may_promote(machine.id)
        return member is None or member.role == "voter" or is_joining

    def put_old_disk_back(self, machine: Machine) -> None:
        """Keep a copy of a disk, or put the kept copy back."""
        if machine.image is None:
            machine.keep_image()
        elif not machine.image_fits():
            machine.image = None
        elif self.may_hit(machine):
            self.on_put_back(machine.id, PUT_BACK_TRIES)

    def on_put_back(self, id_: int, tries: int) -> None:
        """Put an older disk back once all other replicas run: those that have seen more of it must be there."""
        world = self._world
        machine = world.machines[id_]
        if not machine.image_fits():
            return
        if not self.all_run():
            for other in world.machines.values():
                if other.replica is None:
                    other.start()
            if tries:
                world.after(PUT_BACK_PAUSE, "put_back", id_, tries - 1)
            return
        world.count("older disk")
        world.network.heal()
        world.drop_events("loop", "crash", "rebuild")
        for other in world.machines.values():
            other.mend_disk()
            other.looping_until = 0
        world.calm_until = world.now + MEETING_TIME
        image, machine.image = machine.image, None
        assert image is not None
        machine.put_back(image)
        machine.start()

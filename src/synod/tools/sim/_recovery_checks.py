"""Checks on a healed cell, each of which simulates one action of an operator or a process supervisor.

Those that wait for an outcome advance virtual time themselves.
"""

from typing import Final

from synod.base import MILLISECOND, SECOND, Micros

from ._clients import Client
lazy from ._world import World

EXPIRY_TIMEOUTS: Final = 12
"""Maximum time by which a dead client's session outlives its timeout, in election timeouts: twice the promised time when
leaders change."""

EXPIRY_GRACE_MIN: Final[Micros] = 6 * SECOND
"""Minimum of that time: the replica must have time to start and die a few times."""

MAJORITY_TIME: Final[Micros] = 5 * SECOND
"""Many election timeouts: emptied disks that may begin a new cell have begun it by then."""


class RecoveryChecks:
    """The checks that run after the faults have healed."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.stream("trials")
        self._first_downloads: dict[int, object] = {}  # by machine, since the faults have healed

    def free_space_for_transfers(self) -> None:
        """Delete the other files on a crowded disk once a peer's download from it has started over.

        A healed disk may have space only for its replica's own data. That replica keeps no snapshot or log for a peer, by
        design. So a transfer that is slower than two snapshots starts over for as long as clients write, until an operator
        frees space. The first download gets no help, and the time for catching up stays the same.
        """
        machines = self._world.machines
        for machine in machines.values():
            download = None if machine.replica is None else machine.replica.transfer.download
            if download is None or self._first_downloads.setdefault(machine.id, download) is download:
                continue
            source = machines[download.peer].fs
            if source.bytes_max is not None:
                self._world.count("space freed for a transfer")
                source.bytes_max = None

    def expiry_beside_a_crash_loop(self) -> None:
        """Kill a client and put its replica into a crash loop. The client's session must still expire in time.

        Raises:
            Violation: the session does not expire.
        """
        world, rng = self._world, self._rng
        world.run(world.now + 3 * SECOND)
        client = next((client for client in world.clients.values() if self._may_die(client)), None)
        if client is None or world.faults.replacements.machine is not None:  # a replacement changes the quorum
            return
        machine, session = world.machines[client.machine], client.session
        world.count("expiry beside a crash loop")
        client.crash()
        grace = max(EXPIRY_TIMEOUTS * world.plan.options().paxos.election_timeout, EXPIRY_GRACE_MIN)
        client.paused_until = until = world.now + world.plan.session_timeout_ms * MILLISECOND + grace
        while world.now < until:
            if machine.replica is None:
                machine.start()
                world.run(world.now + rng.randrange(60_000, 120_000))
            else:
                machine.kill(power_cut=False)
                world.run(world.now + rng.randrange(500_000, SECOND))
        if machine.replica is None:
            machine.start()
        for other in world.machines.values():
            if other.replica is not None and other.replica.paxos.serving and session in other.replica.tree.sessions:
                world.violated(f"session {session:x} of a dead client lives while replica {machine.id} comes and goes")

    def _may_die(self, client: Client) -> bool:
        """Whether a client's replica follows, and the others are a quorum without it."""
        world = self._world
        machine = world.machines[client.machine] if client.machine else None
        if machine is None or not client.session or not client.conn or not machine.running or machine.leads:
            return False
        if not any(other.replica and other.replica.paxos.serving for other in world.machines.values()):
            return False  # while the cell elects no session ends
        voters = [world.machines[id_] for id_ in world.members.voters if id_ != machine.id]
        there = [other for other in voters if other.running and other.replica and other.replica.paxos.votes]
        return 2 * len(there) > len(world.members.voters)

    def emptied_majority(self) -> None:
        """Wipe a majority of the disks. They must not bootstrap a second cell next to the members that have the old one.

        Raises:
            Violation: an oracle sees two cells.
        """
        world, rng = self._world, self._rng
        voters = [world.machines[id_] for id_ in world.members.voters]
        if len(voters) < 3 or any(m.replica is None or m.hurt or m.forgetful for m in voters):
            return  # a member that has everything must be left
        world.count("majority emptied")
        rng.shuffle(voters)
        emptied, kept = voters[: len(voters) // 2 + 1], voters[len(voters) // 2 + 1 :]
        away = [machine for machine in kept if rng.random() < 0.5]
        if {member.id for member in world.first.members} <= {machine.id for machine in emptied}:
            away = away[1:] if len(away) == len(kept) else away  # else they look exactly like a new cell
        for machine in away:
            machine.kill(power_cut=False)
        for machine in emptied:
            machine.wipe()
        for machine in emptied:
            machine.start()
        world.run(world.now + MAJORITY_TIME)
        for machine in away:
            if machine.replica is None:  # or its restart was planned before
                machine.start()
        world.run(world.now + MAJORITY_TIME)

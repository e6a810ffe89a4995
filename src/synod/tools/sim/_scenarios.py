"""Scripted sequences of faults that independent random faults are unlikely to produce. Their details are still random.

The steps are generic: partition the network, write where nothing can be chosen, let a replica fall behind, delay its snapshot,
change the leader, restart, corrupt a disk. A scenario orders them so that a faulty replica would treat an unchosen value as chosen,
or forget a vote. No other fault is injected during a scenario. Plans and reports call these scenarios `stories`.

Start with `on_step`, then `_lost_write`.
"""

from collections.abc import Callable, Generator, Iterable
from functools import partial
from typing import Final

from synod.base import MILLISECOND, SECOND, Micros

from ._machine import Machine
lazy from ._world import World

type Steps = Generator[Micros]
"""A scenario: it yields the virtual time to wait before its next step."""

STEP: Final[Micros] = 3 * MILLISECOND
"""Time between two checks whether a condition holds."""

WAIT_MAX: Final[Micros] = 4 * SECOND
"""Maximum time that a scenario waits for a condition; then it continues without it."""

CATCH_UP_MAX: Final[Micros] = 3 * SECOND
"""Maximum time in which a replica catches up, in addition to the time that its snapshot takes."""

TRANSFERS_MAX: Final = 2
"""Number of transfers for which a scenario waits under each leader: one may begin again, and the snapshot grows."""


class Scenarios:
    """Runs one randomly chosen scenario after another."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.stream("stories")
        self._steps: Steps | None = None

    def on_step(self) -> None:
        """Run the next step of the current scenario, or start a new scenario."""
        world, rng = self._world, self._rng
        if self._steps is None:
            told = [self._lost_write, self._lost_write, self._late_snapshot, self._overtaken_read]
            if world.plan.members:
                told.append(self._last_voter)
            if world.plan.members:
                told.append(self._emptied_observer)
            if world.plan.clients % 2:  # in half of the worlds, since it takes long
                told.append(self._last_word)
            if world.plan.in_flight > 2:
                told += [self._late_write] * 2
            self._steps = rng.choice(told)()
            world.count("story")
        wait = next(self._steps, None)
        if wait is None:
            self._steps = None
            self._tidy_up()
            wait = rng.randrange(100_000, 800_000)
        else:
            world.calm_until = world.now + wait + 1
        world.after(wait, "story")

    def _tidy_up(self) -> None:
        world = self._world
        self._join()
        world.idle_until = 0
        world.network.mend_second()
        world.network.no_chunks.clear()
        world.network.chunk_wait_max = world.plan.bulk
        for machine in world.machines.values():
            machine.mend_disk()
            if machine.replica is None:
                machine.start()

    # -- steps -----------------------------------------------------------------------------------------------

    def _until(self, happened: Callable[[], bool], patience: Micros = WAIT_MAX) -> Steps:
        """Wait for a condition, up to a time."""
        until = self._world.now + patience
        while not happened() and self._world.now < until:
            yield STEP

    def _some_time(self, most: Micros) -> Steps:
        """Wait for a time of any order of magnitude up to a bound."""
        yield self._rng.randrange(1, max(2, most >> self._rng.randrange(8)))

    def _voters(self) -> list[Machine]:
        """The voters that run and may vote, the leader first, the others in any order."""
        world = self._world
        voters = [world.machines[id_] for id_ in world.members.voters]
        voters = [m for m in voters if m.running and m.replica is not None and m.replica.paxos.votes]
        voters = [m for m in voters if world.members.holds(m.id, m.incarnation)]
        self._rng.shuffle(voters)
        return sorted(voters, key=lambda machine: not self._serves(machine))

    def _serves(self, machine: Machine) -> bool:
        return machine.replica is not None and machine.replica.paxos.serving

    def _whole_cell(self) -> Steps:
        """Wait until all voters run and one of them leads."""
        self._tidy_up()
        yield from self._until(self._is_whole)

    def _is_whole(self) -> bool:
        voters = self._voters()
        return len(voters) == len(self._world.members.voters) and self._serves(voters[0])

    def _split(self, *groups: Iterable[Machine]) -> None:
        """Partition the network into these groups, and one group of all other machines."""
        world, network = self._world, self._world.network
        group_of = {machine.id: number for number, group in enumerate(groups, 1) for machine in group}
        told = self._rng.random() < 0.7  # else the connections stand, and what is sent there gets lost
        network.heal()
        for a in world.machines:
            for b in world.machines:
                if a >= b:
                    continue
                if group_of.get(a, 0) == group_of.get(b, 0):
                    world.after(self._rng.randrange(1, 3_000), "connect", a, b)
                    continue
                network.cut[a, b] = network.cut[b, a] = None
                if told:
                    network.disconnect(a, b)

    def _join(self) -> None:
        """Heal the partition."""
        self._split()

    def _silence(self, length: Micros = 60 * SECOND) -> None:
        """Stop new client requests, so that a lost slot may be directly followed by chosen ones."""
        self._world.idle_until = self._world.now + length

    def _speak(self) -> None:
        self._world.idle_until = 0

    def _write_at(self, machine: Machine) -> None:
        """Clients of this machine write, and one more comes if it has none."""
        clients = [client for client in self._world.clients.values() if client.machine == machine.id and client.conn]
        if not clients and self._world.clients:
            clients = [self._rng.choice(list(self._world.clients.values()))]
            clients[0].move_to(machine)
        for client in clients:
            client.write_now()

    def _fall_behind(self, machine: Machine) -> Steps:
        """Cut a machine off until the others have trimmed what it misses from their logs."""
        self._speak()
        self._split([machine])
        yield from self._until(lambda: self._only_snapshot_helps(machine))

    def _only_snapshot_helps(self, machine: Machine) -> bool:
        if machine.replica is None:
            return True
        mark = machine.replica.paxos.chosen_mark
        return any(m.store is not None and m.store.log_start > mark for m in self._world.machines.values())

    def _restart(self, machine: Machine, *, power_cut: bool = False) -> None:
        if machine.replica is not None:
            machine.kill(power_cut=power_cut)
        machine.start()

    def _make_lead(self, wanted: Machine) -> Steps:
        """Transfer leadership until this machine is the leader."""
        for _ in range(12):
            leader = self._voters()[:1]
            if not leader or self._serves(wanted):
                return
            if self._serves(leader[0]):
                self._world.faults.hand_over(leader[0])
            yield 5 * self._world.plan.delay + 20 * MILLISECOND

    # -- scenarios -------------------------------------------------------------------------------------------

    def _lost_write(self) -> Steps:
        """A leader is cut off with less than a quorum, and writes. The others choose another value in that slot.

        The lost value stays in the logs of that side. They catch up, perhaps by a snapshot, are started again, lead and
        teach others. The lost value must never count as chosen.
        """
        rng = self._rng
        yield from self._whole_cell()
        voters = self._voters()
        if not voters or not self._serves(voters[0]):
            return
        old, *others = voters
        room = (len(self._world.members.voters) - 1) // 2 - 1  # the leader's side is less than a quorum
        side = [old, *others[: room if rng.random() < 0.8 else 0]] if room > 0 else [old]
        rest = [machine for machine in others if machine not in side]
        if not rest:
            return
        if len(side) > 1 and rng.random() < 0.8:
            yield from self._fall_behind(side[1])
            self._hold_snapshots(side[1])
            self._join()  # it accepts what is new, and what it missed is on its way
            yield from self._some_time(SECOND)
        if rng.random() < 0.5:
            self._silence()
            yield from self._some_time(300_000)
        yield from self._until(lambda: self._serves(old), 100_000)
        self._split(side)
        self._write_at(old)
        if rng.random() < 0.3:
            yield from self._some_time(20_000)
            self._write_at(old)
        self._silence()
        yield from self._until(lambda: any(self._serves(machine) for machine in rest))
        if rng.random() < 0.7:
            self._speak()
            if rng.random() < 0.5:
                yield from self._until(lambda: self._only_snapshot_helps(old))
            yield from self._some_time(SECOND)
        yield from self._return(side, rest)

    def _return(self, side: list[Machine], rest: list[Machine]) -> Steps:
        """The side of a leader that was cut off comes back, together or one by one, and may be asked for its log."""
        rng = self._rng
        first = side[-1]
        if len(side) > 1 and rng.random() < 0.6:
            self._split(side[:-1])
        else:
            self._join()
        self._world.network.no_chunks.clear()
        yield from self._until(lambda: self._has_caught_up(first, rest), 2 * SECOND)
        if rng.random() < 0.5:
            self._silence()
            yield from self._some_time(50_000)
        if rng.random() < 0.5 and self._world.faults.losses.may_hit(first):
            first.rot_snapshot()
        self._restart(first, power_cut=rng.random() < 0.3)
        if rng.random() < 0.6:
            yield from self._make_lead(first)
        self._join()
        yield from self._some_time(SECOND)
        self._speak()
        yield 300 * MILLISECOND

    def _has_caught_up(self, machine: Machine, others: list[Machine]) -> bool:
        slots = [other.replica.tree.slot for other in others if other.replica is not None]
        return machine.replica is not None and bool(slots) and machine.replica.tree.slot >= min(slots)

    def _hold_snapshots(self, machine: Machine) -> None:
        self._world.network.no_chunks[machine.id] = self._world.now + 60 * SECOND

    def _late_snapshot(self) -> Steps:
        """A replica is so far behind that it needs a snapshot. That takes long, while leaders change and clients keep working.

        It must catch up.
        """
        world, rng = self._world, self._rng
        yield from self._whole_cell()
        voters = self._voters()
        if len(voters) < 3:
            return
        late = voters[-1]
        yield from self._fall_behind(late)
        if not self._only_snapshot_helps(late):
            return
        wait = world.network.chunk_wait_max = rng.choice((0, 20, 300, 600)) * MILLISECOND
        if rng.random() < 0.3:
            late.slow_until = world.now + rng.randrange(SECOND)
        goal = max((machine.replica.tree.slot for machine in voters if machine.replica is not None), default=0)
        self._join()
        changes = rng.choice((0, 0, 1, 3))
        sizes = [m.fs.size(f"/data/{n}") for m in voters for n in m.fs.list_dir("/data") if n.endswith(".snap")]
        parts = 1 + max(sizes, default=0) // world.plan.options().transfer_chunk_bytes
        until = world.now + CATCH_UP_MAX + TRANSFERS_MAX * (1 + changes) * parts * (wait + 20 * MILLISECOND)
        while late.replica is not None and late.replica.tree.slot < goal:
            if world.now >= until:
                if late.gone is None and not late.forgetful and not world.plan.throttled:  # else no bound is known
                    world.violated(f"replica {late.id} is behind, and does not catch up while clients write")
                return
            if changes and rng.random() < 0.1:
                changes -= 1
                for leader in self._voters()[:1]:
                    world.faults.hand_over(leader)
            yield 20 * MILLISECOND
        yield 300 * MILLISECOND

    def _overtaken_read(self) -> Steps:
        """A replica whose last value was not chosen reads its slow disk for a peer, while the others choose another."""
        rng = self._rng
        yield from self._whole_cell()
        voters = self._voters()
        if len(voters) < 3:
            return
        old, late, *rest = voters
        self._split([late])
        yield from self._until(lambda: self._has_snapshot_past(old, late))
        self._silence()
        yield from self._some_time(50_000)
        self._split([old], [late])
        self._write_at(old)
        yield 2 * MILLISECOND + rng.randrange(5_000)
        self._restart(old)
        old.slow_until = self._world.now + rng.randrange(100_000, 2 * SECOND)
        if rng.random() < 0.3:
            self._restart(rng.choice(rest))
        if rng.random() < 0.7:
            self._split(rest)  # the peer that is behind has only the old leader to ask
            yield from self._some_time(500_000)
        self._join()
        yield from self._some_time(300_000)
        if rng.random() < 0.5:
            self._speak()
        yield SECOND
        self._speak()

    def _has_snapshot_past(self, machine: Machine, other: Machine) -> bool:
        """Whether a machine has a snapshot with slots that another one misses, and that are no longer in its memory."""
        if machine.store is None or other.replica is None:
            return True
        return machine.store.snapshot_slot > other.replica.paxos.chosen_mark

    def _late_write(self) -> Steps:
        """A leader is cut off after a quiet time, and fills several slots. The next leader fills fewer, and is killed.

        So values of the first one are chosen after values of the second one.
        """
        world, rng = self._world, self._rng
        yield from self._whole_cell()
        voters = self._voters()
        if len(voters) < 3 or not self._serves(voters[0]):
            return
        old, *rest = voters
        self._silence()
        for client in world.clients.values():
            client.move_to(old)
        yield rng.randrange(SECOND // 2, 4 * SECOND)
        self._split([old])
        for client in world.clients.values():
            client.write_now()
            yield 2 * STEP
        yield from self._until(lambda: any(self._serves(machine) for machine in rest))
        leaders = [machine for machine in rest if self._serves(machine)]
        if not leaders:
            return
        slot = max(world.oracles.values)
        self._write_at(leaders[0])
        yield from self._until(lambda: max(world.oracles.values) > slot)
        self._join()
        yield from self._some_time(100_000)
        if leaders[0].replica is not None:
            leaders[0].kill(power_cut=False)
        yield from self._until(lambda: any(self._serves(machine) for machine in voters))
        self._speak()
        yield 300 * MILLISECOND

    def _last_word(self) -> Steps:
        """Clients fall silent, and write when their sessions are about to end. The disks are slow at that moment."""
        world, rng = self._world, self._rng
        yield from self._whole_cell()
        for client in world.clients.values():
            client.paused_until = max(client.paused_until, client.lease_until + SECOND)
        for client in sorted(world.clients.values(), key=lambda client: client.lease_until):
            yield max(1, client.lease_until - world.now - rng.randrange(200_000))
            for machine in world.machines.values():
                machine.slow_until = world.now + 300_000
            client.write_now(is_paused=True)
        yield 2 * SECOND

    def _emptied_observer(self) -> Steps:
        """An observer serves clients, loses its disk, and serves others. It first meets a replica that has missed all that."""
        world = self._world
        yield from self._whole_cell()
        voters, id_ = self._voters(), max(world.machines) + 1
        if len(voters) < 3 or not self._serves(voters[0]) or not world.operator.add_observer(voters[0], id_):
            return
        late = voters[-1]
        yield from self._until(lambda: late.replica is None or late.replica.configuration.member(id_) is not None)
        if id_ not in world.machines:
            return
        observer = world.machines[id_]
        self._split([late])
        yield from self._until(lambda: self._has_caught_up(observer, voters[:1]))
        yield from self._new_clients_at(observer)
        world.count("disk wiped")
        observer.wipe()
        self._split([late, observer])
        observer.start()
        yield from self._new_clients_at(observer)
        self._join()
        for other in world.machines:
            if other not in (late.id, id_):  # they would refuse it
                world.network.cut[id_, other] = world.network.cut[other, id_] = None
        yield from self._until(lambda: self._has_caught_up(late, voters[:1]))
        yield from self._make_lead(late)
        yield SECOND

    def _new_clients_at(self, machine: Machine) -> Steps:
        yield from self._some_time(SECOND)
        for client in self._world.clients.values():
            client.crash()
            client.move_to(machine)
        yield from self._some_time(SECOND)

    def _last_voter(self) -> Steps:
        """Voters are removed one by one, and the power of the leader fails around the moment in which one goes."""
        world, rng = self._world, self._rng
        yield from self._whole_cell()
        for _ in range(rng.randrange(1, 4)):
            voters = self._voters()
            if len(voters) < 2 or not self._serves(voters[0]) or any(m.hurt or m.forgetful for m in voters):
                return
            leader, removed = voters[:2]
            if rng.random() < 0.7:
                leader.slow_until = world.now + SECOND
            if not world.operator.remove(leader, removed.id):
                yield 3 * world.plan.heartbeat  # a new leader does not know yet that the others have caught up
                if leader.replica is None or not world.operator.remove(leader, removed.id):
                    return
            if rng.random() < 0.7:
                yield from self._until(partial(self._has_left, removed), SECOND)
            yield from self._some_time(20_000)
            if rng.random() < 0.7 and leader.replica is not None:
                leader.kill(power_cut=True)
                yield from self._some_time(8 * SECOND)
            leader.slow_until = 0
            if leader.replica is None:
                leader.start()
            yield from self._until(lambda: any(self._serves(machine) for machine in self._voters()))

    def _has_left(self, machine: Machine) -> bool:
        return machine.replica is None or machine.replica.has_left

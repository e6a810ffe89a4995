"""Injects random faults into processes, the network, clocks and clients, one at a time.

The plan enables fault classes. About every `fault_every`, one of them hits a machine. Faults that destroy durable data are in
`_data_loss`, and scripted sequences of faults in `_scenarios`. Start with `on_fault`.

`Plan.draw` chooses the rates and sizes. Crashes come every 0.1 to 3 s, mostly while the process writes. The other bounds
are:

    fault                                                  at most
    -----------------------------------------------------  -----------------------------------
    failing, hanging, crowded or misdirected disks         6 s
    pauses, suspends, crash loops, late starts             6 s
    clients that are cut off, paused or crashed            6 s
    a full disk                                            3 s
    a slow sync                                            0.9 s
    partitions: splits, chains, stars, or one direction    9 s
    a cut of the second connection (`apart`)               15 s
    a late handshake or its response (`looks`)             0.6 s each
    a client's full socket (`narrow`)                      0.5 s
    one slow direction (`slow_ways`)                       30 times slower
    a jump of the wall clock                               10 minutes
    load on one replica (`one_sided`)                      90% of the clients
    crashes that are power cuts                            100% (at least 50%)
    failed or misdirected disk operations                  10% (or 0.5% or 2%)
    power cuts within a disk job (`fuses`)                 20% of the jobs
    a throttled disk                                       100 kB/s (at least 5 kB/s)
    bytes that may wait for a disk (`unwritten`)           4 kB
    forged values                                          20% of the operations
    lost packets, and duplicated messages                  30% and 50%
    clock drift                                            1,000 ppm
    the delay of a snapshot chunk (`bulk`)                 0.3 s
    extra znodes (`big_state`)                             300
    the pause of a busy core (`turns`)                     40 ms
    requests in flight (`narrow`)                          3 per connection, and 1 kB in all
"""

from collections.abc import Callable
from typing import Final

from synod.base import SECOND, Micros

from ._clients import Client
from ._data_loss import DataLoss
from ._machine import LEVEL_NEW, SEGMENT_BYTES, Machine
from ._processes import Process
from ._replacements import Replacements
lazy from ._world import World

type Fault = Callable[[Machine], None]

BLACKOUTS_MAX: Final[tuple[Micros, ...]] = (50_000, 500_000, 3 * SECOND)
"""The longest time between the first start and the last one after a power cut of all replicas."""


class Faults:
    """Chooses and injects the faults of one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.chance
        self.losses = DataLoss(world)
        self.replacements = Replacements(world)
        classes: dict[str, Fault] = {
            "crashes": self.crash,
            "pauses": self._pause,
            "suspends": self._suspend,
            "partitions": lambda _: self._cut_off(one_way=False),
            "one_way": lambda _: self._cut_off(one_way=True),
            "resets": self._reset,
            "slow_disks": self._slow_disk,
            "disk_errors": lambda machine: self._spoil(machine, "sync"),
            "write_errors": lambda machine: self._spoil(machine, "write"),
            "disk_full": self._fill_disk,
            "wall_jumps": self._move_wall_clock,
            "client_cuts": self._cut_client,
            "client_pauses": self._pause_client,
            "client_crashes": self._crash_client,
            "hand_overs": self.hand_over,
            "loss": self._lose_packets,
            "slow_ways": self._slow_way,
            "read_errors": self._fail_reads,
            "rot": self._rot,
            "misdirected": self.losses.misdirect,
            "wipes": self.losses.wipe,
            "versions": self._change_version,
            "builds": self._change_build,
            "blackouts": self._black_out,
            "crash_loops": self._crash_again_and_again,
            "old_disks": self.losses.put_old_disk_back,
            "replacements": self.replacements.lose_disk,
            "apart": self._cut_second,
            "crowded_disks": self._crowd_disk,
        }
        self._classes = [fault for name, fault in classes.items() if getattr(world.plan, name)]

    def on_fault(self) -> None:
        """Let one fault of the plan strike one machine."""
        world, rng = self._world, self._rng
        if world.now < world.calm_until:
            world.at(world.calm_until, "fault")
            return
        machine = world.machines[rng.choice(list(world.machines))]
        if self._classes:
            rng.choice(self._classes)(machine)
        world.after(rng.randrange(world.plan.fault_every // 2, world.plan.fault_every * 2), "fault")

    # -- processes and machines ------------------------------------------------------------------------------

    def crash(self, machine: Machine) -> None:
        """Kill a process, now or while it writes next."""
        if machine.replica is None or not machine.running:
            return
        if self._rng.random() < 0.6:
            machine.doomed = True  # while it writes next: there is more to lose
        else:
            self.on_crash(machine.id, machine.life)

    def on_crash(self, id_: int, life: int) -> None:
        """Kill this life of a process, perhaps with a power cut, and start it again later."""
        world, rng = self._world, self._rng
        machine = world.machines[id_]
        if machine.life != life or machine.replica is None:
            return
        world.count("crash")
        power_cut = rng.random() < world.plan.power_cuts
        if power_cut and machine.fs.unsynced_sectors():
            world.count("crash with unsynced writes")
        machine.kill(power_cut=power_cut)
        world.after(rng.randrange(20_000, (2 if rng.random() < 0.8 else 9) * SECOND), "restart", id_)

    def _black_out(self, _machine: Machine) -> None:
        """All replicas lose power simultaneously."""
        world, rng = self._world, self._rng
        world.count("blackout")
        longest = rng.choice(BLACKOUTS_MAX)
        for machine in world.machines.values():
            if machine.replica is not None:
                machine.kill(power_cut=True)
                world.after(rng.randrange(1_000, longest), "restart", machine.id)
            if world.plan.slow_disks and rng.random() < 0.5:  # all machines of a site then do I/O together
                machine.slow_until = world.now + rng.randrange(3 * SECOND)

    def _crash_again_and_again(self, machine: Machine) -> None:
        """For a while, a process dies soon after each start."""
        world = self._world
        if machine.replica is not None and machine.running and world.now >= machine.looping_until:
            world.count("crash loop")
            machine.looping_until = world.now + self._rng.randrange(SECOND, 6 * SECOND)
            self.on_loop(machine.id)

    def on_loop(self, id_: int) -> None:
        """The next round of a crash loop."""
        world, rng = self._world, self._rng
        machine = world.machines[id_]
        if world.now >= machine.looping_until:
            return
        if machine.replica is not None:
            machine.kill(power_cut=rng.random() < world.plan.power_cuts)
            world.after(rng.randrange(10_000, 500_000), "restart", id_)
        world.after(rng.randrange(20_000, 900_000), "loop", id_)

    def _pause(self, machine: Machine) -> None:
        world = self._world
        if machine.running:
            world.count("pause")
            machine.paused_until = world.now + self._rng.randrange(50_000, 4 * SECOND)
            world.wake_at(machine, machine.paused_until + 1)

    def _suspend(self, machine: Machine) -> None:
        if machine.running:
            self._world.count("suspend")
            machine.suspend(self._rng.randrange(50_000, 6 * SECOND))
            self._world.wake_at(machine, machine.paused_until + 1)

    def hand_over(self, machine: Machine) -> None:
        """Ask a leader to hand over."""
        if machine.replica is not None and machine.running and machine.replica.paxos.role == "leader":
            self._world.count("hand-over")
            machine.replica.hand_over(machine.now())
            machine.drain()

    def _change_version(self, machine: Machine) -> None:
        """Another version starts on a machine. An operator rolls back only while the cell's level is not raised."""
        world, rng = self._world, self._rng
        raised = any(
            m.replica is not None and m.replica.tree.feature_level >= LEVEL_NEW for m in world.machines.values()
        )
        if machine.level >= LEVEL_NEW and (raised or rng.random() < 0.5):
            return
        if machine.replica is not None and not machine.running:
            return  # its process stands still: an operator who stops it waits until it has stopped
        machine.level = LEVEL_NEW + 1 - machine.level
        world.count("upgrade" if machine.level >= LEVEL_NEW else "roll-back")
        if machine.replica is not None:
            machine.kill(power_cut=False)
            world.after(rng.randrange(20_000, SECOND), "restart", machine.id)

    def _change_build(self, machine: Machine) -> None:
        """As operators do it: a replica hands over, stops, and is started as another build."""
        if machine.replica is None or not machine.running:
            return
        self.hand_over(machine)
        self._world.after(self._rng.randrange(1_000, 200_000), "rebuild", machine.id, machine.life)

    def on_rebuild(self, id_: int, life: int) -> None:
        """The old build has handed over: stop it, and start the new one later."""
        machine = self._world.machines[id_]
        if machine.life == life and machine.running:
            self._world.count("another build")
            machine.build += 1
            machine.kill(power_cut=False)
            self._world.after(self._rng.randrange(20_000, SECOND), "restart", id_)

    def _move_wall_clock(self, machine: Machine) -> None:
        self._world.count("wall jump")
        machine.wall_offset_ms = self._rng.randrange(-600_000, 600_000)

    # -- disks that are slow, full or broken for a while -----------------------------------------------------

    def _slow_disk(self, machine: Machine) -> None:
        if self._rng.random() < 0.3:
            self._world.count("disk hangs")
            machine.hangs_until = self._world.now + self._rng.randrange(500_000, 6 * SECOND)
        else:
            machine.slow_until = self._world.now + self._rng.randrange(200_000, 3 * SECOND)

    def _spoil(self, machine: Machine, operation: str) -> None:
        """One disk, or all of them, is bad for a while. Each error is a crash; some client must still get on."""
        everywhere = self._rng.random() < 0.5
        until = self._world.now + self._rng.randrange(500_000, 6 * SECOND)
        for spoilt in list(self._world.machines.values()) if everywhere else [machine]:
            spoilt.bad_until[operation] = until

    def _fail_reads(self, machine: Machine) -> None:
        if self._rng.random() < 0.5:
            machine.unreadable_until = self._world.now + self._rng.randrange(100_000, 2 * SECOND)
        else:
            self._spoil(machine, "read")

    def _fill_disk(self, machine: Machine) -> None:
        machine.full_until = self._world.now + self._rng.randrange(200_000, 3 * SECOND)

    def _crowd_disk(self, machine: Machine) -> None:
        everywhere = self._rng.random() < 0.5  # equal disks are full at about the same time
        room = self._rng.choice((0, SEGMENT_BYTES, 8 * SEGMENT_BYTES))
        for crowded in list(self._world.machines.values()) if everywhere else [machine]:
            if crowded.replica is not None:
                self._world.count("disk crowded")
                crowded.fs.bytes_max = crowded.fs.used_bytes() + room
                self._world.after(self._rng.randrange(500_000, 6 * SECOND), "room_again", crowded.id)

    def on_room_again(self, id_: int) -> None:
        """Delete enough of the other files on a disk to free space for one replica."""
        self._world.machines[id_].make_room()

    def _rot(self, machine: Machine) -> None:
        if self.losses.rot(machine) and machine.running and self._rng.random() < 0.6:
            self.crash(machine)  # most damage is found at the next start

    # -- the network -----------------------------------------------------------------------------------------

    def _cut_off(self, *, one_way: bool) -> None:
        """Draw a partition: halves, a chain, a star, or the leader with less than a quorum."""
        world, rng = self._world, self._rng
        network = world.network
        network.heal()
        shape = rng.choice(("split", "split", "chain", "star", "leader"))
        ids = list(world.machines)
        rng.shuffle(ids)
        leader = next((m.id for m in world.machines.values() if m.leads), ids[0])
        alone = [leader, *(id_ for id_ in ids if id_ != leader)][: rng.randrange(1, max(2, (len(ids) + 1) // 2))]
        for at, a in enumerate(ids):
            for b in ids[at + 1 :]:
                joined = {
                    "split": (at < len(ids) // 2) == (ids.index(b) < len(ids) // 2),
                    "chain": ids.index(b) == at + 1,
                    "star": at == 0,
                    "leader": (a in alone) == (b in alone),
                }[shape]
                if not joined:
                    network.cut[a, b] = None
                    if not one_way:
                        network.cut[b, a] = None
                        if rng.random() < 0.5:
                            network.disconnect(a, b)
        world.count("one-way cut" if one_way else "partition")
        length = rng.randrange(200_000, 9 * SECOND if world.plan.long_cuts else 3 * SECOND)
        if length > 4 * SECOND:
            world.count("long cut")
        world.after(length, "heal")

    def on_heal(self) -> None:
        """A partition ends."""
        self._world.network.heal()

    def _reset(self, machine: Machine) -> None:
        other = self._rng.choice(list(self._world.machines))
        if other != machine.id:
            self._world.count("reset")
            self._world.network.disconnect(machine.id, other)

    def _cut_second(self, machine: Machine) -> None:
        """For a while everything but snapshots passes between two machines."""
        other = self._rng.choice(list(self._world.machines))
        if other != machine.id:
            self._world.count("second connection cut")
            self._world.network.cut_second(machine.id, other, self._world.now + self._while_apart())

    def on_cut_first(self, a: int, b: int) -> None:
        """One of them has asked for a snapshot: for a while nothing else passes between them."""
        network = self._world.network
        network.cut[a, b] = network.cut[b, a] = None
        network.disconnect(a, b)
        self._world.after(self._while_apart(), "heal")

    def _while_apart(self) -> Micros:
        return self._rng.randrange(200_000, 15 * SECOND if self._world.plan.long_cuts else 3 * SECOND)

    def _lose_packets(self, _machine: Machine) -> None:
        self._world.network.loss_until = self._world.now + self._rng.randrange(200_000, 4 * SECOND)

    def _slow_way(self, machine: Machine) -> None:
        other = self._rng.choice(list(self._world.machines))
        if other != machine.id:
            self._world.count("slow way")
            self._world.network.slow_ways[machine.id, other] = self._rng.randrange(2, 30)
            self._world.after(self._rng.randrange(500_000, 4 * SECOND), "fast_again", machine.id, other)

    def on_fast_again(self, a: int, b: int) -> None:
        """One direction of a link is as fast as the others again."""
        self._world.network.slow_ways.pop((a, b), None)

    # -- clients ---------------------------------------------------------------------------------------------

    def _cut_client(self, _machine: Machine) -> None:
        client = self._some_client()
        if client is None:
            return
        self._world.count("client cut")
        if isinstance(client, Process) or self._rng.random() < 0.5:
            for machine in self._world.machines:
                self._world.links.cut(client.id, machine, self._rng.randrange(100_000, 6 * SECOND))
        else:
            client.hang_up()

    def _pause_client(self, _machine: Machine) -> None:
        client = self._some_client()
        if client is None or client.paused_until > self._world.now:
            return  # a longer pause would let what arrives later overtake what waits for the end of this one
        self._world.count("client pause")
        client.paused_until = self._world.now + self._rng.randrange(100_000, 6 * SECOND)

    def _crash_client(self, _machine: Machine) -> None:
        client = self._some_client()
        if isinstance(client, Client):
            self._world.count("client crash")
            client.crash()
        elif client is not None and client.alive:
            self._world.count("client crash")
            client.kill()

    def _some_client(self) -> Client | Process | None:
        """A client, or a process of a scenario that has something left to do."""
        all_clients: list[Client | Process] = [
            *self._world.clients.values(),
            *(p for p in self._world.processes.values() if not p.finished),
        ]
        return self._rng.choice(all_clients) if all_clients else None

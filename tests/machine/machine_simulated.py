"""Machines with `--join` on virtual time: `choose_step` drives replicas of the real core.

The steps, the replicas, their status and the leader's check of `generation` are the real ones. Disks, connections and the
supervisor's loop are simulated. The loop is a generator that yields wherever time passes, and a crash drops it there.

`run(seed)` raises `AssertionError` unless all four oracles hold:

1. A secret creates one cell.
2. No acknowledged write is lost.
3. No replacement leaves fewer voters than a majority of the seats.
4. When the faults have ended and a quorum has its disks, the voters are the list.

The faults are starts in any order, mixed lists, wipes, late mounts, partitions and crashes. The disks take no
snapshots, and restores are left to tests with real processes.
"""

import heapq
import itertools
import random
from collections import Counter
from collections.abc import Callable, Generator
from dataclasses import dataclass, field, replace
from types import SimpleNamespace

from synod.base import (
    BALLOT_ZERO,
    MILLISECOND,
    SECOND,
    Ballot,
    Change,
    ConfigError,
    Configuration,
    Member,
    RemoteProtocolError,
)
from synod.core.replica import Departed, PaxosOptions, PeerHistory, Replica, ReplicaOptions, RolledBackDisk
from synod.core.tree import Tree
from synod.machine import Entry
from synod.machine._one_cell import Lookout, rivals
from synod.machine._steps import choose_step
from synod.machine._survey import Absences
from synod.machine._view import CellKey, Disk, Members, Report, Step, View
from synod.server._status import replica_status
from synod.server.http._operator import Operator, _require_generation
from synod.server.http._page_actions import Refused
from synod.wire import ConnectRequest, Create, FrameSplitter, encode_connect_request, encode_request, framed

CELL_ID = "5e" * 16
FAULTS = 7 * SECOND
PATIENCE = 60 * SECOND
DIAL = 150 * MILLISECOND
OPTIONS = ReplicaOptions(
    paxos=PaxosOptions(heartbeat=250 * MILLISECOND, election_timeout=750 * MILLISECOND), first_wait=300 * MILLISECOND
)
"""Few heartbeats, which would take most of the CPU time."""

Pauses = Generator[int]


def listing(names: str) -> tuple[Entry, ...]:
    return tuple(map(Entry, sorted(names)))


@dataclass
class Volume:
    """A replica's directory. It is also what the replica recovers at its start."""

    entry: Entry
    id: int
    incarnation: int
    number: int
    generation: int
    first: Configuration
    purpose: tuple[Entry, ...]
    origin: str | None = None
    contacts: tuple[Member, ...] = ()
    is_refused: bool = False
    halted_by: str = ""
    boot: int = 0
    promised: Ballot = BALLOT_ZERO
    chosen_mark: int = 0
    peers: bytes = b""
    log: dict = field(default_factory=dict)
    log_start = 0
    snapshot_slot = lost_upto = 0
    unknown = frozenset()
    unloaded = None

    @property
    def entries(self) -> tuple:
        return tuple(self.log[slot] for slot in sorted(self.log))

    def read(self, listed: tuple[Entry, ...]) -> Disk:
        has_data = self.promised > BALLOT_ZERO or bool(self.log)
        taken = PeerHistory(self.peers).origin or (self.number if has_data else 0)
        origin = self.origin or (f"{taken:016x}" if taken else None)
        return Disk(
            entry=self.entry,
            id=self.id,
            incarnation=self.incarnation,
            number=self.number,
            generation=self.generation,
            cell=CellKey(CELL_ID, tuple(member.address for member in self.first.members), origin),
            has_data=has_data,
            is_outdated=self.purpose != listed,
            is_refused=self.is_refused,
        )


class Process:
    """One life of a replica."""

    def __init__(self, node: Node, volume: Volume) -> None:
        self.node, self.world, self.volume = node, node.world, volume
        volume.boot += 1
        self.links: dict[int, tuple[Process, object]] = {}
        self.clients: dict[int, tuple[str, FrameSplitter]] = {}
        self.callers: dict[str, int] = {}
        self.wakes_at = self.synced_at = 0
        self.replica = Replica(
            id=volume.id,
            configuration=volume.first,
            incarnation=volume.incarnation,
            disk=volume.number,
            options=OPTIONS,
            recovered=volume,
            tree=Tree(configuration=volume.first.encode()),
            boot=(volume.incarnation - 1) << 32 | volume.boot,
            rng=random.Random(self.world.rng.random()),
            draw_secret=bytes,
            now=self.world.now,
            wall_ms=self.world.now // MILLISECOND,
        )

    @property
    def is_alive(self) -> bool:
        return self.node.process is self

    def later(self, delay: int, act: Callable[[], object]) -> None:
        def guarded() -> None:
            if self.is_alive:
                act()
                self.drain()

        self.world.after(delay, guarded)

    def drain(self) -> None:
        world, replica = self.world, self.replica
        while self.is_alive:
            if world.now >= replica.next_deadline():
                replica.tick(world.now, world.now // MILLISECOND)
            ready = replica.ready()
            if ready.stop is not None:
                self.volume.is_refused |= ready.disk_rolled_back
                self.node.stop_replica()
                return
            for write in ready.writes:
                self.synced_at = max(self.synced_at, world.now + world.rng.randrange(1, 20) * MILLISECOND)
                self.later(self.synced_at - world.now, lambda write=write: self.persist(write))
            for read in ready.log_reads:
                found = [entry for entry in self.volume.entries if read.from_slot <= entry.slot <= read.upto]
                self.later(MILLISECOND, lambda read=read, found=found: replica.log_read(read.id, found, world.now))
            for peer, message, _ in ready.messages:
                self.send(peer, lambda other, message=message: other.replica.step(replica.id, message, world.now))
            for peer in ready.peer_closes:
                self.hang_up(peer)
            for conn, data in ready.client_output:
                path, frames = self.clients[conn]
                if any(frame[:4] == (7).to_bytes(4) and frame[12:16] == bytes(4) for frame in frames.feed(data)):
                    world.acknowledged.append(path)
            if not ready.more:
                break
        world.observe(self)
        due = max(replica.next_deadline(), world.now + MILLISECOND)
        if self.wakes_at <= world.now or due < self.wakes_at:
            self.wakes_at = due
            self.later(due - world.now, lambda: None)

    def persist(self, write) -> None:
        volume = self.volume
        volume.promised, volume.chosen_mark, volume.peers = write.promised, write.chosen_mark, write.peers
        volume.log |= {entry.slot: entry for entry in write.entries}
        self.replica.persisted(write.id, self.world.now)

    def send(self, peer: int, act: Callable[[Process], object]) -> None:
        if peer in self.links:
            other, link = self.links[peer]
            is_open = lambda: other.links.get(self.replica.id) == (self, link)  # noqa: E731
            other.later(2 * MILLISECOND, lambda: is_open() and act(other))

    def hang_up(self, peer: int) -> None:
        """Close a connection. The other side learns of it after the messages that are under way."""
        self.send(peer, lambda other: other.closed(self.replica.id))
        self.closed(peer)

    def closed(self, peer: int) -> None:
        if self.links.pop(peer, None) and self.is_alive:
            self.replica.peer_closed(peer, self.world.now)

    def dial(self) -> None:
        replica, world = self.replica, self.world
        known = {member.id: member.address for member in replica.configuration.members}
        if not (replica.configuration.holds(replica.id, replica.incarnation) or replica.has_left):
            known |= {member.id: member.address for member in self.volume.contacts}
        for id_, address in known.items():
            other = world.reach(self.node, address[0])
            # The certificate of another id ends a call before its hello.
            if id_ not in (replica.id, *self.links) and other is not None and other.replica.id == id_:
                self.greet(other)
        self.later(DIAL, self.dial)

    def greet(self, other: Process) -> None:
        now, hellos = self.world.now, []
        if other.replica.configuration.member(self.replica.id) is None:
            other.callers[self.node.entry.address("client")] = now
        for host, guest in ((other, self), (self, other)):
            try:
                hellos.append((host, guest, host.replica.check_hello(guest.replica.hello(host.replica.id))))
            except RemoteProtocolError as refusal:
                host.callers[guest.node.entry.address("client")] = now
                if isinstance(refusal, RolledBackDisk):
                    guest.replica.disk_rolled_back(host.replica.id, str(refusal), now)
                elif guest is self:
                    guest.replica.refused(host.replica.id, isinstance(refusal, Departed), now)
                break
        else:
            link = object()
            for host, guest, hello in hellos:
                host.hang_up(hello.id)
                host.links[hello.id] = guest, link
                host.replica.peer_connected(hello, now)
        other.drain()

    def write(self, path: str) -> None:
        conn = len(self.clients) + 1
        self.clients[conn] = path, FrameSplitter()
        self.replica.client_opened(conn, self.world.now)
        connect = framed(encode_connect_request(ConnectRequest(0, 4_000, 0, bytes(16))))
        self.replica.client_data(conn, connect + encode_request(7, Create(path)), self.world.now)
        self.drain()

    def status(self) -> dict:
        replica, node = self.replica, self.node
        listed = node.listed if self.world.is_secret_new and node.entry in node.listed else ()
        return {
            **replica_status(replica),
            "readable": replica.can_read,
            "abstaining": replica.paxos.abstaining,
            "machine": {"creates_with": [entry.address("peer") for entry in listed]},
            "unknown_callers": self.recent_callers(),
        }

    def recent_callers(self) -> list[str]:
        return sorted(address for address, at in self.callers.items() if self.world.now < at + 10 * SECOND)

    def member_list(self) -> dict:
        config, no_sites = SimpleNamespace(election_timeout_ms=500), SimpleNamespace(statuses=list)
        host = SimpleNamespace(replica=self.replica, config=config, site_ages=no_sites)
        return Operator(host)._members()


class Node:
    """A machine, with its supervisor."""

    def __init__(self, world: World, name: str) -> None:
        self.world, self.name, self.entry = world, name, Entry(name)
        self.listed: tuple[Entry, ...] = ()
        self.volume: Volume | None = None
        self.process: Process | None = None
        self.rounds: Pauses | None = None
        self.step = Step("wait", "")

    def start(self, listed: tuple[Entry, ...]) -> None:
        self.crash()
        self.listed = listed
        rounds = self.rounds = self.supervise()

        def resume() -> None:
            if self.rounds is rounds:
                self.world.after(next(rounds), resume)

        self.world.after(0, resume)

    def crash(self) -> None:
        self.rounds, self.step = None, Step("wait", "")
        self.stop_replica()

    def start_replica(self) -> None:
        if self.process is None:
            self.process = Process(self, self.volume)
            self.process.later(self.world.rng.randrange(DIAL), self.process.dial)

    def stop_replica(self) -> None:
        process, self.process = self.process, None
        for peer in list(process.links if process else ()):
            process.hang_up(peer)

    def supervise(self) -> Pauses:
        world, absences, lookout = self.world, Absences(), Lookout()
        while True:
            view, leader = self.look(absences, lookout.callers)
            view = lookout.completed(view)
            for rival in rivals(view) if view.own else ():
                world.reach(self, rival.host).callers[self.entry.address("client")] = world.now
            step = choose_step(view)
            yield world.delay()  # the view ages
            self.step = step
            world.counts[step.action] += 1
            is_first_cell = view.disk is not None and view.disk.cell.origin == f"{world.origin:016x}"
            if step.is_ready and step.action == "serve" and is_first_cell and "does not vote yet" not in step.text:
                named = [members.member(self.volume.id) for members in world.generations.values()]
                assert any(m and (m.role, m.disk) == ("voter", self.volume.number) for m in named), (
                    "ready without a vote"
                )
            if step.action == "wait":
                self.stop_replica()
            elif step.action == "halt":
                self.stop_replica()
                self.volume.halted_by = "a rival"
            elif step.action == "format":
                members = tuple(Member(id_, entry.address("peer")) for id_, entry in enumerate(self.listed, 1))
                self.format(Configuration(CELL_ID, members), step.id, 1, 0)
            elif step.action != "serve":
                yield from self.ask(leader, step, view.members)
            if step.action in ("serve", "promote"):
                self.start_replica()
            yield 200 * MILLISECOND
            due = world.now + 10 * SECOND
            while step.is_final and (self.process is not None or step.action == "wait"):
                yield 500 * MILLISECOND
                if self.process and (world.now >= due or lookout.sees_rival or self.process.recent_callers()):
                    break

    def look(self, absences: Absences, callers: tuple[Entry, ...]) -> tuple[View, Process | None]:
        world = self.world
        reached = {entry: world.reach(self, entry.host) for entry in {*self.listed, *callers, self.entry}}
        statuses = {entry: process.status() for entry, process in sorted(reached.items()) if process is not None}
        members = leader = None
        disk = self.volume and self.volume.read(self.listed)
        for entry, status in sorted(
            statuses.items(), key=lambda item: Report.of(item[1]).preference(disk), reverse=True
        ):
            member = reached[entry].replica.configuration.member(status["leader"])
            leader = world.reach(self, member.address[0]) if status["readable"] and member else None
            if leader is not None and leader.replica.role == "leader" and leader.replica.can_read:
                answer = leader.member_list()
                seats = absences.seats(answer["members"], world.now / SECOND)
                members = Members(cell=Report.of(leader.status()).cell, generation=answer["generation"], all=seats)
                break
        else:
            absences.seats((), 0)
        reports = {entry: Report.of(status) for entry, status in statuses.items()}
        if self.entry in reports:
            self.volume.is_refused |= reports[self.entry].is_refused
        return View(
            listed=self.listed,
            me=self.entry if self.entry in self.listed else None,
            disk=self.volume and self.volume.read(self.listed),
            is_running=self.process is not None,
            own=reports.pop(self.entry, None),
            reports=reports,
            members=members,
            no_new_cell="" if world.is_secret_new else "the deadline has passed",
            is_before_deadline=world.is_secret_new,
            halted_by=self.volume.halted_by if self.volume else "",
        ), leader

    def ask(self, leader: Process, step: Step, members: Members) -> Pauses:
        """Do what the operator's route does. The request takes effect even if this machine crashes before the answer."""
        world, replica, address = self.world, leader.replica, self.entry.address("peer")
        if not leader.is_alive or not replica.paxos.serving:
            return
        before = replica.configuration
        try:
            _require_generation({"generation": members.generation}, before)
            if step.action == "promote":
                after = before.promoted(step.id, replica.disk_of(step.id) or 0)
            else:
                after = before.added(step.id, address) if step.action == "add" else before.replaced(step.id, address)
            change = Change(after, before.digest(), world.rng.randbytes(16))
            replica.change_members(change, world.now)
        except ConfigError, Refused:
            world.counts["refused"] += 1
            return
        leader.drain()
        while leader.is_alive and replica.change_status(change) == "pending":
            yield 50 * MILLISECOND
        if leader.is_alive and replica.change_status(change) == "applied" and step.action != "promote":
            yield world.delay()
            self.format(
                replica.first, step.id, after.member(step.id).incarnation, after.generation, members.cell.origin
            )
            self.volume.contacts = after.members

    def format(
        self, first: Configuration, id_: int, incarnation: int, generation: int, origin: str | None = None
    ) -> None:
        if self.volume is not None and self.volume.read(self.listed).has_data:
            assert origin == self.volume.read(self.listed).cell.origin, "gave up data that its cell has not replaced"
            self.world.counts["set aside"] += 1
        number = self.world.rng.randrange(1, 1 << 62)
        self.volume = Volume(self.entry, id_, incarnation, number, generation, first, self.listed, origin)
        self.start_replica()


class World:
    """The machines `a` to `g`, their network, and the oracles."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = SECOND
        self.events: list[tuple[int, int, Callable[[], object]]] = []
        self.order = itertools.count()
        self.nodes = {name: Node(self, name) for name in "abcdefg"}
        self.cut: set[str] = set()
        self.is_secret_new = True
        self.is_faulty = True
        self.origin = 0
        self.generations: dict[int, Configuration] = {}
        self.acknowledged: list[str] = []
        self.counts: Counter[str] = Counter()

    def after(self, delay: int, act: Callable[[], object]) -> None:
        heapq.heappush(self.events, (self.now + delay, next(self.order), act))

    def run(self, duration: int, until: Callable[[], bool] = lambda: False) -> bool:
        end = self.now + duration
        while self.now < end and not until():
            step_end = min(end, self.now + 100 * MILLISECOND)
            while self.events and self.events[0][0] <= step_end:
                self.now, _, act = heapq.heappop(self.events)
                act()
            self.now = step_end
        return until()

    def delay(self) -> int:
        is_long = self.is_faulty and self.rng.random() < 0.1
        return self.rng.randrange(2 * SECOND if is_long else 50 * MILLISECOND)

    def reach(self, caller: Node, name: str) -> Process | None:
        return self.nodes[name].process if (caller.name in self.cut) == (name in self.cut) else None

    def partition(self, names: set[str]) -> None:
        self.cut = names
        for process in [node.process for node in self.nodes.values() if node.process]:
            for peer, (other, _) in list(process.links.items()):
                if (process.node.name in names) != (other.node.name in names):
                    process.closed(peer)
            process.drain()

    def observe(self, process: Process) -> None:
        replica = process.replica
        if not replica.has_data:
            return
        self.origin = self.origin or replica.origin.taken
        assert replica.origin.taken == self.origin, "one secret has created two cells"
        members = replica.configuration
        if self.generations.get(members.generation) is members or not any(m.disk for m in members.members):
            return
        self.generations[members.generation] = members
        before = self.generations.get(members.generation - 1)
        if before is not None and len(members.voters) < len(before.voters):
            assert 2 * len(members.voters) > len(members.members), "a replacement has left too few voters"
        if before is not None and len(members.members) > len(before.members):
            assert len(members.members) <= max(len(node.listed) for node in self.nodes.values()), "too many seats"

    def has_quorum_of_disks(self) -> bool:
        """Whether the latest members, and those who had to choose them, have a majority of their disks."""
        disks = {node.volume.number for node in self.nodes.values() if node.volume and not node.volume.is_refused}
        latest = [self.generations[generation] for generation in sorted(self.generations)[-2:]]
        # If the creator's disk is lost before another disk has the first slot, an operator must empty them all.
        has_first_slot = any(node.volume and node.volume.log for node in self.nodes.values())
        return has_first_slot and all(
            2 * sum(members.member(id_).disk in disks for id_ in members.voters) > len(members.voters)
            for members in latest
        )

    def can_lose_a_disk(self, names: str) -> bool:
        members = self.generations[max(self.generations)]
        disks = {self.nodes[name].volume.number for name in names if self.nodes[name].volume}
        return 2 * (sum(members.member(id_).disk in disks for id_ in members.voters) - 1) > len(members.members)

    def has_voters(self, listed: tuple[Entry, ...]) -> bool:
        processes = [self.nodes[entry.host].process for entry in listed]
        return all(
            process is not None
            and process.node.step.is_final
            and Report.of(process.status()).votes
            and sorted((m.address, m.role) for m in process.replica.configuration.members)
            == [(entry.address("peer"), "voter") for entry in listed]
            for process in processes
        )

    def write_somewhere(self) -> None:
        if running := [node.process for node in self.nodes.values() if node.process]:
            self.rng.choice(running).write(f"/w{next(self.order)}")


def run(seed: int) -> Counter[str]:
    """Start machines in a random order, disturb them, and check the oracles. Returns counts of what happened."""
    world = World(seed)
    names = _begin(world)
    names = _disturb(world, names)
    world.is_faulty = False
    world.partition(set())
    listed = listing(names)
    for node in world.nodes.values():
        if node.name not in names:
            node.crash()
        elif node.rounds is None or node.listed != listed:
            node.start(listed)
    if not world.run(PATIENCE, until=lambda: world.has_voters(listed) or _is_hopeless(world, names)):
        raise AssertionError(f"the voters are not the list: { {name: world.nodes[name].step for name in names} }")
    if not world.has_voters(listed):
        world.run(3 * SECOND)  # in which no second cell may begin
        return world.counts + Counter(["lost its majority"])
    world.run(SECOND)
    for name in names:
        tree = world.nodes[name].process.replica.tree
        assert [path for path in world.acknowledged if path.encode() not in tree.nodes] == [], "writes were lost"
    return world.counts + Counter({"healed": 1, "writes": len(world.acknowledged)})


def _is_hopeless(world: World, names: str) -> bool:
    """Whether no quorum has its disks, counting only the machines that still run."""
    for node in world.nodes.values():
        if node.name not in names:
            node.volume = None
    return not world.has_quorum_of_disks()


def _begin(world: World) -> str:
    """Start machines at random times, with crashes and cuts, until a cell has begun. Some start with a wrong list."""
    rng = world.rng
    names = rng.choice(["abc", "abc", "abc", "abcde"])
    # All lists share `c`, which is never the creator: changing the creator's list in mid-creation needs an operator.
    wrong = rng.choice([names, names, "bcf", "cfg" if rng.random() < 0.5 else "acg"])
    for name in sorted({*names, *wrong}):
        is_wrong = name not in names or (name in wrong and name != "c" and rng.random() < 0.5)
        listed = listing(wrong if is_wrong else names)
        world.after(rng.randrange(2 * SECOND), lambda name=name, listed=listed: world.nodes[name].start(listed))
    for _ in range(8):
        world.run(rng.randrange(500 * MILLISECOND))
        node = world.nodes[rng.choice(names)]
        if rng.random() < 0.5 and node.listed:
            node.start(node.listed)
        elif rng.random() < 0.5:
            world.partition({node.name} if rng.random() < 0.5 else set())
    world.run(2 * SECOND, until=lambda: all(world.nodes[name].listed for name in {*names, *wrong}))
    world.partition(set())
    for node in world.nodes.values():  # the operator corrects the lists
        if node.name not in names:
            node.crash()
        elif node.listed != listing(names):
            node.start(listing(names))
    assert world.run(PATIENCE, until=lambda: bool(world.generations)), "no cell has begun"
    return names


def _disturb(world: World, names: str) -> str:
    """Crash, wipe, cut, grow and rename. Returns the latest list."""
    rng = world.rng
    # Before the deadline, empty machines of a whole list may begin a cell. So then `c` keeps its disk and stays listed.
    world.is_secret_new = rng.random() < 0.4
    is_reckless = rng.random() < 0.2
    spare = [name for name in world.nodes if name not in names]
    unmounted: dict[str, Volume] = {}
    end = world.now + FAULTS
    while world.now < end:
        for _ in range(rng.randrange(1, 5)):
            world.write_somewhere()
            world.run(rng.randrange(400 * MILLISECOND))
        node = world.nodes[rng.choice(names)]
        may_lose = is_reckless or world.can_lose_a_disk(names)
        may_wipe = may_lose and (node.name != "c" or not world.is_secret_new)
        fault = rng.choice(
            ["crash", "start", "start", "start", "wipe", "wipe", "mount", "cut", "heal", "grow", "rename"]
        )
        if fault == "crash":
            node.crash()
        elif fault == "start":
            for each in [world.nodes[name] for name in names if world.nodes[name].rounds is None] or [node]:
                each.start(rng.choice([each.listed or listing(names), listing(names)]))
        elif fault == "wipe" and may_wipe and node.volume is not None:
            node.crash()
            unmounted[node.name], node.volume = node.volume, None
            node.start(node.listed)
        elif fault == "mount" and may_lose and unmounted:  # late, over whatever the machine has made since
            name, volume = unmounted.popitem()
            world.nodes[name].crash()
            world.nodes[name].volume = replace(volume)
            world.nodes[name].start(world.nodes[name].listed)
        elif fault in ("cut", "heal"):
            world.partition(set(rng.sample(names, rng.randrange(1, 3))) if fault == "cut" else set())
        elif fault == "grow" and len(names) == 3 and len(spare) >= 2:
            names += spare.pop(0) + spare.pop(0)
            for name in names[3:]:
                world.nodes[name].start(listing(names))
        elif fault == "rename" and may_wipe and spare:
            if rng.random() < 0.7:
                node.crash()
            names = names.replace(node.name, new := spare.pop(0))
            world.nodes[new].start(listing(names))
        world.counts[fault] += 1
    if not world.is_secret_new and rng.random() < 0.1:  # a power cut without volumes
        for node in world.nodes.values():
            node.crash()
            node.volume = None
    return names

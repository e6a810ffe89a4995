"""Searches the states of a `model_cell.Cell`: small scopes breadth-first and completely, large ones by random walks.

A scope has the first steps, and the maximum number of each further kind of step. `Search` tries all steps in all
states. Two states are equal when their `key` is. So a path to an error is one of the shortest. `walk` chooses steps at
random, and `shorten` removes steps that an error does not need.
"""

import functools
import gc
import random
from collections import Counter, deque
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field

from model_cell import Cell, Node, Shape, Step, Wrong, changed
from model_freeze import Image, freeze, thaw

from synod.base import ConfigError, Configuration, InvariantViolation

Way = tuple[Step, ...]


@dataclass(frozen=True)
class Scope:
    """The start of a search, and the steps that it may take.

    Args:
        begin: steps that lead to the first state.
        often: maximum number of each kind of step; in a random walk, its weight.
        steps: maximum number of steps.
        at: the replicas for which a kind of step is tried, if not all.
        sides: groups of replicas that may be disconnected from all others.
        waits: numbers of election timeouts that may pass at once.
        arrive: numbers of snapshot messages that may arrive.
        changes: changes of the members.
        hurt_max: maximum number of disks that may lose data.
        heals: whether the cell must recover from every state, once all intact replicas run and are connected. This is
            slow.
    """

    begin: Way
    often: dict[str, int]
    steps: int
    shape: Shape = field(default_factory=Shape)
    at: dict[str, tuple[int, ...]] = field(default_factory=dict)
    sides: tuple[tuple[int, ...], ...] = ((1,), (2,), (3,))
    waits: tuple[int, ...] = (2,)
    arrive: tuple[int | None, ...] = (0, None)
    changes: tuple[str, ...] = ("removed",)
    hurt_max: int = 1
    heals: bool = False


def steps(cell: Cell, scope: Scope, way: Way = ()) -> Iterator[Step]:
    """List the possible next steps after a path."""
    done = Counter(kind for kind, *_ in way)
    kinds = [kind for kind, often in scope.often.items() if done[kind] < often]
    for node in cell.nodes.values():
        for kind in kinds:
            if node.id in scope.at.get(kind, (node.id,)):
                for details in _details(kind, cell, scope, node):
                    yield kind, node.id, *details
    for kind, choices in (("wait", scope.waits), ("snapshots", scope.arrive)):
        if kind in kinds:
            yield from ((kind, choice) for choice in choices if kind == "wait" or choice != cell.snapshot_messages)
    if "part" in kinds:
        yield from (("part", *sides) for sides in ((), *scope.sides) if sides != cell.sides)


def _is_change(members: Configuration, what: str, node: Node) -> bool:
    try:
        return changed(members, what, node) != members
    except ConfigError:
        return False


def _details(kind: str, cell: Cell, scope: Scope, node: Node) -> list[tuple[int | str, ...]]:
    """List the further arguments of a step for one replica. An empty list means that the step is not possible."""
    once: list[tuple[int | str, ...]] = [()]
    others = [i for i in cell.nodes if i != node.id]
    replica = node.replica
    if kind in ("wipe", "back", "rot", "spoil"):
        if not node.hurt and sum(other.hurt for other in cell.nodes.values()) >= scope.hurt_max:
            return []
        if kind == "back":  # replicas that have seen a later state of the disk are running
            return [(i,) for i in others] if all(cell.nodes[i].replica is not None for i in others) else []
        if kind == "spoil":
            return once if node.written else []
        return once if kind == "wipe" or any(name.endswith(".snap") for name in node.fs.list_dir("/data")) else []
    if replica is None or node.store is None:
        return once if kind == "start" and node.gone is None and cell.is_known(node.id) else []
    paxos, peers = replica.paxos, cell.peers_of(node.id)
    if kind == "change":
        members = replica.configuration
        changes = [(what, i) for what in scope.changes for i in others if _is_change(members, what, cell.nodes[i])]
        return changes if paxos.can_change else []
    if kind == "stall":
        return [(0,), (1,), (2,), (3,)] if node.stalls_after is None else []
    reached = {node.id, *peers}.intersection(paxos.voters)
    may = {
        "stop": True,
        "power": True,
        "restart": True,
        "write": paxos.serving,
        "lead": bool(peers) and paxos.role != "leader" and paxos._can_vote() and 2 * len(reached) > len(paxos.voters),
        "save": replica.tree.slot > node.store.snapshot_slot,
        "go": node.stalls_after is not None,
        "late": not node.late,
        "tell": node.late,
        "ask": bool(peers) and paxos.chosen_mark > node.store.log_start,
    }
    return once if may.get(kind) else []


def key(cell: Cell) -> Hashable:
    """Compute what distinguishes two states.

    Times are left out, and so are messages in transit while something is held back.
    """
    truth = cell.truth
    first: dict[tuple[int, bytes], tuple[int, int]] = {}
    for (slot, ballot), value in truth.proposed.items():
        first[slot, value] = min(first.get((slot, value), ballot), ballot)
    rows = []
    for node in cell.nodes.values():
        votes = tuple((slot, ballot, first[slot, value]) for slot, (ballot, value) in sorted(node.written.items()))
        answers = tuple(name for name, _ in node.answers)
        row = (
            votes,
            node.peers,
            node.gone is None,
            node.hurt,
            node.disk,
            node.stalls_after,
            node.late,
            len(node.jobs),
            answers,
            tuple(node.lent),
        )
        if node.replica is not None and node.store is not None:
            paxos = node.replica.paxos
            row += (
                node.store.snapshot_slot,
                node.store.log_start,
                node.replica.tree.slot,
                tuple(cell.peers_of(node.id)),
            )
            row += (paxos.role, paxos.ballot, paxos.leader, paxos.chosen_mark, paxos.voters, paxos._can_vote())
            row += (tuple(paxos.unknown), paxos.repairing)
        rows.append(row)
    return hash((tuple(rows), cell.snapshot_messages, len(truth.values)))


def words(way: Way) -> str:
    return "; ".join(" ".join(map(str, step)) for step in way)


@functools.cache
def _begun(begin: Way, shape: Shape) -> bytes:
    cell = Cell(shape)
    for step in begin:
        cell.perform(step)
    for node in cell.nodes.values():
        node.image = Image(node.fs, node.written)
    return freeze(cell)


def check(cell: Cell, scope: Scope) -> None:
    """Check the invariants in a state. The cell cannot be used afterwards."""
    cell.check_memory()
    cell.ask_all()
    if scope.heals:
        cell.heal()


class Search:
    """A breadth-first search. It raises `Wrong` with a shortest path to an error."""

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.seen: set[Hashable] = set()
        self.tried = 0

    def run(self) -> int:
        """Search the whole scope. Returns the number of states."""
        before = gc.get_threshold()
        gc.set_threshold(50_000, 20, 100)  # each step makes many objects for one cell, and drops them
        try:
            self._run()
        finally:
            gc.set_threshold(*before)
        return len(self.seen)

    def _run(self) -> None:
        cell = thaw(_begun(self.scope.begin, self.scope.shape))
        self.seen.add(key(cell))
        frontier = deque([(freeze(cell), (), list(steps(cell, self.scope)))])
        while frontier:
            frozen, way, next_steps = frontier.popleft()
            for step in next_steps:
                self.tried += 1
                self._try(thaw(frozen), (*way, step), frontier)

    def _try(self, cell: Cell, way: Way, frontier: deque[tuple[bytes, Way, list[Step]]]) -> None:
        """Take the last step of a path. If the state is new, continue from there later."""
        try:
            cell.perform(way[-1])
            known = key(cell)
            if known in self.seen:
                return
            self.seen.add(known)
            if len(way) < self.scope.steps:
                frontier.append((freeze(cell), way, list(steps(cell, self.scope, way))))
            check(cell, self.scope)
        except (Wrong, InvariantViolation) as wrong:
            raise Wrong(f"{wrong}\nafter {words(way)}") from wrong


def walk(scope: Scope, seed: int) -> tuple[Way, str | None]:
    """Take random steps: choose first the kind and then the step. Returns the error at the end, if there is one."""
    rng = random.Random(seed)
    cell = thaw(_begun(scope.begin, scope.shape))
    way: Way = ()
    try:
        for _ in range(scope.steps):
            kinds: dict[str, list[Step]] = {}
            for step in steps(cell, scope):
                kinds.setdefault(step[0], []).append(step)
            kind = rng.choices(list(kinds), [scope.often[kind] for kind in kinds])[0]
            way = (*way, rng.choice(kinds[kind]))
            cell.perform(way[-1])
            cell.check_memory()
        check(cell, scope)
    except (Wrong, InvariantViolation) as wrong:
        return way, str(wrong)
    return way, None


def replay(scope: Scope, way: Way) -> str | None:
    """Run a path and return its error, if there is one. Steps that are not possible at their position are skipped."""
    cell = thaw(_begun(scope.begin, scope.shape))
    try:
        for step in way:
            if step in set(steps(cell, scope)):
                cell.perform(step)
                cell.check_memory()
        check(cell, scope)
    except (Wrong, InvariantViolation) as wrong:
        return str(wrong)
    return None


def shorten(scope: Scope, way: Way) -> Way:
    """Remove the steps from a path that its error does not need."""
    size = max(1, len(way) // 2)
    while size:
        at = 0
        while at < len(way):
            shorter = way[:at] + way[at + size :]
            if replay(scope, shorter) is None:
                at += size
            else:
                way = shorter
        size //= 2
    return way

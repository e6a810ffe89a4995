"""A simulated cell grows while machines keep their old lists, and the machines of an old list then lose their disks.

The secret can create a cell throughout. `grow(seed)` raises `AssertionError` unless these oracles hold:

1. No second cell begins while the first one has a quorum of its disks, unless a list was rolled back after the growth.
2. Once the network has healed, at most one cell acknowledges writes, and a first cell that has its quorum is that one.
3. No machine gives up the data of a cell that has not replaced it, and the operator's procedure loses no write of the first cell.
"""

from collections import Counter

from machine.machine_simulated import PATIENCE, Process, World, listing
from synod.base import SECOND

GROWTHS = [("a", "abc"), ("a", "abcde"), ("c", "abc"), ("abc", "abcde"), ("abc", "abcdefg")]
DEPLOYS = ["none", "done", "rolled back"]
"""What became of the deploy that gives the new list to the old machines."""


class GrowingWorld(World):
    """Records a second cell, which `World` never accepts."""

    has_second_cell = False

    def observe(self, process: Process) -> None:
        replica = process.replica
        if replica.has_data and self.origin not in (0, replica.origin.taken):
            self.has_second_cell = True
        else:
            super().observe(process)

    def start(self, names: str, listed: str) -> None:
        for name in names:
            self.nodes[name].start(listing(listed))
            self.run(self.rng.randrange(SECOND))

    def settle(self, names: str) -> None:
        nodes = [self.nodes[name] for name in names]
        assert self.run(PATIENCE, until=lambda: all(node.step.is_ready for node in nodes)), [n.step for n in nodes]

    def wipe(self, names: str) -> None:
        for name in names:
            self.nodes[name].crash()
            self.nodes[name].volume = None

    def writing_cells(self) -> set[int]:
        """Write at every replica, and return the origins of the cells that acknowledge it."""
        sent = {f"/w{next(self.order)}": node.process for node in self.nodes.values() if node.process}
        for path, process in sent.items():
            process.write(path)
        self.run(2 * SECOND)
        return {process.replica.origin.taken for path, process in sent.items() if path in self.acknowledged}


def grow(seed: int) -> Counter[str]:
    """Run one growth; 15 consecutive seeds combine each growth with each deploy. Returns counts of what happened."""
    world = GrowingWorld(seed)
    (old, new), deploy = GROWTHS[seed % len(GROWTHS)], DEPLOYS[seed % len(DEPLOYS)]
    added = "".join(name for name in new if name not in old)
    if deploy == "none" and world.rng.random() < 0.3:
        added = added[:1]
    world.start(old, old)
    world.settle(old)
    world.start(added, new)
    world.settle(added)
    if deploy != "none":
        world.start(old, new)
        assert world.run(PATIENCE, until=lambda: world.has_voters(listing(new))), "the new machines never vote"
    if deploy == "rolled back":
        world.start(old, old)
        world.settle(old)
    world.writing_cells()
    kept = [*world.acknowledged]

    world.partition(set(old) if world.rng.random() < 0.8 else set())
    world.wipe(old)
    world.start(old, new if deploy == "done" else old)
    world.run(5 * SECOND)
    members = world.generations[max(world.generations)]
    has_quorum = 2 * sum(members.member(id_).address[0] in added for id_ in members.voters) > len(members.voters)
    assert not (world.has_second_cell and has_quorum) or deploy == "rolled back", "a cell with a quorum has split"

    world.is_faulty = False
    world.partition(set())
    world.run(6 * SECOND)
    writing = world.writing_cells()
    assert len(writing) <= 1, "two cells that have met both accept writes"
    if not has_quorum:
        assert not writing or len(added) < len(old), "an empty cell serves beside the machines that have the data"
        assert all(world.nodes[name].volume.log for name in added), "surviving data was given up"
        return Counter(["lost its majority"])
    assert writing == {world.origin}, "the cell with the data has stopped"
    if world.has_second_cell:
        world.wipe(old)
        world.start(old, new)
    assert world.run(PATIENCE, until=lambda: world.has_voters(listing(new))), "the wiped machines do not rejoin"
    assert all(path.encode() in world.nodes[old[0]].process.replica.tree.nodes for path in kept), "writes were lost"
    return Counter(["met a second cell" if world.has_second_cell else "healed"])

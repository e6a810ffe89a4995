"""The operator of torment reaches the wanted members, even if requests and answers are lost."""

import random

import pytest

from synod.tools.torment import _operator as operator_module
from synod.tools.torment._operator import MemberChanger

SPARE = 4


class Cell:
    """A fake of `Replicas` for the operator, which loses requests and answers."""

    def __init__(self, seed: int, lost: float) -> None:
        self.ids = [1, 2, 3]
        self.table = {i: {"incarnation": 1, "role": "voter"} for i in self.ids}
        self.retired: dict[int, int] = {}
        self.disks = dict.fromkeys(self.ids, 1)
        self.fewest = 3
        self.asked: list[str] = []
        self._rng = random.Random(seed)
        self._lost = lost

    async def members(self):
        """Return the members; None if there is no leader."""
        return None if self._rng.random() < self._lost else {i: dict(member) for i, member in self.table.items()}

    async def operate(self, action: str, i: int) -> None:
        """Take a request, which may be lost; there is no answer."""
        if self._rng.random() < self._lost:
            return
        self.asked.append(action)
        member = self.table.get(i)
        if action == "member-add" and member is None:
            self.table[i] = {"incarnation": self.retired.get(i, 0) + 1, "role": "learner"}
        elif action == "member-promote" and member and self.disks.get(i) == member["incarnation"]:
            member["role"] = "voter"
        elif action == "member-replace" and member:
            self.table[i] = {"incarnation": member["incarnation"] + 1, "role": "learner"}
        elif action == "member-remove" and member:
            self.retired[i] = self.table.pop(i)["incarnation"]
        self.fewest = min(self.fewest, sum(m["role"] == "voter" for m in self.table.values()))

    def join(self, i: int, incarnation: int, members) -> None:
        assert i in members
        self.disks[i] = incarnation
        self.ids = sorted({*self.ids, i})

    def leave(self, i: int) -> None:
        self.ids.remove(i)

    def expect_end(self, i: int) -> None:
        pass

    async def wait_ended(self, i: int, seconds: float) -> int:
        return 3


@pytest.fixture(autouse=True)
def _at_once(monkeypatch) -> None:
    monkeypatch.setattr(operator_module, "LOOK_S", 0)


@pytest.mark.parametrize("lost", [0.0, 0.6])
@pytest.mark.parametrize("seed", range(5))
async def test_a_member_is_replaced_by_another_replica(seed: int, lost: float) -> None:
    """The new replica votes before the old one is removed. A removed replica can return with a higher incarnation."""
    cell = Cell(seed, lost)
    operator = MemberChanger(cell)
    for gone, come, incarnation in ((2, SPARE, 1), (SPARE, 2, 2), (2, SPARE, 2)):
        operator.goal = operator.goal - {gone} | {come}
        assert await operator.settle(30)
        assert cell.ids == sorted(operator.goal)
        assert {i: member["role"] for i, member in cell.table.items()} == dict.fromkeys(operator.goal, "voter")
        assert cell.table[come]["incarnation"] == cell.disks[come] == incarnation
    assert cell.fewest == 3


@pytest.mark.parametrize("lost", [0.0, 0.6])
async def test_a_replica_that_lost_its_disk_is_replaced_once(lost: float) -> None:
    """This happens once, however many answers are lost, and with a new incarnation."""
    cell = Cell(1, lost)
    operator = MemberChanger(cell)
    operator.lost.add(3)
    assert await operator.settle(30)
    assert cell.table[3] == {"incarnation": cell.disks[3], "role": "voter"}
    assert cell.asked.count("member-replace") == cell.disks[3] - 1 == 1
    assert operator.lost == set()


async def test_a_replica_may_end_between_its_replacement_and_its_new_disk() -> None:
    """The leader may die before it tells of the change. The old process then stops rightly, and that is no finding."""
    cell = Cell(1, 0.0)
    operator = MemberChanger(cell)
    operator.lost.add(3)
    assert not await operator.settle(-1)
    assert (cell.asked, operator.gone) == (["member-replace"], {3})
    assert await operator.settle(30)
    assert operator.gone == set()


async def test_complete_members_are_left_unchanged() -> None:
    """No request is sent."""
    cell = Cell(1, 0.0)
    assert await MemberChanger(cell).settle(30)
    assert cell.asked == []


async def test_the_operator_gives_up_in_time_without_a_leader() -> None:
    """The rest is done after all faults are healed."""
    cell = Cell(1, 1.0)
    operator = MemberChanger(cell)
    operator.lost.add(3)
    assert not await operator.settle(0.01)
    assert operator.lost == {3}

"""Member lists and disks, as inputs of a machine's next step."""

from dataclasses import replace

from synod.certs import Secret
from synod.machine import Entry, parse_list
from synod.machine._steps import choose_step
from synod.machine._view import CellKey, Disk, Members, Report, Seat, Step, View

A, B, C, D, F = map(Entry, "abcdf")
CELL = CellKey("5e" * 16, ("a:7101", "b:7101", "c:7101"), "01")
BLANK = CELL._replace(origin=None)
DISK = Disk(entry=C, id=3, incarnation=1, number=3, generation=0, cell=CELL, has_data=True)
WAITS = Report(cell=BLANK, has_data=False, is_refused=False, votes=False, members=3)
HOLDS = replace(WAITS, cell=CELL, has_data=True)
VOTES = replace(HOLDS, votes=True)


def members(names: str = "abc", *, cell: CellKey = CELL, generation: int = 5, **changed: dict) -> Members:
    seats = [
        Seat(id=id_, address=f"{name}:7101", incarnation=1, role="voter", disk=id_, away_s=None)
        for id_, name in enumerate(names, 1)
    ]
    seats = [replace(seat, **changed.get(seat.address[0], {})) for seat in seats]
    return Members(cell=cell, generation=generation, all=tuple(seats))


def step(listed: str = "a,b,c", me: Entry | None = C, **seen) -> Step:
    return choose_step(View(listed=parse_list(listed), me=me, **seen))


def waits(chosen: Step, text: str, action: str = "wait") -> bool:
    assert (chosen.action, chosen.is_ready) == (action, False), chosen
    return text in chosen.text


OLD_SECRET = Secret.new(1e9)
OLD_ID, NEW_ID = OLD_SECRET.cell_id, OLD_SECRET.for_restore(2e9).cell_id
RESTORED = CellKey(NEW_ID, ("a:7101", "d:7101", "f:7101"), "02", "1f")

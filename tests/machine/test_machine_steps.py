"""Each row of the table in `machine/_steps`, and each reason to wait. The machine is `c` unless a test says otherwise."""

from dataclasses import replace

import pytest

from machine.machine_steps import (
    BLANK,
    CELL,
    DISK,
    HOLDS,
    NEW_ID,
    OLD_ID,
    RESTORED,
    VOTES,
    WAITS,
    A,
    B,
    C,
    D,
    F,
    members,
    step,
    waits,
)
from synod.base import Configuration, Member
from synod.certs import Secret
from synod.machine._steps import AWAY_S
from synod.machine._survey import Absences
from synod.machine._view import CellKey, Disk, Step
from synod.server.http._operator import _require_generation
from synod.server.http._page_actions import Refused

BLANK_DISK = replace(DISK, number=99, cell=BLANK, has_data=False)
AWAY = {"away_s": 0.0}


def test_instances_start_only_when_the_replica_votes() -> None:
    """So a deploy that waits for readiness may stop the next machine, even without volumes."""
    running = {"disk": DISK, "is_running": True}
    assert not step(**running, own=HOLDS).is_ready
    assert not step(**running, own=HOLDS, members=members()).is_ready
    assert not step(**running, own=HOLDS, members=members(c={"role": "learner"})).is_ready
    assert step(**running, own=VOTES).is_ready


def test_a_disk_is_served_whatever_the_others_and_the_deadline_say() -> None:
    """A cell restarts after a power cut."""
    assert step(disk=DISK, no_new_cell="it is late", strangers={A: "0" * 8}).action == "serve"


def test_a_connected_learner_asks_for_its_promotion() -> None:
    """A learner that the leader does not see names the ports instead."""
    running = {"disk": DISK, "is_running": True, "own": HOLDS}
    chosen = step(**running, members=members(c={"role": "learner"}))
    assert (chosen.action, chosen.id) == ("promote", 3)
    assert waits(step(**running, members=members(c={"role": "learner", **AWAY})), "2181, 7101 and 8101", "serve")


def test_an_emptied_machine_replaces_its_own_seat_immediately() -> None:
    """No timer protects the seat at its own address."""
    chosen = step(members=members(c=AWAY))
    assert (chosen.action, chosen.id, chosen.advice) == ("replace", 3, "")


def test_a_connected_member_is_not_replaced() -> None:
    """Two machines with one name must not take the seat from each other."""
    assert waits(step(members=members()), "two machines have this name")
    assert waits(step(reports={C: WAITS}), "two machines have this name")


def test_a_longer_list_adds_a_seat() -> None:
    """Observers do not take up seats."""
    chosen = step("a,b,c,d,e", D, members=members("abcxy", x={"role": "observer"}, y={"role": "observer"}))
    assert (chosen.action, chosen.id) == ("add", 6)


def test_an_unlisted_member_loses_its_seat_only_after_a_long_absence() -> None:
    """While it answers, the newcomer serves without a replica. A listed member keeps its seat however long it is away."""
    chosen = step("a,b,f", F, members=members(a={"away_s": 1e6}))
    assert (chosen.action, chosen.is_ready, chosen.is_final) == ("wait", True, False)
    assert "c, which this list lacks, still answers" in chosen.text
    assert waits(step("a,b,f", F, members=members(c={"away_s": AWAY_S - 1})), "seat of c")
    chosen = step("a,b,f", F, members=members(c={"away_s": AWAY_S}))
    assert (chosen.action, chosen.id) == ("replace", 3)
    assert "the replaced machine c can still log in" in chosen.advice


def test_a_replaced_machine_does_not_take_its_seat_back() -> None:
    """Its list is out of date, and `d` may only be rebooting. An empty directory overrides that, and a free seat is taken."""
    for away_s in (None, 1e6):
        chosen = step(disk=DISK, members=members("abd", d={"incarnation": 2, "away_s": away_s}))
        assert (chosen.action, chosen.is_ready) == ("wait", True)
        assert "has gone to another one, and the cell's voters are a, b and d" in chosen.text
    away = members("abd", d={"incarnation": 2, "away_s": 1e6})
    assert step(disk=replace(DISK, has_data=False, generation=1), members=away).action == "wait"
    assert step(members=away).action == "replace"
    assert step(disk=BLANK_DISK, members=away).action == "replace"
    assert step("a,b,c,d,e", disk=DISK, members=away).action == "add"


@pytest.mark.parametrize(
    ("own", "other", "said"),
    [
        (None, "1f", "this machine lacks --restore, which b has"),
        ("1f", None, "b lacks --restore, which this machine has"),
        ("1f", "2e", "b has another file for --restore"),
    ],
)
def test_a_difference_in_the_backup_is_named_first(own: str | None, other: str | None, said: str) -> None:
    """The machine does not wait for its own replica to say so."""
    disk = replace(BLANK_DISK, cell=BLANK._replace(restored_from=own))
    chosen = step(disk=disk, reports={B: replace(WAITS, cell=BLANK._replace(restored_from=other))})
    assert chosen.text.startswith(said)
    assert chosen.is_mismatch


def test_an_absence_is_measured_without_gaps() -> None:
    """A round without a leader, or one in which the member is connected, starts the time again."""
    absences = Absences()

    def away_s(now_s: float, *, connected: bool = False) -> float | None:
        member = {"id": 1, "incarnation": 1, "address": "a:7101", "role": "voter", "disk": None, "connected": connected}
        return absences.seats([member], now_s)[0].away_s

    assert [away_s(1), away_s(4), away_s(5, connected=True), away_s(6), away_s(8)] == [0, 3, None, 0, 2]
    absences.seats((), 9)
    assert away_s(20) == 0


def test_a_replacement_leaves_a_majority_of_the_seats() -> None:
    """Three of five voters remain. Replacing a learner costs no vote."""
    learner, five = {"role": "learner", **AWAY}, "a,b,c,d,e"
    assert step(five, members=members("abcde", c=AWAY, d=learner)).action == "replace"
    assert waits(step(five, members=members("abcde", c=AWAY, d=learner, e=learner)), "2 voters for 5 seats")
    assert step(five, members=members("abcde", c=learner, d=learner)).action == "replace"


@pytest.mark.parametrize(
    ("disk", "seat"),
    [
        (DISK, {"incarnation": 2, "disk": 0}),  # a volume that was mounted late
        (replace(DISK, is_refused=True), {}),  # an older copy
        (BLANK_DISK, {}),  # formatted while the others were down
        (replace(BLANK_DISK, cell=BLANK._replace(first=("c:7101",))), {}),  # and with a later list
        (replace(DISK, entry=F), {}),  # of another machine
    ],
)
def test_a_disk_that_cannot_vote_is_stopped_and_then_replaced(disk: Disk, seat: dict) -> None:
    """The decision needs no answer from the machine's own replica."""
    cell = members(c={**seat, **AWAY})
    assert step(disk=disk, is_running=True, members=cell).action == "wait"
    assert step(disk=disk, members=cell).action == "replace"


def test_a_deposed_leader_does_not_stop_a_new_member() -> None:
    """Its members are older than the seat."""
    assert step(disk=replace(DISK, incarnation=2, generation=6), members=members(c=AWAY)).action == "serve"


@pytest.mark.parametrize("is_refused", [False, True])
@pytest.mark.parametrize("other", [CELL._replace(origin="02"), CELL._replace(id="7" * 32)])
def test_the_data_of_another_cell_is_never_given_up(other: CellKey, is_refused: bool) -> None:
    """It may be the only copy."""
    chosen = step(disk=replace(DISK, is_refused=is_refused), members=members(cell=other, c=AWAY))
    assert waits(chosen, "data of another cell", "wait" if is_refused else "serve")


LEFT_BEHIND = "has been restored as a new cell"


def test_an_empty_machine_with_the_secret_from_before_a_restore_takes_no_seat() -> None:
    """It has the same CA, and its list lacks `d`. The new secret, or the one that a rotation has brought, takes the seat."""
    cell = members("adf", cell=RESTORED, d={"away_s": 1e6})
    assert waits(step(secret_id=OLD_ID, members=cell), LEFT_BEHIND)
    for secret_id in (NEW_ID, Secret.new(5e8).cell_id):
        assert step(secret_id=secret_id, members=cell).action == "replace"
    assert step(me=None, secret_id=OLD_ID, members=cell).is_ready, "an unlisted machine is only a client"


@pytest.mark.parametrize("secret_id", [OLD_ID, NEW_ID], ids=["old secret", "new secret"])
@pytest.mark.parametrize("old_id", [OLD_ID, Secret.new(5e8).cell_id], ids=["first secret", "rotated secret"])
def test_a_disk_from_before_a_restore_does_not_revive_the_old_cell(secret_id: str, old_id: str) -> None:
    """Two such disks would be a majority. Neither a restore that has not begun nor an old disk stops any replica."""
    old, new = replace(DISK, cell=CELL._replace(id=old_id)), replace(DISK, cell=RESTORED)
    assert waits(step(secret_id=secret_id, disk=old, reports={A: replace(HOLDS, cell=RESTORED)}), LEFT_BEHIND)
    assert step(secret_id=secret_id, disk=old, reports={A: replace(WAITS, cell=RESTORED)}).action == "serve"
    earlier = replace(HOLDS, cell=old.cell._replace(restored_from="2e"))
    assert step(secret_id=secret_id, disk=new, reports={A: earlier, B: replace(HOLDS, cell=RESTORED)}).action == "serve"


def test_two_secrets_for_one_restore_are_named() -> None:
    """TLS does not tell them apart."""
    chosen = step(disk=BLANK_DISK, reports={B: replace(WAITS, cell=BLANK._replace(id=NEW_ID))})
    assert (chosen.is_mismatch, "different secrets for one CA" in chosen.text) == (True, True)


def test_a_refused_disk_is_kept_while_the_cell_has_no_leader() -> None:
    """Only a change that a quorum has chosen makes it dispensable."""
    assert step(disk=replace(DISK, is_refused=True)).action == "wait"
    assert waits(step(disk=replace(DISK, entry=F)), "holds the replica of f")


def test_empty_machines_begin_a_cell_in_the_order_of_the_list() -> None:
    """The id does not depend on who starts first."""
    assert step(reports={A: WAITS}) == Step("format", "a new cell begins when a and b run too", 3)


def test_an_old_secret_begins_no_cell() -> None:
    """A cell whose disks are all missing does not come back empty. The secret still repairs a running cell."""
    assert waits(step(no_new_cell="it is late"), "it is late, so its cell may be lost")
    assert step(no_new_cell="it is late", members=members(c=AWAY)).action == "replace"


def test_a_disk_helps_to_create_only_one_cell() -> None:
    """A corrected list formats a blank disk again, but not a disk that has taken an origin."""
    outdated = replace(BLANK_DISK, is_outdated=True)
    assert step(disk=outdated).action == "format"
    assert waits(step(disk=replace(outdated, cell=CELL), own=WAITS), "has a part in the creation", "serve")


def test_each_mistake_has_its_sentence() -> None:
    """None of them formats a disk or changes the members."""
    assert waits(step(strangers={B: "7f3a7f3a"}, fingerprint="91c091c0"), "b has another SYNOD_SECRET")
    assert waits(step(me=A, reports={C: HOLDS}), "the cell has data at c only, and needs 2 of 3")
    assert waits(step(reports={A: HOLDS, B: HOLDS}), "a and b have data, but the cell has no leader")
    assert waits(step(members=members(c=AWAY), obstacle="the port is taken"), "the port is taken")
    blank = {"disk": BLANK_DISK, "is_running": True, "own": WAITS}
    other = replace(WAITS, cell=BLANK._replace(first=("a:7101", "b:7101", "d:7101")))
    assert waits(step(**blank, reports={B: other}), "b waits for a,b,d, and this machine for a,b,c", "serve")
    assert waits(step(**blank, silent={A: "does not resolve"}), "a does not resolve", "serve")
    assert waits(step(**blank, reports={A: WAITS, B: WAITS}), "ports 2181, 7101 and 8101 are open", "serve")
    assert waits(step(**blank, reports={A: WAITS, B: replace(WAITS, cell=CELL)}), "does not finish", "serve")


def test_an_unlisted_machine_runs_no_replica() -> None:
    """It is ready as soon as the cell is, and does not run a copy of a listed machine's directory."""
    assert not step(me=None).is_ready
    chosen = step(me=None, members=members())
    assert (chosen.action, chosen.is_ready) == ("wait", True)
    assert waits(step(me=None, disk=DISK, members=members()), "SYNOD_HOST=c")


def test_a_voter_that_is_dropped_from_the_list_votes_until_it_is_removed() -> None:
    """Otherwise deploying a shorter list would cost the cell its quorum."""
    disk = replace(DISK, entry=D, id=4, number=4)
    assert step(me=None, disk=disk, members=members("abcde", d=AWAY)).action == "serve"
    assert "synod member remove 4" in step(me=None, disk=disk, own=VOTES, is_running=True).text
    chosen = step(me=None, disk=disk, members=members())
    assert (chosen.action, chosen.is_ready) == ("wait", True)


def test_the_leader_refuses_a_request_for_another_generation() -> None:
    """A request without a generation is an operator's, and applies to the present members."""
    present = Configuration(CELL.id, (Member(1, "a:7101"),), generation=5)
    _require_generation({}, present)
    _require_generation({"generation": 5}, present)
    with pytest.raises(Refused, match="generation 4"):
        _require_generation({"generation": 4}, present)


def test_a_wiped_machine_that_lists_only_itself_is_told_to_use_the_full_list() -> None:
    """The cell has grown, and its members have rejected the disk. The firewall is not at fault."""
    assert waits(step("c", disk=replace(DISK, has_data=False, is_refused=True)), "with the full list")


def test_a_new_voter_gets_a_low_id_beside_edge_sites() -> None:
    """Also after so many changes that the next id would be a site's."""
    site = {"role": "observer", "id": 16}
    assert step("a,b,c,d,e", D, members=members("abcx", x=site)).id == 4
    assert step("a,b,c,d,e", D, members=members("abcx", c={"id": 15}, x=site)).id == 3

"""`synod doctor` names the commands that could split a cell or roll it back, and a second cell."""

from admin.findings.findings_observed import Cell, advice, found


def growing() -> Cell:
    cell = Cell().all(uses_join=True, first_members=["db1:7101"])
    return cell.seen(2, member_role="learner").seen(3, member_role="learner")


def test_a_learner_that_waits_for_a_list_names_the_cure() -> None:
    """After the secret's deadline, no list holds a learner back."""
    cell = growing()
    cell.statuses[1]["machine"] = {"creates_with": ["db1:7101"], "restores": False}
    assert "Restart the machine of replica 1 (db1) with the full" in advice(cell.observed(), "replica-not-promoted")
    assert "warning list-outdated:1" in found(cell.observed())
    for entries in ([], ["db1:7101", "db2:7101", "db9:7101"]):
        cell.one(1, machine={"creates_with": entries})
        assert "automatically" in advice(cell.observed(), "replica-not-promoted")
        assert "warning list-outdated:1" not in found(cell.observed())


def test_a_single_machine_has_a_full_list() -> None:
    """No other replica reports its peer address."""
    assert found(Cell(1).all(machine={"creates_with": ["db1:7101"], "restores": False}).observed()) == []

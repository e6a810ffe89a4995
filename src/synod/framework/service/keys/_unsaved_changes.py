"""Refuses a list of saved state that would lack the calling write's own change, such as the item that it has just added."""

from collections.abc import Callable

from synod.base import UserError
from synod.framework.state.saves import state_of_write

from .transactions import current_savepoint


def refuse_outdated_list(service: str, result: str, is_read: Callable[[str], object]) -> None:
    """Raise `UserError` if the calling write has an unsaved change to a key for which `is_read` is true."""
    if (key := _changed_key(service, is_read)) is not None:
        raise UserError(
            f"{result} would lack this write's change to the key {key!r}, which is not saved until the write ends. Read "
            "before you change the key, or await synod.current_run().save() first. Or keep the records in a table "
            "(app.table), whose queries include the transaction's changes."
        )


def _changed_key(service: str, is_read: Callable[[str], object]) -> str | None:
    if (own := state_of_write(service)) is None:
        return None
    savepoint = current_savepoint(service)
    states, changes = ({own.key: own}, {}) if savepoint is None else (savepoint.states, savepoint.changes)
    for key, state in states.items():
        if is_read(key) and state.copy.has_unsaved_value:
            return key
    return next(filter(is_read, changes), None)

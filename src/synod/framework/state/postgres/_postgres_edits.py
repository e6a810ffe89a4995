"""Writes the keys that `synod state` has checked while the cell knew of no instance.

PostgreSQL knows nothing of sessions. An instance that was frozen, or is cut off from the cell, can therefore commit before, during
or after such a command. So each write of the command has the conditions of a commit (`_postgres_commits`):

    the write                                           so that
    --------------------------------------------------  ------------------------------------------------------------
    compares each key with the state that was checked   it overwrites no commit that the operator has not seen
    compares the guards with those before the checks    no unique value was taken since the command searched for it
    advances the guards                                 a transaction that ran its query earlier repeats that query
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence

from synod.base import BadVersion, NotApplied
from synod.framework.state import UNCHANGED, unsaved
from synod.framework.state.bulk import Row
from synod.framework.state.commit import guard_of

from ._postgres_commits import CONFLICTS
from ._postgres_guards import HAS_GUARDS, rows_of
from ._postgres_pool import RejectedStatement
from ._postgres_save import Save
from ._postgres_tables import PostgresRows


class PostgresEdits:
    """The writes of one command. Call `begin` before the command reads what it checks.

    Args:
        rows: of the state.
        state_id: the id that the database has for the state.
        check_exclusive: is called before each write, and raises an error to prevent it.
    """

    def __init__(self, rows: PostgresRows, state_id: str, check_exclusive: Callable[[], Awaitable[None]]) -> None:
        self._database, self._name, self._state_id = rows.database, rows.name, state_id
        self._check_exclusive = check_exclusive
        self._versions: dict[int, int] | None = None  # by row; None without guards

    async def begin(self) -> bool:
        """Read the guards. Return False if the database has guards that this role may not advance."""
        [[exists, has_guards]] = await self._database.read(
            f"SELECT to_regclass($1) IS NOT NULL, {HAS_GUARDS}", "synod_state_guards"
        )
        if has_guards:
            found = await self._database.read("SELECT id, version FROM synod_state_guards WHERE name = $1", self._name)
            self._versions = dict(found)
        return bool(has_guards or not exists)

    async def put(self, new: Sequence[Row], old: Mapping[str, bytes]) -> None:
        """Create, replace or delete keys atomically. `old` has the states that were checked, except those of absent keys.

        Raises:
            BadVersion: another process has written one of these keys, or to one of their tables.
        """
        save, versions = Save(name=self._name, state_id=self._state_id), self._versions
        guards = {guard_of(row.key) for row in new}
        advanced = {rows_of(guard)[0] for guard in guards}
        if versions is None:
            save.require(f"NOT {HAS_GUARDS}")
        else:
            expected = {row_id: versions.get(row_id, 0) for guard in guards for row_id in rows_of(guard)}
            save.change_guards(expected, advanced)
        save.replace_keys(new, old)
        await self._check_exclusive()
        try:
            await self._database.write(save.sql(), *save.values)
        except RejectedStatement as error:
            if error.sqlstate not in CONFLICTS:
                raise NotApplied(str(error)) from None
            raise unsaved(
                BadVersion,
                f"another process has changed the data of {self._name} while this command was running",
                "That may be an instance that was frozen, or is cut off from the cell. Stop it, or wait until it has "
                "reconnected, and try again.",
                outcome=UNCHANGED,
            ) from None
        if versions is not None:
            versions.update({row_id: versions.get(row_id, 0) + 1 for row_id in advanced})

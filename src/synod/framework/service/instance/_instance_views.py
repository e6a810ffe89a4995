"""Starts the engine of an instance's views, and chooses the tables that it loads before their first query.

A table without an index is copied only once it is queried, because a copy costs memory and a read of each write. An instance
publishes which tables it copies, and one that starts beside it loads the same. `_first_load` has the wait for them.

The published list ends with the last instance, so a query that was removed is not paid for forever.
"""

from collections.abc import Callable, Collection, Sequence

from synod.base import UserError
from synod.formats.services import Instance
from synod.framework.service.routes import KeyTable
from synod.framework.state.queries import TableSpec, Views, ViewSpec


def check_view_keys(specs: Sequence[ViewSpec], table: KeyTable, service: str) -> None:
    """Raise `UserError` for a view that would stay empty, because the service has no such key."""
    if unknown := {spec.shape for spec in specs if not isinstance(spec, TableSpec)} - table.shapes():
        raise UserError(
            f"a view lists {min(unknown)}, which is not a key of the service {service}. Its keys are: "
            f"{', '.join(sorted(table.shapes()))}"
        )


class InstanceViews:
    """Runs an engine from its first use.

    Args:
        specs: the views and tables.
        start_engine: starts their engine, and returns it.
        has_copy: whether that engine keeps a copy, as it does for state in the cell.
        on_change: called when `copied` has changed.
    """

    def __init__(
        self,
        specs: Sequence[ViewSpec],
        start_engine: Callable[[], Views],
        *,
        has_copy: bool,
        on_change: Callable[[], None],
    ) -> None:
        self.has_copy = has_copy
        self._specs = specs
        self._start_engine = start_engine
        self._on_change = on_change
        self._copied = {spec.shape for spec in specs if not spec.is_lazy}
        self._engine: Views | None = None

    @property
    def engine(self) -> Views:
        """The engine, which this starts if it is not running."""
        if self._engine is None:
            engine = self._engine = self._start_engine()
            engine.on_query = self._note_query
        return self._engine

    @property
    def is_started(self) -> bool:
        """Whether the engine is running."""
        return self._engine is not None

    @property
    def is_loaded(self) -> bool:
        """Whether all that `load_for` has chosen can be queried."""
        return self._engine is None or self._engine.is_loaded.is_set()

    @property
    def is_reloading(self) -> bool:
        """Whether a table that could be queried is loading again."""
        return self._engine is not None and self._engine.progress.is_repeated

    @property
    def copied(self) -> tuple[str, ...] | None:
        """The value of `Instance.copied`."""
        return tuple(sorted(self._copied)) if self.has_copy else None

    def _note_query(self, spec: ViewSpec) -> None:
        if spec.shape not in self._copied:
            self._copied.add(spec.shape)
            self._on_change()

    def load_for(self, others: Collection[Instance], *, is_replacement: bool) -> None:
        """Begin to load the indexed tables, and those that the other instances copy.

        If that is unknown, as beside a release without tables or at an edge site, this loads all tables. Such a guess is not passed on.
        PostgreSQL is always prepared, also for scripts.

        Args:
            others: the instances that have joined the service.
            is_replacement: whether an instance is known to run, even if it is not among `others`.
        """
        shapes = {spec.shape for spec in self._specs}
        for other in others:
            self._copied |= shapes.intersection(other.copied or ())
        is_unknown = any(other.copied is None for other in others) if others else is_replacement
        if wanted := [spec for spec in self._specs if spec.shape in self._copied or is_unknown or not self.has_copy]:
            self.engine.preload(wanted)

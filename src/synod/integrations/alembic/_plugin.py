"""Removes synod's tables from a generated migration. SQLite cannot refuse to drop a table, as PostgreSQL does.

Alembic imports this module while it is itself being imported, so only a function may import Alembic. It enables the plugins whose
names start with `alembic.autogenerate.`, unless `env.py` passes `autogenerate_plugins`.
"""

from collections.abc import Iterator
from types import ModuleType
from typing import TYPE_CHECKING, Final

from synod.formats import is_synod_table

if TYPE_CHECKING:
    from alembic.operations.ops import UpgradeOps
    from alembic.runtime.plugins import Plugin
    from alembic.util import PriorityDispatchResult


def _keep_tables(_context: object, upgrade: UpgradeOps) -> PriorityDispatchResult:
    """Remove each drop of one of synod's tables, and the drops of its indexes."""
    from alembic.operations.ops import DropTableOp, ModifyTableOps
    from alembic.util import PriorityDispatchResult

    kept = {
        (op.schema, op.table_name)
        for op in upgrade.ops
        if isinstance(op, DropTableOp) and is_synod_table(op.table_name)
    }
    upgrade.ops[:] = [
        op
        for op in upgrade.ops
        if not (isinstance(op, DropTableOp | ModifyTableOps) and (op.schema, op.table_name) in kept)
    ]
    return PriorityDispatchResult.CONTINUE


class _PluginModule(ModuleType):
    """Alembic's first versions with plugins expect a collection of modules, and later versions one module. This is both."""

    def __iter__(self) -> Iterator[ModuleType]:
        yield self

    def setup(self, plugin: Plugin) -> None:
        from alembic.util import DispatchPriority

        plugin.add_autogenerate_comparator(_keep_tables, "autogenerate", priority=DispatchPriority.LAST)


PLUGIN: Final = _PluginModule(__name__)

"""A plugin for Alembic 1.18 and later, which keeps `--autogenerate` from dropping synod's tables. Alembic loads it by itself."""

from ._plugin import PLUGIN

__all__ = ["PLUGIN"]

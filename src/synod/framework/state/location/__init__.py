"""Finds and opens the store that holds a state.

subject                                       module
--------------------------------------------  -----------
the arguments that choose a store             `_options`
the cell's record of the store                `_locator`
joining a state, and using its store          `_located_store`
reading without being an instance             `_reader`
which keys a service had at its latest start  `_shapes`
the schemas of its tables and views           `_schemas`
"""

lazy from synod.formats.state import pattern_of

lazy from ._located_store import LocatedStore
lazy from ._locator import Locator
lazy from ._options import TTL_S_MAX, TTL_S_MIN, StateOptions, open_store, options_of, reader_of
lazy from ._reader import StateReader
lazy from ._schemas import (
    Checker,
    accept_release,
    checker_of,
    forget_migrations,
    model_digest,
    read_schemas,
    record_migration,
    recorded_migrations,
    write_schemas,
)
lazy from ._shapes import forget_releases, keys_of_shapes, record_shapes, recorded_shapes

__all__ = [
    "TTL_S_MAX",
    "TTL_S_MIN",
    "Checker",
    "LocatedStore",
    "Locator",
    "StateOptions",
    "StateReader",
    "accept_release",
    "checker_of",
    "forget_migrations",
    "forget_releases",
    "keys_of_shapes",
    "model_digest",
    "open_store",
    "options_of",
    "pattern_of",
    "read_schemas",
    "reader_of",
    "record_migration",
    "record_shapes",
    "recorded_migrations",
    "recorded_shapes",
    "write_schemas",
]

"""What the program's objects contained at one moment, for rollbacks and restarts. This package knows nothing of stores.

    `_snapshot`         remembers contents, finds changes, and changes objects back
    `_copies`           makes private copies of objects as a snapshot has them
    `_assigned_fields`  finds and undoes the assignments that only the function has made
    `_collections`      merges the changes of private copies into the caller's dicts, lists and sets
    `_reservation`      keeps two calls from merging into the same part of a collection at once
    `_arguments`        decides which arguments each attempt of a function gets

Start with `Snapshot`.
"""

lazy from ._arguments import Arguments
lazy from ._snapshot import Change, Snapshot

__all__ = ["Arguments", "Change", "Snapshot"]

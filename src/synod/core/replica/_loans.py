"""The former name of `_snapshot_sender`."""

from ._snapshot_sender import SnapshotSender

Loans = SnapshotSender  # TEMPORARY

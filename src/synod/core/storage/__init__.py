"""Durable state of a replica: the log, snapshots, and the identity of a data directory.

This room stores (slot, ballot, bytes) and knows nothing of Paxos; it imports only `base`. Read `_store` first, then
`_segment` for the byte layout and for how a torn write is told from a damaged record. docs/FORMATS.md has the formats.
"""

from __future__ import annotations

from ._backup import BackupHeader, BackupReader, begin_directory, open_snapshot
from ._files import File, FileSystem, RealFileSystem, give_away
from ._identity import IDENTITY, Identity, format_directory, load_identity, mark_rolled_back
from ._log import Composed
from ._memory import MemoryFile, MemoryFileSystem
from ._ring import Ring
from ._snapshots import parse_snapshot
from ._store import Recovered, Store, StoreOptions
from ._verify import VerifyReport, verify_directory

__all__ = [
    "IDENTITY",
    "BackupHeader",
    "BackupReader",
    "Composed",
    "File",
    "FileSystem",
    "Identity",
    "MemoryFile",
    "MemoryFileSystem",
    "RealFileSystem",
    "Recovered",
    "Ring",
    "Store",
    "StoreOptions",
    "VerifyReport",
    "begin_directory",
    "format_directory",
    "give_away",
    "load_identity",
    "mark_rolled_back",
    "open_snapshot",
    "parse_snapshot",
    "verify_directory",
]

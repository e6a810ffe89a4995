"""The SQLite database that all instances share: the items, and a ledger of all writes to them.

Each write is one `synod.fenced` transaction. It rejects an instance that no longer owns the item, and applies a retried request
only once. The instances keep no state in memory.
"""

from __future__ import annotations

import sqlite3
from pathlib import Path
from typing import Any, Final

from synod.framework.shards import current_run
from synod.framework.stores import Fenced, fenced

from ._stream import Op

BUSY_S: Final = 10.0  # the longest wait for another writer; a transaction takes well below a millisecond

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS items (sku TEXT PRIMARY KEY, stock INTEGER NOT NULL, version INTEGER NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS ledger (
    position INTEGER PRIMARY KEY, id TEXT NOT NULL, sku TEXT NOT NULL, op TEXT NOT NULL, quantity INTEGER NOT NULL,
    accepted INTEGER NOT NULL, stock INTEGER NOT NULL, version INTEGER NOT NULL, token INTEGER NOT NULL,
    instance TEXT NOT NULL
);
"""


class Ledger:
    """One instance's connection to the database.

    Args:
        path: the SQLite file.
        instance: the name that is recorded with each write.
        guard: check the fencing token; turned off only to make the audit fail.
        duplicate_check: detect retried requests; turned off only to make the audit fail.
    """

    def __init__(self, path: Path, instance: str, *, guard: bool = True, duplicate_check: bool = True) -> None:
        self._connection = sqlite3.connect(path, timeout=BUSY_S, isolation_level=None)
        self._connection.execute("PRAGMA journal_mode = WAL")
        # With NORMAL a killed process loses nothing; a power failure can lose the last writes, but corrupts none.
        self._connection.execute("PRAGMA synchronous = NORMAL")
        self._connection.executescript(_SCHEMA)
        self._instance = instance
        self._checks_token = guard
        self._checks_duplicate = duplicate_check

    @classmethod
    def create(cls, path: Path) -> None:
        """Create the store. It must exist before the first instance opens it.

        SQLite cannot switch to WAL while several connections use the file.
        """
        cls(path, "").close()

    def close(self) -> None:
        """Close the file."""
        self._connection.close()

    def read(self, sku: str) -> tuple[int, int]:
        """Return stock and version of an item; both are 0 before its first write."""
        row = self._connection.execute("SELECT stock, version FROM items WHERE sku = ?", (sku,)).fetchone()
        return (0, 0) if row is None else (row[0], row[1])

    def highest_token(self, sku: str) -> int:
        """The highest token under which an item was written."""
        row = self._connection.execute("SELECT max(token) FROM ledger WHERE sku = ?", (sku,)).fetchone()
        return row[0] or 0

    def apply(self, id_: str, sku: str, op: Op, quantity: int) -> dict[str, Any]:
        """Apply a write of the present request once, however often it is repeated, and return its result.

        A reservation that exceeds the stock is not accepted; this result is final, too.

        Raises:
            StaleToken: a later owner of the item has written; nothing was changed.
            IdempotencyKeyReused: the id belongs to another write of the item; nothing was changed.
        """
        with self._transaction(id_, f"{op} {quantity}") as write:
            if not write.is_repeat:
                stock, version = self.read(sku)
                after = stock + quantity if op == "restock" else stock - quantity
                accepted = after >= 0
                stock, version, token = after if accepted else stock, version + 1, current_run().token
                self._connection.execute(
                    "INSERT INTO items VALUES (?, ?, ?) "
                    "ON CONFLICT (sku) DO UPDATE SET stock = excluded.stock, version = excluded.version",
                    (sku, stock, version),
                )
                self._connection.execute(
                    "INSERT INTO ledger (id, sku, op, quantity, accepted, stock, version, token, instance) "
                    "VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
                    (id_, sku, op, quantity, accepted, stock, version, token, self._instance),
                )
                result = {"accepted": accepted, "stock": stock, "version": version, "token": token}
                write.answer = {"id": id_, "sku": sku, **result}
        return {**write.answer, "replayed": write.is_repeat}

    def _transaction(self, id_: str, request: str) -> Fenced:
        """Begin a checked transaction, without the safeguards that are turned off."""
        if self._checks_token and self._checks_duplicate:
            return fenced(self._connection, idempotency_key=id_, fingerprint=request)
        run = current_run()
        return fenced(
            self._connection,
            key=run.key,
            token=run.token if self._checks_token else 0,  # equal tokens are never refused
            idempotency_key=id_ if self._checks_duplicate else None,
            fingerprint=request,
        )

"""The history of a run as JSON lines: clients write their requests and responses, and the checker reads them.

Each line has `at`: microseconds since the start of the run, on one monotonic clock. An attempt has a line with `call`, written
before the request is sent. When the response arrives, a second line with the same `id` follows: `ok` (with the result), `refused`
(not applied, and never will be) or `unknown` (it may have been applied, or may be later). An attempt without a second line was in
flight at the end of the run. All other lines have `event`; a complete history ends with `end`.
"""

import json
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from synod.base import UserError

type Record = dict[str, Any]
"""One line of a history."""

FORMAT: Final = 1
OUTCOMES: Final = ("ok", "refused", "unknown")


class History:
    """Writes the history of a run.

    Args:
        path: of the file, which is created or overwritten.
        about: facts about the run for the first line.

    Raises:
        UserError: the file cannot be written.
    """

    def __init__(self, path: Path, about: Mapping[str, object]) -> None:
        try:
            self._file = path.open("w")
        except OSError as failure:
            raise UserError(f"the history {path} cannot be written: {failure.strerror}") from failure
        self._began = time.monotonic_ns()
        self._next = 0
        self.answered = 0
        self.last_answer = 0
        self.longest_gap = 0
        self.counts = dict.fromkeys(OUTCOMES, 0)
        self.event("torment", format=FORMAT, **about)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._file.close()

    def now(self) -> int:
        """Return the microseconds since the start."""
        return (time.monotonic_ns() - self._began) // 1000

    def _write(self, record: Record) -> None:
        self._file.write(json.dumps(record, separators=(",", ":")) + "\n")

    def event(self, event: str, **what: object) -> None:
        """Record anything but an attempt: a fault, a watch, the end of the run."""
        self._write({"at": self.now(), "event": event, **what})

    def call(self, client: int, op: str, key: str, **asked: object) -> int:
        """Record that a request is about to be sent; return its id."""
        self._next += 1
        self._write({"at": self.now(), "id": self._next, "client": client, "call": op, "key": key, **asked})
        return self._next

    def ok(self, id_: int, **answer: object) -> None:
        """Record the answer to a request that was applied."""
        at = self.now()
        self.longest_gap = max(self.longest_gap, at - self.last_answer)
        self.last_answer = at
        self.counts["ok"] += 1
        self._write({"at": at, "id": id_, "ok": answer})

    def refused(self, id_: int, why: str) -> None:
        """Record that a request was not applied."""
        self.counts["refused"] += 1
        self._write({"at": self.now(), "id": id_, "refused": why})

    def unknown(self, id_: int, why: str) -> None:
        """Record that the outcome of a request is unknown."""
        self.counts["unknown"] += 1
        self._write({"at": self.now(), "id": id_, "unknown": why})

    def flush(self) -> None:
        """Pass buffered lines to the operating system."""
        self._file.flush()


@dataclass(frozen=True, slots=True)
class Recorded:
    """A history read from a file.

    Args:
        records: its lines.
        ended: whether the run was completed.
        notes: remarks to print with the verdict.
    """

    records: list[Record]
    ended: bool
    notes: tuple[str, ...] = ()


def read_history(path: Path) -> Recorded:
    """Read a history. A truncated one is read as far as it goes.

    Raises:
        UserError: the file cannot be read, or is not a history.
    """
    try:
        file = path.open("rb")
    except OSError as failure:
        raise UserError(f"the history {path} cannot be read: {failure.strerror}") from failure
    records: list[Record] = []
    notes = []
    with file:
        for number, line in enumerate(file, 1):
            if not line.endswith(b"\n"):
                notes.append(f"the last line, number {number}, is incomplete, and was ignored")
                break
            records.append(_record(path, number, line))
    first = records[0] if records else {}
    if first.get("event") != "torment":
        raise UserError(f"{path} is not a history from `synod torment`. Nothing was checked.")
    if first.get("format") != FORMAT:
        raise UserError(
            f"{path} has the format {first.get('format')}, but this version reads {FORMAT}. Nothing was checked. "
            "Use the version that wrote it."
        )
    ended = records[-1].get("event") == "end"
    if not ended:
        notes.append("the run was not completed: the history is checked as far as it goes")
    return Recorded(records, ended, tuple(notes))


def _record(path: Path, number: int, line: bytes) -> Record:
    try:
        record: Record = json.loads(line)
        sound = isinstance(record, dict) and isinstance(record["at"], int) and ("event" in record or "id" in record)
    except ValueError, KeyError:
        sound = False
    if not sound:
        raise UserError(f"{path}: line {number} is not a valid history record. Nothing was checked.")
    return record

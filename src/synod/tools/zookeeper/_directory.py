"""Recovers the state of a stopped ZooKeeper server: its newest snapshot, and the logged transactions after it.

A snapshot is named after the last transaction that it certainly contains, and a log after its first transaction. A zxid
is an epoch and a counter of 32 bits each. Each leader starts a new epoch, and counts from 1.

An import that lacks transactions would look healthy, and hand out sequence numbers again. So the result is checked in
every way that the files allow: the zxids have no gap, the log reaches the end of the fuzzy snapshot, and the state has
the digest that ZooKeeper logged with its last transaction.

The import is therefore stricter than ZooKeeper:

    situation                               ZooKeeper               the import
    --------------------------------------  ----------------------  ------------------------------------------------
    the newest snapshot is damaged          uses an older one       refuses until the operator moves the file away
    the zxids have a gap                    replays what it has     refuses
    the log ends before the fuzzy snapshot  serves the mixed state  refuses
    the digest differs                      logs a message          refuses without `--ignore-digest`
    a record lacks its end marker           ends the log there      does so only if just zeros follow, and the record
                                                                    hides no complete one

Only the last transaction's digest is compared, since only the final state is imported. The digest is the only evidence
that the end of an epoch is missing. Nothing shows that the very last records are missing, so the operator compares the
zxid with the leader's.
"""

import contextlib
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from synod.base import Corruption, UserError
from synod.runtime.paths import is_directory, is_regular_file

from ._database import DIGEST_VERSION, ROOT, Database, parent_of
from ._fields import damaged, shown
from ._log import Torn, Transaction, apply, read_log
from ._snapshot import empty_snapshot, read_snapshot

COUNTER_BITS: Final = 32
ZXID_MAX: Final = 1 << 61
"""Upper bound for an imported zxid, which leaves a cell enough zxids of its own."""

_SNAPSHOT: Final = re.compile(r"snapshot\.([0-9a-f]{1,16})(?:\.gz|\.snappy)?")
_LOG: Final = re.compile(r"log\.([0-9a-f]{1,16})")
_OTHER: Final = re.compile(r"(?:accepted|current|updating)Epoch(?:\.tmp)?|snapshot\..*\.tmp|lost\+found|\..*")
"""Files without znodes. An unknown file is refused, since it may be a log that someone has renamed or compressed."""

_OTHER_SERVER: Final = "Import the directory of another server of the ensemble."


@dataclass(frozen=True, slots=True)
class Recovered:
    """The state of a ZooKeeper server, and where it came from.

    Attributes:
        database: the znodes and sessions.
        snapshot: the file that the replay started from.
        transactions: how many were replayed.
        zxid: of the last transaction.
        epoch: the highest that the server knew of. Clients see the first zxid of an epoch before its first transaction.
        is_digest_checked: whether the state was compared with ZooKeeper's digest.
        warnings: sentences for the operator.
    """

    database: Database
    snapshot: Path
    transactions: int
    zxid: int
    epoch: int
    is_digest_checked: bool
    warnings: list[str]


def read_directory(
    data_dir: Path, log_dir: Path | None = None, *, without_log: bool = False, check_digest: bool = True
) -> Recovered:
    """Read the files of a stopped server, without changing them.

    Args:
        data_dir: ZooKeeper's `dataDir`, or the `version-2` in it.
        log_dir: its `dataLogDir`, if it has one.
        without_log: accept that no transaction log reaches the snapshot.
        check_digest: refuse a state that differs from ZooKeeper's digest.

    Raises:
        UserError: a directory is wrong or unreadable, or the server is running.
        Corruption: a file is damaged, unknown or missing.
    """
    try:
        directories = [_versioned(one) for one in (data_dir, log_dir or data_dir)]
        before = _files_in(directories)
        snapshots, logs = _numbered(_SNAPSHOT, before), _numbered(_LOG, before)
        start = snapshots[-1] if snapshots else _start_without_snapshot(data_dir, logs)
        for path in before:
            if not any(name.fullmatch(path.name) for name in (_SNAPSHOT, _LOG, _OTHER)):
                raise Corruption(f"{damaged(str(path), 0, 'ZooKeeper has no file of this name')} Move the file away.")
        if not logs and not without_log:
            raise UserError(
                f"{log_dir or data_dir} has no transaction log, and a snapshot lacks the latest writes. Pass the "
                "dataLogDir of zoo.cfg as --log-dir. If only the snapshot is left, pass --without-log."
            )
        _refuse_open_logs([path for _, path in logs])
        try:
            return _recover(start, logs, _epoch_in(directories[0]), without_log=without_log, check_digest=check_digest)
        finally:  # a running server also explains an error
            if _files_in(directories) != before:
                raise UserError(f"the files in {data_dir} changed during the import. Stop ZooKeeper first.")
    except OSError as failure:
        raise UserError(f"{failure.filename or data_dir} cannot be read: {failure.strerror}.") from failure


def _start_without_snapshot(data_dir: Path, logs: list[tuple[int, Path]]) -> tuple[int, Path]:
    """Accept the whole history of a standalone server: ZooKeeper 3.4 may never have written a snapshot.

    The logs of an ensemble's member are refused, because transactions that are missing at the end of an epoch leave no gap.
    """
    if not logs:
        raise UserError(f"{data_dir} has no ZooKeeper snapshot. Specify the dataDir of zoo.cfg.")
    if logs[0][0] != 1 or logs[-1][0] >> COUNTER_BITS:
        raise UserError(
            f"{data_dir} has no ZooKeeper snapshot, and the transaction logs are not the whole history of a standalone "
            "server, which starts with log.1. If this is the dataLogDir of zoo.cfg, pass it as --log-dir, and specify "
            f"the dataDir. Otherwise the snapshot is missing. {_OTHER_SERVER}"
        )
    return 0, logs[0][1]


def _versioned(directory: Path) -> Path:
    return directory / "version-2" if is_directory(directory / "version-2") else directory


def _files_in(directories: list[Path]) -> dict[Path, tuple[int, int]]:
    """Return the size and the modification time of each file."""
    distinct = directories[:1] if directories[0].samefile(directories[1]) else directories
    stats = {path: path.stat() for directory in distinct for path in sorted(directory.iterdir())}
    return {path: (stat.st_size, stat.st_mtime_ns) for path, stat in stats.items()}


def _numbered(name: re.Pattern[str], files: dict[Path, tuple[int, int]]) -> list[tuple[int, Path]]:
    """Return the files of one kind, in the order of their zxids. Of two with the same zxid, a readable one is last."""
    found = [(int(match[1], 16), path) for path in files if (match := name.fullmatch(path.name))]
    found.sort(key=lambda one: (one[0], one[1].suffix != ".snappy"))
    for _, path in found:
        if not is_regular_file(path):  # reading a pipe or a device would never end
            raise damaged(str(path), 0, "this is not a regular file")
    return found


def _epoch_in(directory: Path) -> int:
    """Read the epoch of a member of an ensemble. A standalone server has none."""
    path = directory / "currentEpoch"
    if not is_regular_file(path):
        return 0
    with path.open("rb") as file:
        text = file.read(20).strip()
    if not text.isdigit() or int(text) << COUNTER_BITS >= ZXID_MAX:
        raise damaged(str(path), 0, "this is not a valid epoch")
    return int(text)


def _refuse_open_logs(logs: list[Path]) -> None:
    """Refuse the logs of a running server. ZooKeeper takes no lock, but Linux shows who has a file open."""
    by_name = {path.name: path for path in logs}
    for process in Path("/proc").glob("[0-9]*"):
        for descriptor, name in _open_files(process):
            with contextlib.suppress(OSError):  # it was closed meanwhile
                if name in by_name and descriptor.samefile(by_name[name]):
                    raise UserError(
                        f"ZooKeeper is still running: process {process.name} has {by_name[name]} open, and its later "
                        "writes would be lost. Stop ZooKeeper first. For a rehearsal, import a copy of the directory."
                    )


def _open_files(process: Path) -> list[tuple[Path, str]]:
    found = []
    with contextlib.suppress(OSError):  # the process has ended, or belongs to another user
        for descriptor in (process / "fd").iterdir():
            with contextlib.suppress(OSError):
                found.append((descriptor, os.path.basename(os.readlink(descriptor))))  # noqa: PTH115, PTH119 -- faster
    return found


def _recover(
    newest: tuple[int, Path], logs: list[tuple[int, Path]], epoch: int, *, without_log: bool, check_digest: bool
) -> Recovered:
    start, path = newest
    try:
        snapshot = empty_snapshot() if _LOG.fullmatch(path.name) else read_snapshot(path)
    except Corruption as damage:
        raise Corruption(
            f"{damage} {_OTHER_SERVER} Or move this file away, to start from an older snapshot and its logs."
        ) from damage
    database, zxid, replayed, logged = snapshot.database, start, 0, 0
    digest, digest_at = snapshot.digest if snapshot.end_zxid == start else None, (str(path), snapshot.digest_at)
    torn: Torn | None = None
    try:
        for record in _records(logs, start):
            if isinstance(record, Torn):
                torn = record
                continue
            torn, logged = None, record.zxid
            if record.zxid > start or replayed:
                _require_next(record, zxid)
                after = apply(record, database)
                if not record.is_rejected:
                    digest, digest_at = after, (record.file, record.at)
                zxid, replayed = record.zxid, replayed + 1
    except Corruption as damage:
        raise Corruption(f"{damage} {_OTHER_SERVER}") from damage
    if zxid >= ZXID_MAX:
        raise damaged(str(path), 0, f"the zxid {zxid:#x} is out of range")
    _require_complete(database, path, zxid=zxid, end_zxid=snapshot.end_zxid)
    is_checked = check_digest and digest is not None and digest.version == DIGEST_VERSION
    if is_checked and digest != database.digest():
        fault = f"ZooKeeper's digest at zxid {zxid:#x} does not match the znodes, so a log may be missing"
        raise Corruption(
            f"{damaged(*digest_at, fault)} {_OTHER_SERVER} If ZooKeeper itself logs digest mismatches, and you accept "
            "its data as it is, pass --ignore-digest."
        )
    warnings = []
    if torn is not None:
        warnings.append(
            f"{torn.file} ends with an incomplete record at offset {torn.at}, which was ignored. A crash leaves such "
            "a record, and so does an incomplete copy of the file."
        )
    if logged < start and start % (1 << COUNTER_BITS):
        if not without_log:
            raise UserError(
                f"no transaction log reaches {path}, so the writes after that snapshot may be missing. Pass the current "
                "dataLogDir of zoo.cfg as --log-dir. If there were no such writes, or only the snapshot is left, pass "
                "--without-log."
            )
        warnings.append(f"no transaction log reaches {path}, so all writes after that snapshot are missing, if any.")
    return Recovered(database, path, replayed, zxid, max(epoch, zxid >> COUNTER_BITS), is_checked, warnings)


def _records(logs: list[tuple[int, Path]], start: int) -> Iterator[Transaction | Torn]:
    """Yield the records of the log that contains the zxid `start`, and of all later logs."""
    first = max((zxid for zxid, _ in logs if zxid <= start), default=0)
    for zxid, path in logs:
        if zxid >= first:
            records = read_log(path)
            yield next(records, Torn(str(path), 0))  # ZooKeeper creates a log only when it has a record to write
            yield from records


def _require_next(transaction: Transaction, last: int) -> None:
    epoch, counter = divmod(transaction.zxid, 1 << COUNTER_BITS)
    if transaction.zxid != last + 1 and not (epoch > last >> COUNTER_BITS and counter == 1):
        raise damaged(
            transaction.file,
            transaction.at,
            f"zxid {transaction.zxid:#x} follows zxid {last:#x}, so a log is missing or belongs to another server",
        )


def _require_complete(database: Database, snapshot: Path, *, zxid: int, end_zxid: int) -> None:
    """Refuse a state that is still fuzzy after the replay."""
    nodes = database.nodes
    reached = max((max(node.mzxid, node.pzxid) for node in nodes.values()), default=0)
    broken = next((path for path, node in nodes.items() if node.acl is None or parent_of(path) not in nodes), None)
    if max(reached, end_zxid) > zxid:
        fault = f"it has changes up to zxid {max(reached, end_zxid):#x}, but the logs end at zxid {zxid:#x}"
    elif broken is not None or ROOT not in nodes:
        fault = f"after the replay of the logs, {shown(broken or ROOT)} lacks its parent or its ACL"
    else:
        return
    raise Corruption(f"{damaged(str(snapshot), 0, fault)} A log is missing: check --log-dir. {_OTHER_SERVER}")

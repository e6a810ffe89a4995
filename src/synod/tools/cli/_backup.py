"""`synod backup` writes the state of a cell to one file; `synod verify` checks a backup or a data directory."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

from synod._platform import sync_data, sync_file
from synod.base import Corruption, NotApplied, OutcomeUnknown, UserError, counted
from synod.tools.processes import REQUEST_ERRORS, AdminClient

from ._operator import REFUSALS, Deadline, Found, RefusedByCell, connected, find_replicas
from ._output import DONE, REFUSED, print_error, print_json
from ._run import raise_on_signals

if TYPE_CHECKING:
    from synod.core.storage import BackupReader
    from synod.core.tree import Summary

PART_BYTES: Final = 1 << 20

FIND_S: Final = 10.0
"""Longest wait for a replica that serves, longer than a fail-over."""


class Damaged(NotApplied):
    """The backup is damaged. Definite: nothing was changed."""

    code = -9_001  # not a code of the protocol, and not -1, which means that no replica was reached


def make_backup(hosts: str, target: str, *, force: bool, timeout: float, as_json: bool) -> None:
    """Fetch a backup, check it, and then give it its final name.

    Raises:
        UserError: the file cannot be written, or exists already and `force` is off.
        NotApplied: the cell refused.
        OutcomeUnknown: the transfer broke off; no file was written.
        Damaged: the data was changed on the way.
    """
    path = Path(target)
    if path.is_dir():
        raise UserError(f"{path} is a directory; nothing was written: give the name of a file")
    if path.exists() and not force:
        raise UserError(f"{path} exists already, and was left as it is: give another name, or --force to replace it")
    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    replica = find_replicas(hosts, Deadline(min(timeout, FIND_S)))[-1]  # the latest follower
    try:
        with raise_on_signals():
            with _new_file(temporary) as fd:
                size = _fetch(replica, fd, timeout)
            with open_backup(str(temporary), called=f"what replica {replica.id} sent") as (reader, summary):
                header = reader.header
            os.replace(temporary, path)  # noqa: PTH105 -- as everywhere in storage
            _sync_directory(path.parent)
    finally:
        temporary.unlink(missing_ok=True)
    done = {
        "file": str(path),
        "replica": replica.id,
        "cell_id": header.cell_id.hex(),
        "slot": header.slot,
        "zxid": header.zxid,
        "znodes": header.znodes,
        "sessions": summary.sessions,
        "bytes": size,
        "digest": header.digest.hex(),
    }
    if as_json:
        print_json(done)
    else:
        print(
            f"{path}: {counted(header.znodes, 'znode')} at slot {header.slot} of the cell {header.cell_id.hex()}, {size:,} bytes, "
            f"digest {header.digest.hex()}"
        )


def _fetch(replica: Found, fd: int, timeout: float) -> int:
    """Request the backup and write each part as it arrives; return the size in bytes."""
    address = replica.http
    connection: AdminClient | None = None
    is_writing = False  # an OSError is then the disk's, and otherwise the connection's
    try:
        connection = connected(address, timeout, replica.tls)
        with _progress_line("the replica writes a snapshot ..."):
            answer = connection.stream("/operator/backup", {})
        if answer.status != 200:
            text = str(json.loads(answer.read()).get("error", f"HTTP status {answer.status}"))
            raise RefusedByCell(text) if answer.status in REFUSALS else OutcomeUnknown(f"{text}; there is no backup")
        promised, size, told_at = int(answer.headers["Content-Length"]), 0, 0.0
        while part := answer.read(PART_BYTES):
            done, is_writing = 0, True
            while done < len(part):  # a disk that becomes full takes some bytes, and only the next write fails
                done += os.write(fd, part[done:])
            # A replica's log may be on this disk: one sync of hundreds of megabytes at the end would delay its writes.
            sync_data(fd)
            is_writing = False
            size += len(part)
            if sys.stderr.isatty() and time.monotonic() - told_at > 0.1:
                told_at = time.monotonic()
                sys.stderr.write(f"\r\x1b[K{size / 1e6:,.0f} of {promised / 1e6:,.0f} MB")
    except REQUEST_ERRORS as failure:
        if is_writing:
            raise
        raise OutcomeUnknown(f"the replica at {address} broke off ({failure!r}); there is no backup") from failure
    finally:
        if connection is not None:
            connection.close()
        if sys.stderr.isatty():
            sys.stderr.write("\r\x1b[K")
    if size != promised:
        raise OutcomeUnknown(f"the replica at {address} broke off after {size:,} of {promised:,} bytes; no backup")
    return size


@contextlib.contextmanager
def _new_file(path: Path) -> Iterator[int]:
    """Open a new file, and sync it when the body has ended."""
    try:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except OSError as failure:
        raise UserError(f"{path.parent} cannot be written to: {failure.strerror}") from failure
    try:
        yield fd
        sync_file(fd)
    except OSError as failure:
        raise UserError(f"{path.parent} cannot hold the backup: {failure.strerror}") from failure
    finally:
        os.close(fd)


def _sync_directory(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(fd)
    finally:
        os.close(fd)


@contextlib.contextmanager
def _progress_line(text: str) -> Iterator[None]:
    """Show a line on the terminal while the body runs."""
    if sys.stderr.isatty():
        sys.stderr.write(text)
    yield
    if sys.stderr.isatty():
        sys.stderr.write("\r\x1b[K")


@contextlib.contextmanager
def open_backup(
    path: str, *, called: str | None = None, part: tuple[int, int] | None = None
) -> Iterator[tuple[BackupReader, Summary]]:
    """Open a backup that was read to its end and is undamaged; its chunks can be read again.

    Args:
        path: of the file.
        called: its name in messages, when the path means nothing to the user.
        part: offset and size of the backup, when the file holds more than the backup.

    Raises:
        UserError: it cannot be read, is not a backup, or comes from a newer version.
        Damaged: its contents were changed.
    """
    from synod.core.storage import BackupReader
    from synod.core.tree import UnknownCommand, summarize

    called = called or path
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as failure:
        raise UserError(f"{called} cannot be read: {failure.strerror}") from failure
    try:
        try:
            first, length = part or (0, os.fstat(fd).st_size)
            reader = BackupReader(lambda at, size: os.pread(fd, min(size, length - at), first + at), length, called)
            summary = summarize(reader.chunks())
        except UnknownCommand as newer:
            raise UserError(f"{called} was written by a newer synod: {newer}") from newer
        except Corruption as damage:
            text = str(damage)
            raise Damaged(text if called in text else f"{called}: {text}") from damage
        except OSError as failure:
            raise UserError(f"{called} cannot be read: {failure.strerror}") from failure
        if summary.digest != int.from_bytes(reader.header.digest, "big"):
            raise Damaged(f"{called}: the digest of its state is not the one that the cell agreed on")
        yield reader, summary
    finally:
        os.close(fd)


# -- checking -------------------------------------------------------------------------------------------------


def verify(path: str, *, as_json: bool) -> int:
    """Check a backup or a data directory without changing it; return the exit code.

    Raises:
        UserError: it is neither of them, or is in use.
    """
    if Path(path).is_dir():
        return _verify_directory(path, as_json=as_json)
    damage: list[str] = []
    facts: dict[str, object] = {"file": path}
    try:
        with open_backup(path) as (reader, summary):
            header = reader.header
            facts |= {
                "cell_id": header.cell_id.hex(),
                "slot": header.slot,
                "zxid": header.zxid,
                "znodes": header.znodes,
                "sessions": summary.sessions,
                "bytes": Path(path).stat().st_size,
                "digest": header.digest.hex(),
            }
            text = f"{counted(header.znodes, 'znode')} at slot {header.slot} of the cell {header.cell_id.hex()}"
    except Damaged as found:
        damage.append(str(found))
        text = ""
    return _verdict(path, facts, text, damage, as_json=as_json)


def _verify_directory(path: str, *, as_json: bool) -> int:
    from synod.core.storage import RealFileSystem, verify_directory
    from synod.core.tree import Summary, UnknownCommand, summarize

    directory = str(Path(path) / "data") if (Path(path) / "synod.toml").exists() else path
    try:
        found = verify_directory(RealFileSystem(read_only=True), directory, summarize)
    except UnknownCommand as newer:
        raise UserError(f"{directory} was written by a newer synod: {newer}") from newer
    facts: dict[str, object] = {"directory": directory}
    text = ""
    if found.identity is not None:
        snapshots: dict[int, dict[str, object]] = {}
        for slot, one in found.snapshots.items():
            assert isinstance(one, Summary)
            if not one.head.configuration:
                found.damage.append(f"{directory}: the snapshot of slot {slot} names no members")
            elif one.head.slot != slot:
                found.damage.append(f"{directory}: the snapshot of slot {slot} holds the state of slot {one.head.slot}")
            else:
                snapshots[slot] = {"znodes": one.znodes - 1, "digest": one.digest.to_bytes(16, "big").hex()}
        facts |= {
            "cell_id": found.identity.cell_id,
            "id": found.identity.replica_id,
            "segments": found.segments,
            "records": found.records,
            "slots": found.slots,
            "snapshots": snapshots,
        }
        text = (
            f"replica {found.identity.replica_id} of the cell {found.identity.cell_id}, {counted(found.records, 'record')} in "
            f"{counted(found.segments, 'log segment')}, "
            + (f"snapshots of the slots {', '.join(map(str, snapshots))}" if snapshots else "no snapshot")
        )
    return _verdict(directory, facts, text, found.damage, as_json=as_json)


def _verdict(path: str, facts: dict[str, object], text: str, damage: list[str], *, as_json: bool) -> int:
    if as_json:
        print_json(facts | {"sound": not damage, "damage": damage})
    elif not damage:
        print(f"sound: {path}: {text}")
    for sentence in damage:
        print_error(sentence)
    return REFUSED if damage else DONE

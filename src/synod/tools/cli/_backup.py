"""`synod backup`: download a snapshot of a running cell into one file, and verify the file."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

from synod._platform import sync_data, sync_file
from synod.base import OutcomeUnknown, UserError, counted
from synod.processes import REQUEST_ERRORS, AdminClient

from ._backup_file import open_backup
from ._interrupts import raise_on_signals
from ._operator import REFUSALS, Deadline, RefusedByCell, ReplicaEndpoint, connected, find_replicas
from ._options import Command, argument, cell_options, flag
from ._output import print_json

PART_BYTES: Final = 1 << 20

FIND_S: Final = 10.0
"""Longest wait for a replica that serves, longer than a fail-over."""


@click.command(cls=Command)
@argument("file", "FILE", "the file to write; it must not exist, unless you pass --force")
@flag("--force", about="replace FILE once the new backup is complete")
@cell_options(600.0)
def backup(file: str, force: bool, cell: str, as_json: bool, timeout: float) -> None:
    """Back up a running cell to a file.

    The backup contains every write that was acknowledged before the command started. A quorum of the replicas confirms
    its checksum.

    Example: synod backup --cell 127.0.0.1:2181,127.0.0.1:2182,127.0.0.1:2183 monday.synod
    """
    make_backup(cell, file, force=force, timeout=timeout, as_json=as_json)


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
        raise UserError(f"{path} is a directory. Nothing was written. Specify a file name.")
    if path.exists() and not force:
        raise UserError(
            f"{path} already exists and was not changed. Choose another name, or pass --force to replace it."
        )
    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    replica = find_replicas(hosts, Deadline(min(timeout, FIND_S)))[-1]  # the latest follower
    try:
        with raise_on_signals():
            with _new_file(temporary) as fd:
                size = _fetch(replica, fd, timeout)
            with open_backup(str(temporary), called=f"the backup from replica {replica.id}") as (reader, summary):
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


def _fetch(replica: ReplicaEndpoint, fd: int, timeout: float) -> int:
    """Request the backup and write each part as it arrives; return the size in bytes."""
    address = replica.http
    connection: AdminClient | None = None
    is_writing = False  # an OSError is then the disk's, and otherwise the connection's
    try:
        connection = connected(address, timeout, replica.tls)
        with _progress_line("waiting for the replica to write a snapshot ..."):
            answer = connection.stream("/operator/backup", {})
        if answer.status != 200:
            text = str(json.loads(answer.read()).get("error", f"HTTP status {answer.status}"))
            raise (
                RefusedByCell(text)
                if answer.status in REFUSALS
                else OutcomeUnknown(f"{text.rstrip('.')}. No backup was written.")
            )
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
        raise OutcomeUnknown(
            f"the download from the replica at {address} was interrupted ({failure!r}). No backup was written."
        ) from failure
    finally:
        if connection is not None:
            connection.close()
        if sys.stderr.isatty():
            sys.stderr.write("\r\x1b[K")
    if size != promised:
        raise OutcomeUnknown(
            f"the download from the replica at {address} was interrupted after {size:,} of {promised:,} bytes. No "
            "backup was written."
        )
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

"""Format the data directory of a new cell's replica with the state in a backup.

`synod serve --format` may import this module, so it must not import click.

Replicas that were restored from different backups reject each other. No client can resume a session of the old cell.
The state does not depend on the time of the restore. The first leader ends the TTLs that have passed since the backup.
"""

import ssl
import time
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final

from synod.base import ZXIDS_PER_MILLISECOND, UserError
from synod.certs import CertError, certificates_in, fingerprint_in, load, read_pem, replica_uri
from synod.tools.common import Report
lazy from synod.core.storage import (
    BackupHeader,
    BackupReader,
    Identity,
    RealFileSystem,
    begin_directory,
    new_disk_number,
)
lazy from synod.core.tree import Tree
lazy from synod.server import Config

from ._file import open_backup

CHUNK_BYTES: Final = 512 * 1024
"""Size of the pieces in which the first snapshot is written."""


def begin_replica(file: str, config: Config, *, warn: Report, part: tuple[int, int] | None = None) -> None:
    """Format the directory of one replica of a new cell, with the backup as its initial state.

    Args:
        file: of the backup.
        config: of the replica.
        warn: takes messages for the user.
        part: the position of the backup in the file; see `open_backup`.

    Raises:
        UserError: the file is not a backup, or the directory is not empty; nothing was changed.
        Damaged: the backup is damaged; nothing was changed.
    """
    with open_backup(file, part=part) as (reader, _):
        begin_from(reader, file, config)
        warn_of_repeated_tokens(file, reader.header, warn)


def begin_from(reader: BackupReader, file: str, config: Config) -> None:
    """Do the same with a backup that is open and checked."""
    header = reader.header
    by_bundle = "Run `synod restore FILE --bundle DIR` where you ran `synod init` to write a file for each machine"
    if config.cell_id == header.cell_id.hex():
        if _uses_a_secret(config):
            raise UserError(
                f"this secret is that of the cell in {file}, but a restored cell needs a new id. Nothing was changed. "
                "Use a new secret: run `synod secret --for-restore` once, and give the result to all machines."
            )
        how = "Run `synod format --new-cell` to get a new cell_id for its configs" if config.tls is None else by_bundle
        raise UserError(
            f"the config has the same cell_id as {file} ({config.cell_id}), but a restored cell needs a new id. {how}."
        )
    if config.tls is not None and replica_uri(config.cell_id, config.id) not in load(config.tls).names:
        raise CertError(
            f"{config.tls.cert} is not the certificate of replica {config.id} of the cell {config.cell_id}, so the "
            f"replica could not start. Nothing was changed. {by_bundle}, with its config, certificate and the "
            "backup."
        )
    check_clock(file, reader)
    configuration = replace(config.configuration, backup=header.digest.hex(), begins_at=header.slot)
    tree = Tree.restore(reader.chunks())
    tree.start_new_cell(configuration.encode())
    tree.begin_snapshot()

    def chunks() -> Iterator[bytes]:
        while (chunk := tree.snapshot_step(CHUNK_BYTES)) is not None:
            yield chunk

    identity = Identity(config.id, 1, configuration, new_disk_number())
    begin_directory(RealFileSystem(), config.data_dir, identity, header.slot, chunks())


def _uses_a_secret(config: Config) -> bool:
    """Whether the replica's certificate was derived from a secret, which only `--join` does."""
    if config.tls is None:
        return False
    load(config.tls)  # explains an unusable file
    return any(fingerprint_in(ssl.PEM_cert_to_DER_cert(one)) for one in certificates_in(read_pem(config.tls.cert).text))


def check_clock(file: str, reader: BackupReader) -> None:
    """Refuse a backup that is newer than this machine's time: zxids of the new cell begin with the present time.

    Raises:
        UserError: this machine's clock is behind.
    """
    taken_ms = reader.header.taken_ms
    if time.time() * 1000 < taken_ms:
        taken = datetime.fromtimestamp(taken_ms / 1000, UTC)
        raise UserError(
            f"{file} was made at {taken:%Y-%m-%d %H:%M} UTC, but this machine's clock shows an earlier time. "
            "Nothing was changed. Correct the clock: a new cell derives its zxids from the time, and must not "
            "reuse any."
        )


def warn_of_repeated_tokens(file: str, header: BackupHeader, warn: Report) -> None:
    """Warn if the zxids of the old cell are ahead of the clock: the new cell then only counts on from the backup.

    The restore is not refused, since that clock may have been years ahead, and the backup may be the only copy.
    """
    if header.zxid > time.time() * 1000 * ZXIDS_PER_MILLISECOND:
        warn(
            f"the cell in {file} was created while a clock was ahead, so the new cell will reissue the fencing "
            "tokens that were issued after the backup. Stop all clients of the old cell. Then, in your databases, "
            f"lower every stored token above {header.zxid} to that number."
        )

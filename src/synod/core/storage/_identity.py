"""The identity of a data directory: written once by `synod format`, checked at every start.

Ref: Chandra et al. 2007 s6.2 (a misspelled configuration silently lowered the fault tolerance of a cell).
"""

import json
import secrets
import zlib
from dataclasses import dataclass, field
from typing import Final

from synod.base import ConfigError, Configuration, DataDirError, ReplicaId

from ._files import FileSystem, join, read_all, write_atomically

FORMAT_VERSION: Final = 2
VETERAN_FORMAT: Final = 1
"""Has the same keys, but its disk may vote before the log names it: see `core/replica/_origin.py`. No new directory gets it."""
IDENTITY: Final = "identity.json"
LOCK: Final = "lock"
ROLLED_BACK: Final = "forgetful.json"

IF_LOST: Final = (
    "If this replica has run before, do not format it: mount its disk, or add it back with `synod member replace`"
)


class DamagedIdentity(DataDirError):
    """`identity.json` or another small file in the data directory is corrupted."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The cell and replica that a data directory belongs to.

    Args:
        configuration: the cell's configuration when the directory was formatted. Later changes are in the log.
        disk: a positive random number below 2**63 that distinguishes this directory from every other one.
        has_log: whether the directory has ever held a log. If so, a missing log means that votes were lost. A stored
            identity may lack this field.
        is_veteran: whether the directory has `VETERAN_FORMAT`.
    """

    replica_id: ReplicaId
    incarnation: int
    configuration: Configuration
    disk: int = 1
    has_log: bool = field(default=False, compare=False)
    is_veteran: bool = False

    @property
    def cell_id(self) -> str:
        """The cell's id, 32 hexadecimal digits."""
        return self.configuration.cell_id

    @property
    def needs_snapshot(self) -> bool:
        """Whether the directory started from a backup. Replicas that joined later got that state from their peers."""
        first = self.configuration
        return first.begins_at > 0 and first.holds(self.replica_id, self.incarnation)

    @property
    def began_alone(self) -> bool:
        """Whether the replica was the only member of its cell when the directory was formatted."""
        first = self.configuration
        return len(first.members) == 1 and first.holds(self.replica_id, self.incarnation)


def new_disk_number() -> int:
    """Draw the number of a new data directory."""
    return secrets.randbits(62) + 1


def format_directory(fs: FileSystem, directory: str, identity: Identity) -> None:
    """Write the identity of a new data directory.

    Raises:
        DataDirError: the directory has an identity already, or other files; nothing was changed.
    """
    require_empty(fs, directory)
    write_identity(fs, directory, identity)


def require_empty(fs: FileSystem, directory: str, leftover: str = "") -> None:
    """Make a directory if it does not exist, and check that it can be formatted.

    Temporary files of an interrupted attempt are ignored.

    Args:
        fs: the file system.
        directory: path of the directory.
        leftover: name of a file that an interrupted attempt may have finished; it is ignored, too.

    Raises:
        DataDirError: the directory has an identity already, or other files.
    """
    fs.make_dir(directory)
    names = [name for name in fs.list_dir(directory) if name not in ("synod.toml", "lost+found")]
    if IDENTITY in names:
        raise DataDirError(
            f"{directory} is already formatted. To format it again, first move its contents to another directory, and "
            "keep them until the cell works: they may be the newest copy of its data"
        )
    others = [name for name in names if not name.endswith(".tmp") and name != leftover]
    if others:
        raise DataDirError(
            f"{directory} is not empty (it contains {others[0]}). Only an empty directory can be formatted"
        )


def write_identity(fs: FileSystem, directory: str, identity: Identity) -> None:
    """Write `identity.json`: the last step of formatting, and again when the directory has its first log."""
    document: dict[str, object] = {
        "format": VETERAN_FORMAT if identity.is_veteran else FORMAT_VERSION,
        "replica_id": identity.replica_id,
        "incarnation": identity.incarnation,
        "disk": identity.disk,
        "configuration": identity.configuration.encode().decode(),
    }
    if identity.has_log:
        document["has_log"] = True
    write_atomically(fs, directory, IDENTITY, encode_checksummed(document))


def load_identity(fs: FileSystem, directory: str) -> Identity:
    """Read a directory's identity.

    Raises:
        DataDirError: the identity is missing, damaged, or written by a newer version.
    """
    path = join(directory, IDENTITY)
    if not fs.exists(path):
        raise DataDirError(
            f"{directory} is not formatted. For a new replica, run `synod format CONFIG` once. {IF_LOST}"
        )
    document = decode_checksummed(read_all(fs, path), path)
    version = document.get("format")
    if not isinstance(version, int) or version > FORMAT_VERSION:
        raise DataDirError(
            f"{directory} was written by a newer synod (format {version}; this version supports {FORMAT_VERSION}). "
            "Start the newer version"
        )
    try:
        configuration = Configuration.decode(str(document["configuration"]).encode())
        numbers = (int(str(document[key])) for key in ("replica_id", "incarnation", "disk"))
        replica_id, incarnation, disk = numbers
        has_log = document.get("has_log") is True
        return Identity(replica_id, incarnation, configuration, disk, has_log, version <= VETERAN_FORMAT)
    except (KeyError, ValueError, ConfigError) as broken:
        raise DamagedIdentity(f"{path} is corrupted: {broken}") from broken


def mark_rolled_back(fs: FileSystem, directory: str, why: str) -> None:
    """Mark a directory in which an older state was put back, so that no replica starts from it again.

    The next start might not notice by itself: that takes a peer that remembers the newer state.
    """
    write_atomically(fs, directory, ROLLED_BACK, encode_checksummed({"why": why}))


def require_not_rolled_back(fs: FileSystem, directory: str) -> None:
    """Check that the directory has no mark of `mark_rolled_back`.

    Raises:
        DataDirError: the directory is marked.
    """
    path = join(directory, ROLLED_BACK)
    if fs.exists(path):
        raise DataDirError(
            f"{directory} may have forgotten a vote: {decode_checksummed(read_all(fs, path), path).get('why')}"
        )


def encode_checksummed(document: dict[str, object]) -> bytes:
    """Encode a small file: one line of JSON, and its checksum."""
    text = json.dumps(document, sort_keys=True)
    return f"{text}\n{zlib.crc32(text.encode()):08x}\n".encode()


def decode_checksummed(data: bytes, path: str) -> dict[str, object]:
    """Decode a file that `encode_checksummed` has encoded.

    Raises:
        DamagedIdentity: the checksum or the content is wrong.
    """
    text, _, rest = data.partition(b"\n")
    if rest.strip() != f"{zlib.crc32(text):08x}".encode():
        raise DamagedIdentity(
            f"{path} is corrupted: its checksum does not match. Replace the replica with `synod member replace`"
        )
    document = json.loads(text)
    if not isinstance(document, dict):
        raise DamagedIdentity(f"{path} is corrupted: it does not contain a JSON object")
    return document

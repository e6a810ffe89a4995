"""The file that describes an edge site: `synod member add-edge` writes it, and `synod run --edge` reads it.

Its format is `synod-edge-site`, version 1; see docs/internals/formats.md. The checksum covers the values and not their
spelling, so the file survives other line endings and a byte order mark. It detects accidents, and is no signature.
"""

import hashlib
import json
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any, Final

from synod.base import ConfigError, format_toml, parse_toml
from synod.certs import read_secret

FORMAT: Final = "synod-edge-site"
VERSION: Final = 1

_NOTICE: Final = "# For `synod run --edge`. Keep this file secret: it gives access to all data of the cell.\n"


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteFile:
    """What a site needs in order to run its replica.

    Attributes:
        name: the site's name.
        chroot: the path below which its instances work; empty for the root.
        config: the replica's config from the leader, as TOML. The site replaces the keys for its addresses and files.
        ca: the authorities that the site trusts, as PEM.
        cert: the replica's certificate, which is also the login of the site's instances.
        key: the certificate's private key.
    """

    name: str
    chroot: str
    config: str
    ca: str
    cert: str
    key: str = field(repr=False)

    def text(self) -> str:
        """Return the contents of the file, which must get mode 0600. They are ASCII, even if the chroot is not."""
        document = {"format": FORMAT, "version": VERSION, **asdict(self)}
        text = format_toml({**document, "sha256": _checksum(document)})
        return _NOTICE + "".join(char if char.isascii() else f"\\U{ord(char):08x}" for char in text)

    @classmethod
    def read(cls, path: Path) -> SiteFile:
        """Read a file.

        Raises:
            UserError: it is missing, readable by all users, damaged, of a later version, or another kind of file.
        """
        text = read_secret(path)
        try:
            document = parse_toml(text)
        except ValueError:  # the parser's message could quote the key
            document = {}
        if FORMAT not in text:
            raise ConfigError(
                f"{path} is not the file of an edge site. Nothing was started. Pass the file that `synod member "
                "add-edge NAME` has written, as UTF-8."
            )
        checksum = document.pop("sha256", None)
        is_intact = checksum == _checksum(document)
        if is_intact and document.get("version") != VERSION:
            raise ConfigError(
                f"{path} has version {document.get('version')} of its format, but this release reads version "
                f"{VERSION}. Nothing was started. Upgrade synod on this machine."
            )
        values: dict[str, Any] = {each.name: document.get(each.name) for each in fields(cls)}
        if not is_intact or not all(isinstance(value, str) for value in values.values()):
            raise ConfigError(
                f"{path} is incomplete or was edited. Nothing was started. Copy the file to this machine again. To "
                "change a setting of the replica, pass --set KEY=VALUE."
            )
        return cls(**values)


def _checksum(document: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(document, sort_keys=True, separators=(",", ":"), default=str).encode()).hexdigest()

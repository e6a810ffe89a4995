"""What applications tell about their settings class, below the znode of the settings.

    instances/NAME  ephemeral: a `SettingsEntry`
    fields          the `StoredFields` of the instance that started last, and the fields that any instance has read

A shape is the table of `framework.settings._shape`, which is opaque here.
"""

import json
from collections.abc import Sequence
from typing import NamedTuple

from synod.formats import compact_json, list_of, number_of, objects_of, read_object, text_of


class SettingsEntry(NamedTuple):
    """A running instance.

    Attributes:
        name: of the process.
        fields: the names of the fields of its class.
        shape: of the class.
        version: of the settings that it uses.
        refused: why it does not use the latest version.
        environment: None in the empty entry that stands for an unreadable one.
        variables: the fields that its environment variables override.
    """

    name: str = ""
    fields: Sequence[str] = ()
    shape: object = None
    version: float = 0
    refused: str = ""
    environment: str | None = None
    variables: Sequence[str] = ()

    def encode(self) -> bytes:
        """Return the value of the znode."""
        return json.dumps(self._asdict(), ensure_ascii=False).encode()

    @classmethod
    def decode(cls, data: bytes) -> SettingsEntry:
        """Read the valid parts of an entry. Raise `ValueError` if it is not a JSON object."""
        entry = read_object(data)
        return cls(
            text_of(entry, "name"),
            tuple(map(str, list_of(entry, "fields"))),
            entry.get("shape"),
            number_of(entry.get("version"), 0),
            text_of(entry, "refused"),
            None if entry.get("environment") is None else str(entry["environment"]),
            tuple(map(str, list_of(entry, "variables"))),
        )


class FieldDescription(NamedTuple):
    """One field, described for people by `framework.settings._description`."""

    name: str = ""
    type: str = ""
    about: str = ""
    kind: str = ""
    default: str = ""


class StoredFields(NamedTuple):
    """A settings class, for the times when no instance runs. Without a shape, the znode belongs to the user.

    Attributes:
        plain: the fields that any class has ever read from the cell, or None if they are unknown. Releases up to
            0.11.0 have stored no such list.
    """

    shape: object = None
    description: Sequence[FieldDescription] = ()
    plain: frozenset[str] | None = None

    @staticmethod
    def encode(*, shape: object, description: object, plain: frozenset[str] | None = None) -> bytes:
        """Return the value of the znode."""
        known = {} if plain is None else {"plain": sorted(plain)}
        return compact_json({"shape": shape, "description": description, **known})

    @classmethod
    def decode(cls, data: bytes) -> StoredFields:
        """Read the znode. Any other value describes nothing."""
        try:
            stored = read_object(data)
        except ValueError:
            return cls()
        rows = objects_of(stored, "description")
        description = [FieldDescription(*(text_of(row, key) for key in FieldDescription._fields)) for row in rows]
        plain = frozenset(map(str, stored["plain"])) if isinstance(stored.get("plain"), list) else None
        return cls(stored.get("shape"), description, plain)

"""Which keys a service had at its latest start. These znodes are in the cell for either store.

/state/NAME/shapes  a JSON list such as ["/files/{path}", "/items/{}"]
/state/NAME/types   `KeyTypes`, as a JSON object
"""

import hashlib
import json
import re
from collections.abc import Collection, Iterable
from typing import NamedTuple

from synod.base import read_json
from synod.formats import list_of, read_object


def pattern_of(shapes: Collection[str]) -> re.Pattern[str]:
    """Return a pattern whose `fullmatch` accepts the keys that have one of these shapes."""
    regexes = (
        re.escape(re.sub(r"/\{path\}$", "{rest}", shape))  # a key has no trailing slash if that path is empty
        .replace(r"\{rest\}", "(?:/.*)?")
        .replace(r"\{path\}", ".*")
        .replace(r"\{\}", "[^/]+")
        for shape in shapes
    )
    return re.compile("|".join(regexes) or "(?!)", re.DOTALL)


def unescape_id(segment: str) -> str:
    """Return the text of an ID, given its segment in the key of a record."""
    return re.sub("%25(?=(?:25)*2F)", "%", segment.replace("%2F", "/")) if "%" in segment else segment


def encode_shapes(shapes: Iterable[str]) -> bytes:
    """Return the value of the znode `shapes`."""
    return json.dumps(sorted(shapes)).encode()


def decode_shapes(data: bytes) -> set[str]:
    """Read the znode `shapes`. Raise `ValueError` if it holds something else."""
    try:
        return set(map(str, read_json(data)))
    except TypeError:
        raise ValueError("expected a JSON list") from None


class KeyTypes(NamedTuple):
    """The types of the keys' parameters, against which the stored keys were last checked."""

    types: dict[str, list[list[str]]]  # by shape
    parsers: dict[str, str]  # a digest for each shape that has parsers
    path_functions: list[str]  # the shapes of the functions with a path parameter
    location_zxid: int  # every import and restore writes the location
    releases: tuple[str, ...] | None = None  # the `digest` of this start and of earlier ones; None if not stored

    @property
    def digest(self) -> str:
        """Identifies the shapes and their types."""
        facts = json.dumps([self.types, self.parsers, self.path_functions], sort_keys=True)
        return hashlib.blake2b(facts.encode(), digest_size=8).hexdigest()

    def encode(self) -> bytes:
        """Return the value of the znode."""
        return json.dumps({name: value for name, value in self._asdict().items() if value is not None}).encode()

    @classmethod
    def decode(cls, data: bytes) -> KeyTypes:
        """Read the znode. Raise `ValueError` if it holds something else."""
        fields = read_object(data)
        required = cls._fields[:4]
        if [type(fields.get(name)) for name in required] != [dict, dict, list, int]:
            raise ValueError("a field is missing or has another type")
        releases = None if fields.get("releases") is None else tuple(map(str, list_of(fields, "releases")))
        return cls(*(fields[name] for name in required))._replace(releases=releases)

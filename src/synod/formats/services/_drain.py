"""`/drains/SERVICE/INSTANCE`: an operator's request that an instance take no new requests."""

import json
from typing import Final, NamedTuple

from synod.formats import read_object, text_of

_CHARS_MAX: Final = 200


class DrainRequest(NamedTuple):
    """Who has drained an instance, why and when. The instance itself only checks that the znode exists."""

    by: str
    why: str
    at_ms: int

    def encode(self) -> bytes:
        """Return the value of the znode."""
        return json.dumps(self._asdict(), ensure_ascii=False).encode()

    @classmethod
    def decode(cls, data: bytes) -> DrainRequest:
        """Read a request. Raise `ValueError` if it is not a JSON object."""
        fields = read_object(data)
        by, why = (text_of(fields, key)[:_CHARS_MAX] for key in ("by", "why"))
        at_ms = fields.get("at_ms")
        return cls(by, why, at_ms if type(at_ms) is int else 0)

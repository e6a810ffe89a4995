"""The registry entry of an instance: an ephemeral znode below `/services/NAME/` with a JSON object.

    {"address": "http://10.0.0.7:8000", "weight": 100, "zone": "a", "registration": "5f0c..."}

Weight 0 means that the instance is draining. `registration` is a random id of the process that registered. Operators also
see `process`, `version` and `synod`. Unknown members are ignored, so that a later version can add some.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from synod.formats import compact_json, read_object, text_of


class RegistryEntry(NamedTuple):
    """An entry, possibly of another program. Operators also see the entries that callers cannot use.

    Attributes:
        address: None if the entry has none.
        weight: as it is stored, which need not be a number.
    """

    address: str | None
    weight: Any
    zone: str
    registration: str
    process: str
    version: str
    synod: str

    @staticmethod
    def encode(*, address: str, weight: int, zone: str, registration: str, about: Mapping[str, str]) -> bytes:
        """Return the value of the znode. `about` has the fields that only operators read."""
        return compact_json({"address": address, "weight": weight, "zone": zone, "registration": registration, **about})

    @classmethod
    def decode(cls, data: bytes) -> RegistryEntry:
        """Read an entry. Raise `ValueError` if it is not a JSON object."""
        fields = read_object(data, allow_nan=True)
        return cls(
            str(fields["address"]) if "address" in fields else None,
            fields.get("weight", 100),
            str(fields.get("zone", "")),
            *(text_of(fields, key) for key in ("registration", "process", "version", "synod")),
        )

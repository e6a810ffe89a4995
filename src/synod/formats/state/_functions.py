"""`/state/NAME/functions`: what the keyed functions of the latest start accept, and which pending calls they cannot run."""

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from synod.formats import number_of, objects_of, read_object, text_of

FUNCTIONS: Final = "functions"

ANY_FUNCTION: Final = "*"
"""A suspect that stands for calls of unknown origin: those stored before the first record, imported, or restored."""


class Signature(NamedTuple):
    """What one function accepts.

    Attributes:
        key: the shape of its key.
        accepts: a checksum for each parameter, field and type that a call may have.
        requires: a checksum for each parameter, field and constraint that a call must satisfy.
        secrets: the parameters and fields that have had a secret type in any release.
    """

    key: str
    accepts: frozenset[str]
    requires: frozenset[str]
    secrets: frozenset[str]

    def covers(self, old: Signature) -> bool:
        """Return whether every call that fits `old` certainly fits this signature."""
        return self.key == old.key and self.accepts >= old.accepts and self.requires <= old.requires


class Misfit(NamedTuple):
    """A pending call that the latest release cannot run as it was sent.

    Attributes:
        function: the name under which the call is stored.
        call: its ID.
        reason: what does not fit.
        old_key: the shape of the key for which it was sent, if only that has changed.
    """

    function: str
    call: str
    reason: str
    old_key: str = ""


class FunctionRecord(NamedTuple):
    """The value of the znode.

    Attributes:
        signatures: by function.
        suspects: the functions that may have pending calls that do not fit.
        misfits: one example for each function that is known to have such calls.
        location_zxid: every import and restore writes the location.
    """

    signatures: Mapping[str, Signature] = {}
    suspects: frozenset[str] = frozenset({ANY_FUNCTION})
    misfits: Sequence[Misfit] = ()
    location_zxid: int = 0

    def secrets_of(self, function: str) -> frozenset[str] | None:
        """Return the names of the secrets in a function's calls, or None if the types of those calls are unknown."""
        if function not in self.signatures or any(misfit.function == function for misfit in self.misfits):
            return None
        return self.signatures[function].secrets

    def encode(self) -> bytes:
        """Return the value of the znode."""
        signatures = [
            {
                "name": name,
                "key": key,
                "accepts": sorted(accepts),
                "requires": sorted(needs),
                "secrets": sorted(secrets),
            }
            for name, (key, accepts, needs, secrets) in self.signatures.items()
        ]
        misfits = [misfit._asdict() for misfit in self.misfits]
        fields = self._asdict() | {"signatures": signatures, "suspects": sorted(self.suspects), "misfits": misfits}
        return json.dumps(fields, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, data: bytes) -> FunctionRecord:
        """Read the znode. Raise `ValueError` if it holds something else."""
        fields = read_object(data)
        return cls(
            {
                text_of(each, "name"): Signature(
                    text_of(each, "key"), _texts(each, "accepts"), _texts(each, "requires"), _texts(each, "secrets")
                )
                for each in objects_of(fields, "signatures")
            },
            _texts(fields, "suspects"),
            tuple(Misfit(*(text_of(each, name) for name in Misfit._fields)) for each in objects_of(fields, "misfits")),
            int(number_of(fields.get("location_zxid"), 0)),
        )


def _texts(fields: dict[str, Any], name: str) -> frozenset[str]:
    if not isinstance(found := fields.get(name), list):
        raise ValueError(f"{name} is not a list")  # noqa: TRY004 -- what every decoder raises
    return frozenset(map(str, found))

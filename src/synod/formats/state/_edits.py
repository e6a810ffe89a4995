"""`/state/NAME/edit-ID`: an operator's change of some keys, on its way to a running instance and back.

version   value           written by
--------  --------------  -------------------------------------------------------
0         `EditRequest`   the operator's client, which also deletes the znode
1         nothing         the one instance that has taken the request
2         `EditOutcome`   that instance
"""

import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from synod.formats import compact_json, list_of, number_of, objects_of, read_object, text_of

EDIT_PREFIX: Final = "edit-"


def digest_of(state: bytes) -> str:
    """Return a digest that depends on a state's content, and not on its spelling. An absent key has the state `{}`."""
    try:
        state = json.dumps(json.loads(state), sort_keys=True).encode()
    except ValueError, RecursionError:
        state = b"damaged " + state
    return hashlib.blake2b(state, digest_size=16).hexdigest()


class KeyEdit(NamedTuple):
    """The change of one key.

    Attributes:
        seen: the digest of the state that the key must still have.
        state: the new state as JSON text; None deletes the key.
        expires_at: in seconds since 1970; None gives the key the lifetime that any write would give it.
    """

    key: str
    seen: str
    state: str | None
    expires_at: float | None = None


class EditRequest(NamedTuple):
    """Changes that one commit applies.

    Attributes:
        by: who asks, for the log.
        is_check: whether to check the changes without applying them.
        is_import: whether the states come from a file, which may have the fields of another release.
        is_comparison: whether only to find the keys that already have what would be stored.
    """

    edits: Sequence[KeyEdit]
    by: str
    is_check: bool = False
    is_import: bool = False
    is_comparison: bool = False

    def encode(self) -> bytes:
        """Return the value of the znode. It is UTF-8, because escapes in ASCII could make one record exceed a znode."""
        fields = self._asdict() | {"edits": [edit._asdict() for edit in self.edits]}
        return json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode("utf-8", "backslashreplace")

    @classmethod
    def decode(cls, data: bytes) -> EditRequest:
        """Read a request. Raise `ValueError` if the znode holds something else."""
        fields, edits = read_object(data), []
        for edit in objects_of(fields, "edits"):
            key, state = edit.get("key"), edit.get("state", False)
            if not isinstance(key, str) or not isinstance(state, str | None):
                raise ValueError("an edit needs a key and a state")  # noqa: TRY004 -- what every decoder raises
            edits.append(KeyEdit(key, text_of(edit, "seen"), state, number_of(edit.get("expires_at"), 0) or None))
        return cls(edits, text_of(fields, "by"), *(bool(fields.get(name)) for name in cls._fields[2:]))


class EditOutcome(NamedTuple):
    """An instance's response.

    Attributes:
        result: `done`; `changed`, `invalid` or `failed` if nothing was changed; or `unknown`.
        error: explains any result but `done`.
        warning: lines for the operator.
        claims: of a check: the keys that would take unique values, by the fields' names, a colon and a digest of the value.
        same: of a comparison: the keys that would not change.
        is_mismatch: whether an edit is invalid because a state does not fit its model.
    """

    result: str = "done"
    error: str = ""
    warning: str = ""
    claims: Mapping[str, str] = {}
    same: Sequence[str] = ()
    is_mismatch: bool = False

    def encode(self) -> bytes:
        """Return the value of the znode."""
        return compact_json(self._asdict())

    @classmethod
    def decode(cls, data: bytes) -> EditOutcome:
        """Read an outcome. Raise `ValueError` if it is not a JSON object."""
        fields = read_object(data)
        result, error, warning = (str(fields.get(name, "")) for name in cls._fields[:3])
        claims = found if isinstance(found := fields.get("claims"), dict) else {}
        return cls(
            result, error, warning, claims, [*map(str, list_of(fields, "same"))], fields.get("is_mismatch") is True
        )

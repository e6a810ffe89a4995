"""The secret of a cell that its machines form by themselves: its text, where it is found, and what follows from it.

    synod1-BASE32( made: 5 bytes | deadline: 5 bytes | 32 random bytes | checksum: 3 bytes )

Both times are seconds since 1970. The checksum is the start of the SHA-256 of the rest, and detects a secret that was
mistyped or cut off. Derived values are each an HMAC-SHA-512 of a label, keyed with the random bytes, so none of them reveals
the secret or another one. `_keyring` issues the certificates.

The key of the CA and the fingerprint depend only on the random bytes. The cell's id also depends on the times:

    cell id := lineage: 8 bytes, derived | made: 5 bytes | 3 bytes, derived from both times

So the same random bytes with a later time, which `Secret.for_restore` returns, are another cell with the same CA. Its id shows
every machine that this cell is the later one: see `is_superseded`.

No message of this module contains any part of a secret, or of a text that may be one.
"""

import base64
import hashlib
import hmac
import math
import os
import re
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Final, Self

from synod.base import CELL_ID_DIGITS, ConfigError

from ._files import read_secret

SECRET: Final = "SYNOD_SECRET"  # noqa: S105 -- the name of a variable
SECRET_FILE: Final = "SYNOD_SECRET_FILE"  # noqa: S105 -- likewise

NEW_CELL_WITHIN_S: Final = 7 * 86_400
"""The default time in which a new secret may create a cell: enough for a first deploy that waits for a review."""
CLOCK_SKEW_S: Final = 3_600
"""How far a machine's clock may be behind the clock that made the secret. A clock that is further behind may be wrong by
any amount, so it cannot tell whether the deadline has passed."""

_PREFIX: Final = "synod1-"
_TIME_BYTES: Final = 5
_RANDOM_BYTES: Final = 32
_CHECKSUM_BYTES: Final = 3
_LENGTH: Final = len(_PREFIX) + (2 * _TIME_BYTES + _RANDOM_BYTES + _CHECKSUM_BYTES) * 8 // 5
_LINEAGE: Final = slice(0, 16)
_MADE: Final = slice(16, 16 + 2 * _TIME_BYTES)
"""Parts of a cell's id, in hexadecimal digits."""
_NO_DEADLINE: Final = 256**_TIME_BYTES - 1
_FINGERPRINT_BYTES: Final = 4
_BETWEEN_SECRETS: Final = re.compile("[\\s,\"'\ufeff]+")
"""Separators, and what editors and env files leave around a value: line ends, quotes, and a byte-order mark."""


class Secret:
    """One secret. `str` and `repr` show only its fingerprint; `reveal` returns its text.

    Args:
        body: the two times and the random bytes. Use `new` or `parse` instead.

    Attributes:
        made: when the secret was made, in seconds since 1970.
        deadline: the time from which it no longer creates a cell; `math.inf` if it always does.
    """

    __slots__ = ("_body", "deadline", "made")

    def __init__(self, body: bytes) -> None:
        self._body = body
        self.made = int.from_bytes(body[:_TIME_BYTES])
        deadline = int.from_bytes(body[_TIME_BYTES : 2 * _TIME_BYTES])
        self.deadline: float = math.inf if deadline == _NO_DEADLINE else deadline

    @classmethod
    def new(cls, now: float, *, new_cell_within_s: float = NEW_CELL_WITHIN_S) -> Self:
        """Draw a secret.

        Args:
            now: the time, in seconds since 1970.
            new_cell_within_s: for how long the secret may create a cell; 0 is never, and `math.inf` is always.
        """
        return cls(_times(int(now), new_cell_within_s) + secrets.token_bytes(_RANDOM_BYTES))

    def for_restore(self, now: float, *, new_cell_within_s: float = NEW_CELL_WITHIN_S) -> Secret:
        """Return the secret of a cell that succeeds this one's: it has the same CA, another id, and a new deadline."""
        return Secret(_times(max(int(now), self.made + 1), new_cell_within_s) + self._body[-_RANDOM_BYTES:])

    @classmethod
    def parse(cls, text: str, source: str = SECRET) -> Self:
        """Read the text of one secret. `source` names it in messages.

        Raises:
            ConfigError: the text is not a complete secret.
        """
        if not text.startswith(_PREFIX):
            if re.match(r"synod\d+-", text):
                raise ConfigError(f"{source} was made by a later version of synod. Upgrade synod on this machine.")
            raise ConfigError(
                f"{source} does not begin with `{_PREFIX}`. It must be the output of `synod secret` and nothing else: "
                f"a password is not accepted. For the path of a file, use {SECRET_FILE}."
            )
        if len(text) != _LENGTH:
            raise ConfigError(
                f"{source} has {len(text)} characters, but a secret has {_LENGTH}. Copy the whole secret again, on one "
                "line. Separate several secrets with commas."
            )
        try:
            raw = base64.b32decode(text.removeprefix(_PREFIX), casefold=True)
        except ValueError:
            raw = b""
        secret = cls(raw[:-_CHECKSUM_BYTES])
        if secret.reveal() != text.lower():
            raise ConfigError(f"{source} has a wrong character, because its checksum does not match. Copy it again.")
        return secret

    def reveal(self) -> str:
        """Return the text of the secret, which must not reach a log or a command line."""
        checksum = hashlib.sha256(self._body).digest()[:_CHECKSUM_BYTES]
        return _PREFIX + base64.b32encode(self._body + checksum).decode().lower()

    def may_create_cell(self, now: float) -> bool:
        """Whether empty machines may create a cell at this time, in seconds since 1970."""
        if self.deadline == math.inf:
            return True
        return self.made < self.deadline and self.made - CLOCK_SKEW_S <= now < self.deadline

    @property
    def fingerprint(self) -> str:
        """Eight hexadecimal digits that tell the CAs of secrets apart in messages. They are public."""
        return self._derived(b"fingerprint")[:_FINGERPRINT_BYTES].hex()

    @property
    def variant(self) -> str:
        """Eight hexadecimal digits that tell apart the secrets with one fingerprint, which `for_restore` makes. They are public."""
        return self._derived(b"variant " + self._body[:-_RANDOM_BYTES])[:_FINGERPRINT_BYTES].hex()

    @property
    def cell_id(self) -> str:
        """The id of a cell that this secret creates. A cell keeps its id when its secret is rotated."""
        times = self._body[:-_RANDOM_BYTES]
        lineage, rest = self._derived(b"lineage").hex()[_LINEAGE], self._derived(b"cell id " + times).hex()
        return f"{lineage}{times[:_TIME_BYTES].hex()}{rest}"[:CELL_ID_DIGITS]

    @property
    def ca_seed(self) -> bytes:
        """The 64 bytes from which the private key of the CA follows."""
        return self._derived(b"ca key")

    def _derived(self, label: bytes) -> bytes:
        return hmac.digest(self._body[-_RANDOM_BYTES:], b"synod 1 " + label, "sha512")

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and hmac.compare_digest(self._body, other._body)

    def __hash__(self) -> int:
        return hash(self.fingerprint)

    def __repr__(self) -> str:
        return f"<secret with the fingerprint {self.fingerprint}>"


def _times(made: int, new_cell_within_s: float) -> bytes:
    deadline = math.ceil(min(made + new_cell_within_s, _NO_DEADLINE))
    return made.to_bytes(_TIME_BYTES) + deadline.to_bytes(_TIME_BYTES)


def is_older(cell_id: str, *, than: str) -> bool:
    """Whether the secret that created a cell was made before that of another cell."""
    return cell_id[_MADE] < than[_MADE]


def is_superseded(cell_id: str, *, by: str) -> bool:
    """Whether the secret behind the second id was made from the secret behind the first one, by `Secret.for_restore`."""
    return cell_id[_LINEAGE] == by[_LINEAGE] and is_older(cell_id, than=by)


def parse_secrets(text: str, source: str = SECRET) -> tuple[Secret, ...]:
    """Read one or more secrets, separated by commas or line ends, in their order and without duplicates.

    Raises:
        ConfigError: there is no secret, or one of them is not complete.
    """
    words = [word for word in _BETWEEN_SECRETS.split(text) if word]
    if not words:
        raise ConfigError(f"{source} is empty. If a template or a secret store should have filled it, check that.")
    names = [source, *(f"entry {number} of {source}" for number in range(2, len(words) + 1))]
    return tuple(dict.fromkeys(map(Secret.parse, words, names, strict=False)))


def secrets_in(variables: Mapping[str, str] = os.environ) -> tuple[Secret, ...]:
    """Return the secrets of `SYNOD_SECRET` or `SYNOD_SECRET_FILE`; none if both variables are unset or empty.

    Raises:
        ConfigError: both variables are set, the file cannot be used, or a secret is not complete.
    """
    text, named = variables.get(SECRET), variables.get(SECRET_FILE)
    if text and named:
        raise ConfigError(f"both {SECRET} and {SECRET_FILE} are set. Unset one of them.")
    if not named:
        return parse_secrets(text) if text else ()
    if _PREFIX in named and not os.access(named, os.F_OK):
        raise ConfigError(
            f"{SECRET_FILE} must be the path of an existing file, but it looks like a secret. Set {SECRET} instead."
        )
    source = f"the content of {named} ({SECRET_FILE})"
    return parse_secrets(read_secret(Path(named)), source)

"""Encrypts the records that no client has asked for, because read-only users and backups could read a login's cookie in them.

Such a record belongs to an idempotency key that synod has generated. That key is random, only the attempts of the write carry it,
and the store has just a hash of it. So the encryption key is derived from it. The request's fingerprint is encrypted too, because
it would let a reader test guesses of a password.

A sealed record is `_HEAD`, a nonce of 12 bytes, and the record in AES-GCM.
"""

import hashlib
from functools import cache
from typing import Final

lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from synod.framework.runs import GENERATED_KEY_PREFIX

_HEAD: Final = b'["sealed",502,[["synod-request","sealed"]]]\n'
_NONCE_BYTES: Final = 12


def sealed(record: bytes, idempotency_key: str) -> bytes:
    """Return a record as it is stored."""
    if not idempotency_key.startswith(GENERATED_KEY_PREFIX):
        return record
    key = _key_of(idempotency_key)
    nonce = hashlib.blake2b(record, key=key, digest_size=_NONCE_BYTES).digest()  # a write may store several records
    return _HEAD + nonce + _cipher()(key).encrypt(nonce, record, None)


def unsealed(stored: bytes, idempotency_key: str) -> bytes:
    """Return the record in a stored value."""
    if not stored.startswith(_HEAD):
        return stored
    start = len(_HEAD) + _NONCE_BYTES
    return _cipher()(_key_of(idempotency_key)).decrypt(stored[len(_HEAD) : start], stored[start:], None)


def _key_of(idempotency_key: str) -> bytes:
    return hashlib.blake2b(idempotency_key.encode(), digest_size=32, person=b"synod-record").digest()


@cache
def _cipher() -> type[AESGCM]:
    return AESGCM

"""Keys of requests that create something, such as `POST /orders`.

The new resource has no id yet, so the key is derived from the request. Retries with the same `Idempotency-Key` get the same
key and exclude each other, while different creations run in parallel.
"""

import hashlib
from typing import Final

CREATION_KEY: Final = "/.synod/new"
"""The prefix of every creation key. In the templates that callers read, it is the key of all routes that create."""


def creation_key(path: str, idempotency_key: str) -> str:
    """Return the key of a creation. Instances of all versions must compute the same key."""
    digest = hashlib.sha256(f"{path}\n{idempotency_key}".encode("utf-8", "surrogatepass"))
    return f"{CREATION_KEY}/{digest.hexdigest()[:32]}"


def is_creation_key(key: str) -> bool:
    """Return whether a key belongs to a single creation, so that only its retries use it again.

    Args:
        key: the key of a run, with or without the service's name in front.
    """
    return f"{key[key.find('/') :]}/".startswith(f"{CREATION_KEY}/")


def is_resource_key(key: str) -> bool:
    """Return whether the key of a run tells users what it writes to. An empty key, or that of a creation, does not."""
    return bool(key) and not f"{key}/".startswith(f"{CREATION_KEY}/")

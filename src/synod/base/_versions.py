"""The order of a znode's versions. The cell counts by this rule, and clients predict by it.

    0, 1, ... 2**31 - 1, -2**31, ... -3, -2, 0, 1, ...

So a negative version is an ordinary one, and only equality says anything about two versions. The core calls this module for
writes, so it is compiled.
"""

from typing import Final

_INT32_HALF: Final = 1 << 31


def next_version(version: int) -> int:
    """Return the version after one more write. It wraps at 32 bits, and skips -1, which means "any version" in a request."""
    following = version + 1
    if following == _INT32_HALF:
        return -_INT32_HALF
    return 0 if following == -1 else following

"""What `Service.changes` yields. Pickles name this module, so the class is not in `changes/_feed` with the feed."""

from typing import Any, NamedTuple


class StateChange(NamedTuple):
    """A key whose state differs from your copy, as `Service.changes` reports it.

    Example:
        ```python
        async for batch in app.changes("/players/"):
            for change in batch:
                print(change.key, change.state or "was deleted")
        ```

    Attributes:
        key: The key.
        state: Its latest state, which is `{}` if the key was deleted or has expired.
        etag: A hash of the state, to pass in `known`. It has no order, and is empty for a deleted key.
    """

    key: str
    state: dict[str, Any]
    etag: str

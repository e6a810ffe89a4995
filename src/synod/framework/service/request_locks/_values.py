"""How named nodes store the value of a write: as the key's state, `{"value": JSON}` or `{"bytes": BASE64}`.

`None` is the empty state. So writing `None` deletes a key, and a key that was never written reads as `None`.
"""

from __future__ import annotations

import base64
import json
from typing import Any

from synod.base import UserError
from synod.framework.state import encode


def state_for(key: str, request: object) -> dict[str, Any]:
    """Return the state that holds a copy of a write's value.

    Raises:
        UserError: the value is too large, or is neither JSON nor bytes.
    """
    if getattr(request, "body", None) is not None:
        raise UserError("a named node stores a request's `value`, and has no use for a `body`. Nothing was saved.")
    value = getattr(request, "value", None)
    if value is None:
        return {}
    is_binary = isinstance(value, bytes | bytearray | memoryview)
    state = {"bytes": base64.b64encode(bytes(value)).decode()} if is_binary else {"value": value}
    copy: dict[str, Any] = json.loads(encode(key, state))
    return copy


def value_in(state: dict[str, Any]) -> Any:  # noqa: ANN401 - what JSON can represent, or bytes
    """Return the value that a state holds. The state that a node function has saved for the key is returned whole."""
    if state.keys() == {"bytes"} and isinstance(state["bytes"], str):
        return base64.b64decode(state["bytes"])
    return state.get("value") if state.keys() <= {"value"} else state

"""The fast path of typed state: one pydantic model that holds exactly what is stored.

There are then no unknown fields or defaults to keep, and nothing to merge, so the model's JSON is the state. As soon
as a request needs more, the same object continues in a `ModelView`.
"""

from typing import Any

from synod.framework.conversion import NativeCodec, native_codec

from ._assignments import Assignments
from ._encoding import EMPTY, STATE_BYTES_MAX, decode, to_text


class NativeView:
    """One request's model of a key's state.

    Attributes:
        value: the model.
        state: the encoded state, as of the latest `flush`.
        assignments: those since then.
    """

    def __init__(self, codec: NativeCodec, value: object, *, state: bytes, dumped: bytes) -> None:
        self.value: Any = value
        self.state = state
        self.assignments = Assignments(value)
        self._codec = codec
        self._dumped = dumped  # differs from a loaded state at most in spelling, such as the order of the fields

    @classmethod
    def load(cls, model: type, state: bytes, data: dict[str, Any] | None) -> NativeView | None:
        """Return a view, or None if the class or the state needs a `ModelView`. `data` is the request's dict, if any."""
        if state == EMPTY or (codec := native_codec(model)) is None or not _is_untouched(data, state):
            return None
        value = codec.load(state)
        dumped = codec.dump(value)
        if dumped is None or (dumped != state and decode(dumped) != decode(state)):
            return None
        return cls(codec, value, state=state, dumped=dumped)

    def is_changed(self) -> bool | None:
        """Return whether the model has changed since the latest `flush`, or None if only a `ModelView` can tell."""
        dumped = self._codec.dump(self.value)
        return None if dumped is None else dumped != self._dumped

    def matches(self, data: dict[str, Any] | None) -> bool:
        """Whether the request's dict has no changes of its own."""
        return _is_untouched(data, self.state)

    def flush(self, data: dict[str, Any] | None) -> bool:
        """Write the model's changes to `state` and the dict. Return False, and change nothing, if that needs a `ModelView`."""
        if not self.matches(data) or (dumped := self._codec.dump(self.value)) is None:
            return False
        if dumped != self._dumped:
            if len(dumped) > STATE_BYTES_MAX or not self._codec.is_valid(dumped):
                return False
            self.state = self._dumped = dumped
            if data is not None:
                data.clear()
                data.update(decode(dumped))
        self.assignments.top_level.clear()
        return True


def _is_untouched(data: dict[str, Any] | None, state: bytes) -> bool:
    try:
        return data is None or to_text(data).encode() == state
    except TypeError, ValueError, RecursionError:
        return False

"""What callers and workers both use.

Start with the first two:

    `_frames`      the protocol
    `_decisions`   what a worker does in each phase of an exchange, and the rules against deadlock
    `_channel`     a connection that carries frames
    `_values`      the encoding of a request's value, and of a result
    `_types`       the conversion of other values, by a handler's annotations or by `returns=`
    `_lines`       who is served next, also under overload
    `_registry`    the znodes by which callers and operators find the workers
    `_invocation`  a running handler, which is also the caller of its nested requests
"""

lazy from ._channel import LARGE_BYTES, PAYLOAD_BYTES_MAX, Channel, Closed, Frame, Silent
lazy from ._decisions import GRACE_S, STEPS, Action, Event, Phase, is_last_resort, keep_slot_s, slot_wait_s
lazy from ._frames import (
    PROTOCOL_VERSION,
    RESULT_HEAD,
    REVISION,
    SILENT_S,
    TICK_S,
    Ancestor,
    CallerTooOld,
    Failure,
    Head,
    Hello,
    Kind,
    Reason,
    session_end_s,
)
lazy from ._invocation import Invocation, current_invocation
lazy from ._lines import DURATIONS_KEPT, UNLIMITED, Line, Patience, Slots
lazy from ._registry import Registry, RegistryNode
lazy from ._types import HandlerTypes, Refused, decode_typed, encode_converted, result_type
lazy from ._values import NotPlain, decode_value, encode_value

__all__ = [
    "DURATIONS_KEPT",
    "GRACE_S",
    "LARGE_BYTES",
    "PAYLOAD_BYTES_MAX",
    "PROTOCOL_VERSION",
    "RESULT_HEAD",
    "REVISION",
    "SILENT_S",
    "STEPS",
    "TICK_S",
    "UNLIMITED",
    "Action",
    "Ancestor",
    "CallerTooOld",
    "Channel",
    "Closed",
    "Event",
    "Failure",
    "Frame",
    "HandlerTypes",
    "Head",
    "Hello",
    "Invocation",
    "Kind",
    "Line",
    "NotPlain",
    "Patience",
    "Phase",
    "Reason",
    "Refused",
    "Registry",
    "RegistryNode",
    "Silent",
    "Slots",
    "current_invocation",
    "decode_typed",
    "decode_value",
    "encode_converted",
    "encode_value",
    "is_last_resort",
    "keep_slot_s",
    "result_type",
    "session_end_s",
    "slot_wait_s",
]

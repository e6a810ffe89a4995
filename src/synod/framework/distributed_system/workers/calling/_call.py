"""Checks and encodes one request for a handler. This runs in the caller's own thread or task, which knows the caller's locks."""

import dataclasses
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from synod.base import LockLost, UserError, hook
from synod.client._internal import SavePermit, permit_of_caller
from synod.framework._effects import before_effect
from synod.framework.conversion import MessageType
from synod.framework.distributed_system.locks import NO_FENCES, Locks, fences_of_caller
from synod.framework.distributed_system.nodes import check_request
from synod.framework.distributed_system.replicas import NO_VALUE
from synod.framework.distributed_system.requests import FOREVER_S, Request, RequestDeadline, RequestOutcome, fenced_off
from synod.framework.distributed_system.workers.common import (
    Head,
    Invocation,
    NotPlain,
    current_invocation,
    encode_converted,
    encode_value,
    result_type,
)
from synod.framework.key_locks import Key, key_bytes

_DEPTH_MAX: Final = 32
"""Of nested requests. Each level occupies a thread, so endless recursion must end early."""

_FIELDS: Final = frozenset({"type", "key", "value", "method", "path", "body"})

_HEAD_TEXT_MAX: Final = 64 << 10
"""Of the key, the method and the path together. Unlike the value, they are sent again in each attempt."""


class Call(NamedTuple):
    """A request that is ready to be sent.

    Attributes:
        timeout: the seconds that the caller waits; None is no limit.
        tries_once: whether the program's timeout is 0. The call then waits for the handler, but not for a slot or a lock.
        idempotent: whether the request may run a second time after its worker was lost. None allows that until it saves.
        permit: that the sender needs before it saves, and so does the handler on its behalf.
        parent: the run of the handler that sends the request, if a handler does.
        returns: the type of the result. With it, the outcome has the result's payload, for `typed_outcome`.
    """

    head: Head
    value: list[bytes]
    timeout: float | None
    tries_once: bool
    idempotent: bool | None
    permit: SavePermit | None
    parent: Invocation | None
    returns: MessageType | None


def prepare_call(
    request: object,
    locks: Locks,
    deadline: RequestDeadline,
    lock_wait_s: float,
    *,
    idempotent: bool | None,
    returns: object,
) -> Call | RequestOutcome:
    """Return the call, or the false outcome of a write whose caller has lost a lock.

    Raises:
        UserError: the request cannot be sent, or would wait for its own caller.
        LockLost: the caller of a read has lost a lock.
    """
    is_write, key = check_request(request)
    method, path = _checked_fields(request, key)
    if not isinstance(idempotent, bool | None):
        raise UserError(f"idempotent must be True, False or None, got {idempotent!r}")
    kind = None if returns is NO_VALUE else result_type(returns)
    fences = fences_of_caller(locks, [key])
    try:
        held = [] if fences is NO_FENCES else fences.for_handler(locks)
    except LockLost:
        if is_write:
            return fenced_off(key, fences)
        raise
    if is_write and key is not None:
        _refuse_own_key(key, locks, [held_key for held_key, _ in held])
    parent = current_invocation(locks)
    depth = 0 if parent is None else parent.head.depth + 1
    if depth > _DEPTH_MAX:
        raise UserError(f"requests may be nested {_DEPTH_MAX} handlers deep. This request was not applied.")
    trace = {} if hook.sink is None else dict(hook.sink.trace_headers())
    value, not_plain = getattr(request, "value", None), ""
    try:
        payload = encode_value(value, "the request's value")
    except NotPlain as error:
        payload, not_plain = encode_converted(value, error), str(error)
    if is_write:
        before_effect("a write through a DistributedSystem")
    head = Head(
        type="write" if is_write else "read",
        key=key,
        method=method,
        path=path,
        lock_wait_s=min(lock_wait_s, FOREVER_S),
        keep_slot_s=0.0,
        fences=held,
        depth=depth,
        trace=trace,
        not_plain=not_plain,
        ancestors=() if parent is None else parent.lineage(),
    )
    return Call(
        head,
        payload,
        timeout=None if deadline.tries_once else deadline.seconds,
        tries_once=deadline.tries_once,
        idempotent=False if is_write and idempotent is None else idempotent,
        permit=permit_of_caller(),
        parent=parent,
        returns=kind,
    )


def _refuse_own_key(key: Key, locks: Locks, fenced_keys: list[Key]) -> None:
    if locks.own(key) is not None or key_bytes(key) in map(key_bytes, fenced_keys):
        raise UserError(
            f"the handler of this request would wait forever for the lock on {key!r}, which its caller holds. The "
            "request was not applied. The worker locks the key itself, so send the request without holding that lock. "
            "In a handler, call your function directly."
        )


def _checked_fields(request: object, key: Key | None) -> tuple[str | None, str | None]:
    """Return the method and the path. Raise `UserError` if the request has a field that would not reach the handler."""
    lost = [] if request.__class__ is Request else [name for name in _field_names(request) if name not in _FIELDS]
    if getattr(request, "body", None) is not None:
        lost.append("body")
    if lost:
        raise UserError(
            f"a handler gets only a request's type, key, value, method and path, so it would not get {', '.join(lost)}. "
            "The request was not applied. Put your data into `value`, for example as a dict."
        )
    method, path = getattr(request, "method", None), getattr(request, "path", None)
    if not isinstance(method, str | None) or not isinstance(path, str | None):
        raise UserError("a request's method and path must be strings. The request was not applied.")
    key_text = key if key is None or isinstance(key, str) else key_bytes(key)
    if len(key_text or "") + len(method or "") + len(path or "") > _HEAD_TEXT_MAX:
        raise UserError(
            f"a request's key, method and path may have {_HEAD_TEXT_MAX:,} characters together. The request was not "
            "applied. Put your data into `value`."
        )
    return method, path


def _field_names(request: object) -> list[str]:
    """Return the names of the fields of a dict, a dataclass, a named tuple or another object, without private attributes."""
    if isinstance(request, Mapping):
        return [str(name) for name in request]
    names: Iterable[str]
    if dataclasses.is_dataclass(request):
        names = [field.name for field in dataclasses.fields(request)]
    elif isinstance(request, tuple):
        names = getattr(request, "_fields", ())
    else:
        slots = [name for base in type(request).__mro__ for name in _slot_names(base) if hasattr(request, name)]
        names = [*getattr(request, "__dict__", ()), *slots]
    return [name for name in names if not name.startswith("_")]


def _slot_names(cls: type) -> Iterable[str]:
    slots = vars(cls).get("__slots__", ())
    return [slots] if isinstance(slots, str) else slots

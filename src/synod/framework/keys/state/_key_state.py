"""The state of one key during one request, and `synod.state()`, which returns it to the handler."""

from __future__ import annotations

import asyncio
import threading
from contextvars import ContextVar
from typing import Any, Final, TypeVar, overload

from synod.base import OutcomeUnknown, SynodError, UserError
from synod.formats.state import StoredCall
from synod.framework.shards import Run, is_creation_key, run_if_any
from synod.framework.state import unsaved
from synod.framework.state.commit import CALL_BYTES_MAX, CALLS_MAX, CallSender, Entry
from synod.framework.state.models import EMPTY, WorkingCopy

T = TypeVar("T")

_current: Final[ContextVar[tuple[KeyState | None, Run | None]]] = ContextVar("synod_state", default=(None, None))
"""The current state, and the run in which it was set. A function of another service may be called in this context."""

_sending: Final = threading.Lock()  # a thread may send while the event loop begins the last save


class KeyState:
    """One request's state of a key: saves the changes to its copy, together with the calls that it sends.

    A `with` makes it the state of its body, and of the tasks and threads that the body starts, until the body ends.

    Args:
        key: the key.
        loaded: the entry for a write, or only the encoded state for a read.
        sender: for a write that can send calls.
        is_delivery: whether the write is a stored call, which must be saved even without a change.

    Attributes:
        calls: those that were sent and are not saved yet.
        copy: the dict and the models that the handler reads and changes.
        is_saved: whether this request has stored anything.
        is_over: whether the request has ended, so that nothing can be saved any more.
        failure: why the latest `save` failed. Frameworks respond to the exception and may not pass it on.
    """

    __slots__ = (
        "_before",
        "_entry",
        "_is_delivery",
        "_is_renewing",
        "_sender",
        "_waiting",
        "calls",
        "copy",
        "failure",
        "is_over",
        "is_saved",
        "key",
    )

    def __init__(
        self, key: str, loaded: Entry | bytes, sender: CallSender | None = None, *, is_delivery: bool = False
    ) -> None:
        self.key = key
        self.calls: list[StoredCall] = []
        self._sender = sender
        self._is_delivery = is_delivery
        self.is_saved = False
        self.is_over = False
        self._is_renewing = False
        self.failure: SynodError | None = None
        self._entry = None if isinstance(loaded, bytes) else loaded
        stored = loaded if isinstance(loaded, bytes) else loaded.state
        self.copy = WorkingCopy(key, stored, can_save=self._entry is not None)
        self._waiting: list[asyncio.Future[None]] | None = None  # during a `save`, the later calls

    def __enter__(self) -> None:
        self._before = _current.set((self, run_if_any()))

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        _current.reset(self._before)
        self.is_over = True

    def renew(self) -> None:
        """Make the next save write the state even if it is unchanged, which restarts its time to live."""
        if self._entry is None:
            raise UserError(
                f"a read cannot renew the state of {self.key}. Call synod.renew_state() in a write that holds the key, "
                "or in a function with @app.writes(key=...)."
            )
        self.copy.note_used()
        self._is_renewing = self.copy.stored != EMPTY

    def send(self, delay_s: float, to: str, arguments: dict[str, Any]) -> None:
        """Add a call to the next save, or raise `UserError`."""
        if self._sender is None:
            raise _unsent(to, f'a read of {self.key}, or a request with busy="share", saves nothing')
        call = self._sender.new_call(self.key, delay_s, to, arguments)
        with _sending:
            size = sum([len(other.value) for other in self.calls], len(call.value))
            if len(self.calls) >= CALLS_MAX or size > CALL_BYTES_MAX:
                raise UserError(
                    f"one write can send {CALLS_MAX} calls with {CALL_BYTES_MAX:,} bytes in all, and this would be call "
                    f"{len(self.calls) + 1} with {size:,} bytes. The call was not sent. Pass IDs instead of large "
                    "values, or send one call that sends the rest."
                )
            self.calls.append(call)  # before the check, because `save` takes the lock only if there are calls
            if self.is_over or not self.can_send:
                self.calls.pop()
                raise _unsent(to, f"the request for {self.key} has already responded or ended")

    async def _save_with_calls(self, entry: Entry, state: bytes | None, response: bytes | None) -> None:
        assert self._sender is not None
        with _sending:
            calls = self.calls[:]
        if calls:
            await self._sender.prepare()
        await entry.save(state, response, calls)
        self._is_delivery = False
        del self.calls[: len(calls)]
        self._sender.add(calls)

    @property
    def can_send(self) -> bool:
        """Whether this is a write whose last save has not begun. Clear it before that save, or once there will be none."""
        return self.copy.can_save

    @can_send.setter
    def can_send(self, can_send: bool) -> None:
        self.copy.can_save = can_send

    @property
    def has_new_value(self) -> bool:
        """Whether the request has saved a state other than the one that it loaded."""
        return self._entry is not None and self.copy.stored != self._entry.state

    @property
    def is_changed(self) -> bool:
        """Whether the dict or a model differs from what is stored, or a renewal or a call is unsaved."""
        if self.calls:
            return True
        return self._is_renewing or self.copy.has_unsaved_value

    def check_unchanged(self) -> None:
        """Raise `UserError` if a request that cannot save has changed its copy."""
        if self.is_changed:
            raise unsaved(
                UserError,
                f"a read changed the state of {self.key}",
                "Change state only in a write that holds the key. To build a response from it, change a copy: "
                "copy.deepcopy(synod.state()).",
            )

    async def save(self, response: bytes | None = None, *, with_changes: bool = True, is_forced: bool = False) -> None:
        """Store the state if it has changed, together with a response if one is given.

        Args:
            response: for a retry of the request.
            with_changes: False stores only the response.
            is_forced: whether the entry has something of its own to save.

        Raises:
            UserError: the state is invalid, or this is a read and it has changed.
            NotApplied: nothing was saved.
            OutcomeUnknown: this save or an earlier one may have been applied.
        """
        while self._waiting is not None:  # an `asyncio.Lock` would cost every request seven calls
            self._waiting.append(asyncio.get_running_loop().create_future())
            await self._waiting[-1]
        if isinstance(self.failure, OutcomeUnknown):  # the stored version is unknown
            raise self.failure
        waiting = self._waiting = []
        try:
            if self._entry is None:
                self.check_unchanged()
            else:
                encoded, saved = self.copy.to_save() if with_changes else (self.copy.stored, None)
                is_written = encoded != self.copy.stored or (self._is_renewing and with_changes)
                has_calls = with_changes and (self._is_delivery or self.calls != [])
                if is_written or has_calls or is_forced or response is not None:
                    if has_calls:
                        await self._save_with_calls(self._entry, encoded if is_written else None, response)
                    else:
                        await self._entry.save(encoded if is_written else None, response)
                    self._is_renewing &= not is_written
                    self.is_saved = True
                if with_changes:
                    self.copy.note_saved(encoded, saved)
            self.failure = None
        except SynodError as error:
            self.failure = error
            raise
        except asyncio.CancelledError:
            self.failure = OutcomeUnknown(f"saving the state of {self.key} was canceled. It may have been saved.")
            raise
        finally:
            self._waiting = None
            for later in waiting:
                if not later.done():
                    later.set_result(None)


class _NoState:
    """The context manager of `without_state`. Many requests use it, and a generator would be slower."""

    __slots__ = ("_before",)

    def __enter__(self) -> None:
        self._before = _current.set((None, None))

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        _current.reset(self._before)


def without_state() -> _NoState:
    """Give the body of a `with` no state: a server may start a request in the context of an earlier request."""
    return _NoState()


@overload
def state() -> dict[str, Any]: ...
@overload
def state(model: type[T]) -> T: ...
def state(model: type[T] | None = None) -> T | dict[str, Any]:
    """Return the stored data of the current request's key. It is `{}` for a new key.

    In a write, change the dict in place. The changes are saved before the response is sent, unless the status is 400 or
    higher or the handler raises. An empty dict deletes the key. In a read, the dict is up to date at every instance,
    and changing it is an error. The same applies to a write with `busy="share"`.

    A raised redirect saves the changes. After another exception, those of your exception handler are discarded too. A
    stream saves before its first and its last byte. Changes in a background task, or after a dependency's `yield`, are
    discarded with a warning.

    The state is loaded before your handler starts, so this works in `async def` and `def` handlers alike.

    A read uses the key of the writes or keyed functions for the same resource: with `key="/items/{sku}"`,
    `GET /items/7/reviews` sees `/items/7`. If a write such as `POST /v2/items/{sku}/restock` declares the key,
    `GET /v2/items/7` and `GET /v2/items/7.json` see it. If keys are nested, the deepest key applies. A WebSocket, or a
    read that matches no key, has no state: use `Service.state_of` there. A task or thread that outlives its request
    must call a keyed function, because changes to a dict that it obtained earlier are neither saved nor detected.

    In the dict, a tuple comes back as a list, and an enum that derives from `str` or `int` as its value. Other types
    that JSON lacks, `nan`, infinity and dict keys that are not strings get a 500 that names their place.

    With a model:

    - A new key is stored once you change or assign a field, even to its default, or call `set_state`. To notice such
      an assignment, synod wraps the `__setattr__` of your class. `if synod.state()` checks whether the key exists, and
      `synod.state().clear()` deletes it.
    - A write saves a generated default, such as `uuid4`, if the key exists or the write creates it. Until then, the
      value differs at every load.
    - If you change one field through both the dict and a model, or through two models, call `synod.state` again
      before each change.
    - A pydantic model is fastest if its fields are strings, numbers, `Decimal`, `UUID`, dates, `datetime` without a
      named zone, enums, and optional values, lists, dicts and models of those, and if it declares all stored fields.
    - Every declared field is stored, including excluded fields, and a `SecretStr` in plain text. Computed fields and
      private attributes are not stored.
    - If the stored state or your change does not fit the class, nothing is saved, and the error names the key and the
      field. That includes a value that would come back as another type, such as a date in a plain `dict`, or an
      instance of a subclass of the annotated class.
    - Validators run at every load, so they must leave their own results unchanged, and must not depend on the time. A
      plain dataclass only warns about a violated constraint.
    - For a `datetime` in the field `due`, the name of its time zone is stored in `due.details`.
    - A loaded pydantic model does not remember which fields were set, so `exclude_unset` needs a dict.
    - Change list items in place, because a replaced item can lose the stored fields that its class does not declare.
    - To add a field, give it a default. To rename a pydantic field, keep its stored name as the first of its
      `AliasChoices`. Without that alias, the field shows its default.

    To change the stored name of a field too, first deploy a release that writes both names and reads the old one. Then
    deploy a release that reads the new name and falls back to the old one. Finally, copy the field in the remaining
    keys with `Service.states` and a keyed function, and remove the old name from your code.

    Example:
        ```python
        @api.post("/items/{sku}")
        def restock(sku: str, count: int):
            item = synod.state()
            item["stock"] = item.get("stock", 0) + count
            return item


        app = synod.Service("shop", api, key="/items/{sku}", state=True)
        ```

    Args:
        model: A pydantic model or a dataclass, to get the state as an object of that class. Change the object in
            place. A new key has the defaults of the class. Stored fields that the class does not declare are kept.

    Returns:
        A dict that may hold JSON data of up to 64 KiB, or the object. Every such call in one request returns the same one.

    Raises:
        UserError: The calling code is not handling a request with a key, the request has ended, its service or
            system has no `state=`, or the state does not fit the model.
    """
    copy = _current_state().copy
    return copy.data if model is None else copy.model(model)


def set_state(value: object) -> None:
    """Make an object the state of the current request's key, as if `synod.state(type(value))` had returned it.

    Use this to create a key whose model has required fields, or to change a frozen model. The object is saved like any
    other change. Stored fields that its class does not declare are kept.

    Example:
        ```python
        @api.put("/orders/{order_id}")
        def create(order_id: str, order: Order):
            if synod.state():
                raise HTTPException(409, "the order exists")
            synod.set_state(order)
        ```

    Args:
        value: An instance of a pydantic model or of a dataclass.

    Raises:
        UserError: The calling code has no state, or the object or the existing state does not fit the class.
    """
    _current_state().copy.replace(value)


def renew_state() -> None:
    """Restart the `state_ttl_s` of the current request's key, without changing its state.

    The renewal is saved like a change, so a rejected request renews nothing. A key without state stays absent.

    If a key expires while a request changes it, the write gets 503 and saves nothing, and a retry starts with `{}`. The
    cell deletes at most 1,000 expired znodes per second, but an expired key is empty even while its deletion is
    pending. Keys do not age during an outage of the cell.

    Example:
        ```python
        @api.put("/devices/{device}")
        def heartbeat(device: str):
            synod.state()["online"] = True
            synod.renew_state()
        ```

    Raises:
        UserError: The calling code has no state, or is handling a read.
    """
    _current_state().renew()


def state_of_write(service: str) -> KeyState | None:
    """Return the state of the calling code, if that is a write of this service that can still save."""
    current, run = _current.get()
    if current is None or run is None or run is not run_if_any() or run.service != service:
        return None
    return current if current.can_send and not current.is_over else None


def send_call(service: str, delay_s: float, to: str, arguments: dict[str, Any]) -> None:
    """Add a call of a service's function to the next save of the current request, or raise `UserError`."""
    current, run = _current.get()
    if current is None or run is None or run is not run_if_any():
        raise _unsent(to, f"this code is not in a write that holds a key, or the service {service} lacks state=True")
    if run.service != service:
        raise _unsent(to, f"the function belongs to the service {service}, and this write to {run.service}")
    if run.is_key_lost:
        run.check()
    current.send(delay_s, to, arguments)
    run.note_state_used()


def _unsent(to: str, reason: str) -> UserError:
    return UserError(
        f"the call of {to.partition('/')[0]} was not sent: {reason}. A call is saved with the state of a write, so send "
        "it in the write's handler or in a keyed function, or with tables in a function with @app.transaction. "
        "Elsewhere, await the function."
    )


def _current_state() -> KeyState:
    current, run = _current.get()
    if current is None or run is not run_if_any():
        raise UserError(
            "this code has no state. Pass state=True to synod.Service or DistributedSystem, and call synod.state() in "
            "a route that has a key (`synod routes` lists them). Elsewhere, read a key with `await app.state_of(key)`. "
            "In a test, call the Service itself, with the synod_cell fixture and an ASGI test client: Django's test "
            "client bypasses it."
        )
    if current.is_over:
        raise UserError(
            f"the request for {current.key} has ended, so this task or thread has no state. To change the state later, "
            "call a function with @app.writes(key=...). To read it, use `await app.state_of(key)`."
        )
    if is_creation_key(current.key):
        raise UserError(
            "a route without a key or with @synod.creates() has no state, because no later request has its key. Change "
            "a resource by awaiting a function with @app.writes(key=...), or with a request to its own path."
        )
    return current

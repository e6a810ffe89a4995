"""The state of one key during one request, and `synod.state()`, which returns it to the handler."""

from __future__ import annotations

import asyncio
import threading
from contextvars import ContextVar
from typing import Any, Final, TypeVar, cast, overload

from synod.base import OutcomeUnknown, SynodError, UserError
from synod.formats.state import StoredCall
from synod.framework.shards import Run, is_creation_key, run_if_any
from synod.framework.state import unsaved
from synod.framework.state.commit import CALL_BYTES_MAX, CALLS_MAX, CallSender, Entry
from synod.framework.state.models import EMPTY, ModelView, NativeView, check_model, decode, encode_and_copy, to_text

T = TypeVar("T")

_current: Final[ContextVar[tuple[KeyState | None, Run | None]]] = ContextVar("synod_state", default=(None, None))
"""The current state, and the run in which it was set. A function of another service may be called in this context."""

_sending: Final = threading.Lock()  # a thread may send while the event loop begins the last save


class KeyState:
    """One request's copy of a key's state.

    A `with` makes it the state of its body, and of the tasks and threads that the body starts, until the body ends.

    Args:
        key: the key.
        loaded: the entry for a write, or only the encoded state for a read.
        sender: for a write that can send calls.
        is_delivery: whether the write is a stored call, which must be saved even without a change.

    Attributes:
        calls: those that were sent and are not saved yet.
        can_send: clear this before the last save, or once there will be none.
        is_saved: whether this request has stored anything.
        is_over: whether the request has ended, so that nothing can be saved any more.
        failure: why the latest `save` failed. Frameworks respond to the exception and may not pass it on.
    """

    __slots__ = (
        "_before",
        "_data",
        "_entry",
        "_is_delivery",
        "_is_renewing",
        "_native",
        "_saved",
        "_sender",
        "_stored",
        "_views",
        "_waiting",
        "calls",
        "can_send",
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
        self.can_send = True
        self._sender = sender
        self._is_delivery = is_delivery
        self.is_saved = False
        self.is_over = False
        self._is_renewing = False
        self.failure: SynodError | None = None
        self._entry = None if isinstance(loaded, bytes) else loaded
        self._stored = loaded if isinstance(loaded, bytes) else loaded.state
        self._data: dict[str, Any] | None = None
        self._saved: dict[str, Any] | None = None  # a copy of what the latest `save` has stored
        self._views: dict[type, ModelView] = {}
        self._native: NativeView | None = None  # only while there is no other view
        self._waiting: list[asyncio.Future[None]] | None = None  # during a `save`, the later calls

    def __enter__(self) -> None:
        self._before = _current.set((self, run_if_any()))

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        _current.reset(self._before)
        self.is_over = True

    @property
    def data(self) -> dict[str, Any]:
        """The dict that the handler reads and changes."""
        if self._native is not None:
            self._flush_native()
        if self._data is None:
            self._data = decode(self._stored if self._native is None else self._native.state)
        if self._views:
            self._flush()
        return self._data

    def encoded(self) -> bytes:
        """Return the state with the request's changes so far."""
        return encode_and_copy(self.key, self.data)[0] if self.is_used else self._stored

    def to_save(self) -> bytes:
        """Return the state that `save` would store, which includes generated defaults."""
        return self._encode_models()[0] if self._views or self._native is not None else self.encoded()

    def model(self, model: type[T]) -> T:
        """Return the state as a model, with the request's changes so far."""
        check_model(model)
        if self._native is None and not self._views:
            self._native = NativeView.load(model, self._stored, self._data)
        elif self._native is not None and not (type(self._native.value) is model and self._native.matches(self._data)):
            self._leave_native()
        if self._native is not None:
            return cast("T", self._native.value)
        self._flush(skipped=model)  # its own changes may be unfinished
        if model in self._views:
            self._views[model].refresh()
        else:
            self._views[model] = ModelView.load(self.key, self.data, model, can_save=self.can_save)
        return cast("T", self._views[model].value)

    def replace(self, value: object) -> None:
        """Make an object the state's model."""
        model = type(value)
        check_model(model)
        if self.data:
            self.model(model)  # finds the unknown fields
            self._leave_native()
            view = self._views[model]
        else:
            view = ModelView(self.key, self.data, value, can_save=self.can_save)
        view.replace(value)
        self._views[model] = view

    def renew(self) -> None:
        """Make the next save write the state even if it is unchanged, which restarts its time to live."""
        if self._entry is None:
            raise UserError(
                f"a read cannot renew the state of {self.key}. Call synod.renew_state() in a write that holds the key, "
                "or in a function with @app.writes(key=...)."
            )
        if not self.is_used:
            self._data = decode(self._stored)
        self._is_renewing = self._stored != EMPTY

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
    def can_save(self) -> bool:
        """Whether this is a write whose last save has not begun."""
        return self._entry is not None and self.can_send

    def _flush_native(self) -> None:
        if self._native is not None and not self._native.flush(self._data):
            self._leave_native()

    def _leave_native(self) -> None:
        """Move the model of the fast path to a general view, with its changes and those of the dict."""
        if (native := self._native) is not None:
            view = ModelView.load(self.key, decode(native.state), type(native.value), can_save=self.can_save)
            if self._data is None:
                self._data = decode(native.state)
            view.resume(self._data, native.value, native.assignments.top_level)
            self._native, self._views = None, {type(native.value): view}

    def _encode_models(self) -> tuple[bytes, dict[str, Any] | None]:
        """Return the state to save for a request that has used a model, and on the general path a copy of the dict."""
        self._flush_native()
        if self._native is not None:
            return self._native.state, None
        data = self.data
        for view in self._views.values():
            view.save_defaults()
        return encode_and_copy(self.key, data)

    def _flush(self, skipped: type | None = None) -> None:
        """Write the changes of the models to the dict."""
        self._views = {model: view for model, view in self._views.items() if not view.is_deleted}
        for model, view in self._views.items():
            if model is not skipped:
                view.flush()

    @property
    def is_used(self) -> bool:
        """Whether the handler has asked for the state."""
        return self._data is not None or self._native is not None

    @property
    def has_new_value(self) -> bool:
        """Whether the request has saved a state other than the one that it loaded."""
        return self._entry is not None and self._stored != self._entry.state

    @property
    def is_changed(self) -> bool:
        """Whether the dict or a model differs from what is stored, or a renewal or a call is unsaved."""
        if self.calls:
            return True
        return self._is_renewing or self.has_unsaved_value

    @property
    def has_unsaved_value(self) -> bool:
        """Whether the dict or a model differs from what is stored."""
        if (native := self._native) is not None:
            if native.matches(self._data) and (is_changed := native.is_changed()) is not None:
                return is_changed or native.state != self._stored
            self._leave_native()
        if self._data is None:
            return False
        if self._views and any(view.has_unsaved_defaults or view.is_changed for view in self._views.values()):
            return True
        try:
            if self._data == self._saved:
                return False
            return to_text(self._data).encode() != self._stored and self._data != decode(self._stored)
        except (TypeError, ValueError, RecursionError):
            return True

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
                encoded, saved = self._stored, self._saved
                if with_changes and (self._views or self._native is not None):
                    encoded, saved = self._encode_models()
                elif with_changes and self._data is not None:
                    encoded, saved = encode_and_copy(self.key, self._data)
                is_written = encoded != self._stored or (self._is_renewing and with_changes)
                has_calls = with_changes and (self._is_delivery or self.calls != [])
                if is_written or has_calls or is_forced or response is not None:
                    if has_calls:
                        await self._save_with_calls(self._entry, encoded if is_written else None, response)
                    else:
                        await self._entry.save(encoded if is_written else None, response)
                    self._is_renewing &= not is_written
                    self.is_saved = True
                self._stored, self._saved = encoded, saved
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
    current = _current_state()
    return current.data if model is None else current.model(model)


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
    _current_state().replace(value)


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
    return current if current.can_save and not current.is_over else None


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

"""Converts values and results by annotation: `Request[T]`, a handler's return annotation, and `returns=T`.

A sender converts only what is not JSON data with bytes, so a loose annotation of a result changes nothing. A receiver that names a
type gets that type, also from plain data, or an error. `conversion._message` has the rules.

    what was sent      the receiver names a type  it names none
    -----------------  -------------------------  --------------------------------------------------------------
    plain data         converted and checked      arrives as it is
    a converted value  converted and checked      a handler refuses it. A caller gets its form, which is plain data
"""

# ruff: noqa: ANN401 -- a value can have any type

import functools
import inspect
import re
import typing
from annotationlib import Format, call_evaluate_function
from collections.abc import Callable
from types import NoneType, UnionType
from typing import Any, Final

from synod.base import UserError
from synod.framework.conversion import (
    JSON_OBJECTS,
    Message,
    MessageType,
    Mismatch,
    UnsupportedType,
    alternatives,
    message_of,
)
from synod.framework.distributed_system.requests import Request
from synod.runtime.annotations import resolved_annotation, signature_of

from ._values import NotPlain, decode_value, encode_json, encode_value, json_and_notes

_PLAIN_CLASSES: Final = (str, int, float, bytes, bytearray, memoryview, list, tuple, *JSON_OBJECTS)

_SUBSCRIPTED_NAME: Final = re.compile(r"([\w.]+)\[")


class Refused(Exception):
    """The value of a request does not fit the handler, which was not called."""


def encode_converted(value: object, not_plain: NotPlain) -> list[bytes]:
    """Return the payload for a request's value that `encode_value` has refused, or raise `UserError`."""
    try:
        return _encode(message_of(value, "value"), "the request's value")
    except Mismatch as error:
        raise UserError(f"{not_plain} It cannot be converted: {error}. The request was not applied.") from None


def result_type(returns: object) -> MessageType:
    """Return the type that `returns=` names, or raise `UserError`."""
    try:
        try:
            return _cached_result_type(returns)
        except TypeError:  # the metadata of `Annotated` need not be hashable
            return MessageType(returns, "result")
    except UnsupportedType as error:
        raise UserError(f"`returns` cannot be used: {error}. The request was not applied.") from None


@functools.lru_cache(maxsize=1024)
def _cached_result_type(returns: object) -> MessageType:
    return MessageType(returns, "result")


def decode_typed(payload: memoryview, kind: MessageType) -> Any:
    """Return the value of a payload as a type, or raise `Mismatch`."""
    text, notes = json_and_notes(payload)
    return kind.load(text, notes, functools.partial(decode_value, payload))


def _encode(message: Message, called: str) -> list[bytes]:
    if message.text is not None:
        return encode_json(message.text, called, message.notes)
    return encode_value(message.form, called, message.notes)


class HandlerTypes:
    """The annotations of one handler.

    Attributes:
        takes: the type of its value; None if it takes plain data as it is.

    Raises:
        UserError: an annotation names a type that no request or no result could have.
    """

    def __init__(self, handler: Callable[..., Any], name: str) -> None:
        self._name = name
        try:
            signature = signature_of(handler)
        except ValueError:  # a built-in function may have no signature
            signature = inspect.Signature()
        first = next((parameter.annotation for parameter in signature.parameters.values()), signature.empty)
        self._returns = resolved_annotation(handler, signature.return_annotation, include_extras=True)
        try:
            self.takes = self._type_of_value(handler, first)
            # A decorator may convert what the function inside returns.
            if not _may_be_plain(self._returns) and not hasattr(handler, "__wrapped__"):
                _ = self._gives
        except UnsupportedType as error:
            raise UserError(f"an annotation of the handler {name} cannot be used: {error}.") from None

    def _type_of_value(self, handler: Callable[..., Any], written: object) -> MessageType | None:
        annotation = resolved_annotation(handler, written, include_extras=True)
        if annotation is None and _has_typed_request(handler, written):
            raise UserError(
                f"the annotation {getattr(written, '__forward_arg__', written)} of the handler {self._name} cannot be "
                "resolved. Define or import its types at module level, outside `if TYPE_CHECKING:`, and before you "
                "open the system."
            )
        named = _value_types(annotation)
        kinds = [(kind.__bound__ or Any) if isinstance(kind, typing.TypeVar) else kind for kind in named]
        if not kinds or any(kind is Any or kind is object for kind in kinds):
            return None
        return MessageType(typing.Union[*kinds], "value")

    @functools.cached_property
    def _gives(self) -> MessageType:
        """A loose annotation is examined only if a result needs it, because that may import pydantic."""
        return MessageType(self._returns, "result")

    def convert(self, payload: memoryview, not_plain: str) -> Any:
        """Return a request's value as the handler's type, or raise `Refused`. `not_plain` is that field of the request's head."""
        if self.takes is None:
            raise Refused(
                f"{not_plain} For other types, annotate the handler {self._name}, as in "
                "`request: synod.Request[Order]`. It was not called."
            )
        try:
            return decode_typed(payload, self.takes)
        except Mismatch as error:
            raise Refused(
                f"the request does not fit the handler {self._name}, which was not called: {error}."
            ) from None

    def encode_converted(self, result: object, not_plain: NotPlain) -> list[bytes]:
        """Return the payload for a result that `encode_value` has refused, or raise `UserError`."""
        if self._returns is None or self._returns is Any:
            raise UserError(
                f"{not_plain} For other types, annotate the handler's result, as in `-> Receipt`, with types that are "
                "defined at module level."
            ) from None
        try:
            message = message_of(result, "result")
            self._gives.check(message)
        except Mismatch as error:
            raise UserError(f"{not_plain} It cannot be converted by the handler's annotation: {error}.") from None
        return _encode(message, "the handler's result")


def _value_types(annotation: Any, outer: tuple[object, ...] = ()) -> list[Any]:
    """Return the `T` of each `Request[T]` that an annotation allows. `alternatives` would drop the arguments of an alias."""
    origin, arguments = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
    if origin is Request:
        return list(arguments)
    if origin is UnionType or origin is typing.Annotated:
        options = arguments if origin is UnionType else arguments[:1]
        return [kind for option in options for kind in _value_types(option, outer)]
    if hasattr(origin, "__supertype__"):  # a `NewType`
        return _value_types(origin.__supertype__, outer)
    if not isinstance(origin, typing.TypeAliasType) or annotation in outer:  # an alias may contain itself
        return []
    aliased: Any = call_evaluate_function(origin.evaluate_value, Format.FORWARDREF)
    given = dict(zip(origin.__type_params__, arguments, strict=False))
    if isinstance(aliased, typing.TypeVar):
        aliased = given.get(aliased)
    elif given and (parameters := getattr(aliased, "__parameters__", ())):
        aliased = aliased[*(given.get(parameter, parameter) for parameter in parameters)]
    return _value_types(aliased, (*outer, annotation))


def _has_typed_request(handler: Callable[..., Any], written: object) -> bool:
    """Whether an annotation that cannot be resolved as a whole subscripts `Request`, under any name."""
    for name in _SUBSCRIPTED_NAME.findall(str(written)):
        generic = resolved_annotation(handler, name, include_extras=True)
        if name.rpartition(".")[2] == "Request" or generic is Request or _value_types(generic):
            return True
    return bool(_value_types(written))


def _may_be_plain(annotation: object, outer: tuple[object, ...] = ()) -> bool:
    """Whether plain data other than None can have a type. A handler with such a result may need no conversion."""
    if annotation in outer:  # an alias may contain itself
        return True
    options = [option for option in alternatives(annotation) if option is not NoneType]
    return not options or any(_option_may_be_plain(option, (*outer, annotation)) for option in options)


def _option_may_be_plain(option: object, outer: tuple[object, ...]) -> bool:
    cls = typing.get_origin(option) or option
    if cls is Any or not isinstance(cls, type) or typing.is_protocol(cls) or typing.is_typeddict(cls):
        return True
    if cls.__module__ in ("collections.abc", "numbers"):  # such as `Sized`, or the `Awaitable` of a wrapper
        return True
    if not any(issubclass(plain, cls) or issubclass(cls, plain) for plain in _PLAIN_CLASSES):
        return False
    return all(_may_be_plain(part, outer) for part in typing.get_args(option))

"""Builds a value of a given type from a message. The type is examined once, so that an unsupported one is refused early.

`_load` is made for stored data, which may be older than its type. So it ignores constraints, expired times and `extra="forbid"`. A
message is new input, and all of those hold for it. Its shape also says which member of a union was sent.
"""

# ruff: noqa: ANN401 -- a value can have any type

import contextlib
import dataclasses
import enum
import functools
import inspect
import json
import types
import typing
from collections import abc
from typing import Annotated, Any, Final

from synod.runtime.annotations import aliased_types, field_types, signature_of, with_arguments

from ._constraints import is_constraint
from ._dump import PLAIN, Mismatch, Place, UnsupportedType, are_plain, has_bytes, is_model
from ._fields import class_fields
from ._load import COLLECTIONS, MAPPINGS, SCALARS, annotations_of_parts, load_as, validators
from ._message_check import ArrivalCheck
from ._message_shape import PLAIN_KINDS, Shape, entry_shapes, item_shapes
from ._unions import Read, Search, Union, read_union

_QUALIFIERS: Final = (typing.Required, typing.NotRequired, typing.ReadOnly, typing.Final)

_OWN_PARSERS: Final = frozenset({"function-before", "function-wrap", "function-plain", "json"})
"""The types of pydantic's schemas that decide for themselves which input they take."""

_ADVICE: Final = (
    "Use plain data, a dataclass or a pydantic model. In a model, a field of another type needs a PlainSerializer and a "
    "PlainValidator"
)


class _NoMember(Mismatch):
    """No member of a union fits. Quoting the errors of inner unions whole would double the text at each level."""

    def __init__(self, errors: list[Mismatch]) -> None:
        reasons = (reason for error in errors for reason in getattr(error, "reasons", [str(error)]))
        self.reasons: list[str] = [*dict.fromkeys(reasons)][:3]
        super().__init__((), "; or ".join(self.reasons))


class Reader:
    """Reads the values of one type.

    Raises:
        UnsupportedType: no message can be converted to the type, or to one of its parts.
    """

    def __init__(self, annotation: object) -> None:
        self._class_names = _class_names(annotation, [])
        self.arrival = ArrivalCheck(self._class_names, is_complete=True)
        # Classes and aliases may contain themselves. The keys are the IDs of one and of its arguments, which need no hash.
        self._named: dict[tuple[int, ...], tuple[Read, object]] = {}
        try:
            self.read = self._plan(annotation, ())
        except RecursionError:  # as for a field of `Node[T]` that has the type `Node[list[T]]`
            raise _unsupported(annotation, ()) from None

    def _plan(self, kind: Any, where: Place) -> Read:
        origin, inner = typing.get_origin(kind) or kind, typing.get_args(kind)
        if kind is Any or kind is object:
            return lambda form, _shape, _place: form
        if origin in _QUALIFIERS and inner:
            return self._plan(inner[0], where)
        if origin is Annotated:
            return self._annotated(kind, where)
        if origin is types.UnionType:
            return self._union(inner, where)
        if isinstance(kind, typing.TypeVar):  # of a generic class without arguments
            return self._union(kind.__constraints__ or (kind.__bound__ or Any,), where)
        if not isinstance(kind, abc.Hashable) or isinstance(kind, str | typing.ForwardRef):
            raise _unsupported(kind, where)
        if hasattr(origin, "__pydantic_validator__"):
            return self._by_pydantic(kind, where)
        if kind is None or origin in SCALARS or origin is typing.Literal or isinstance(origin, enum.EnumType):
            return _scalar(types.NoneType if kind is None else kind)
        if origin in COLLECTIONS:
            return self._collection(origin, inner, where)
        if origin in MAPPINGS:
            return self._dict(origin, inner, where)
        if aliased_types(origin) or typing.is_typeddict(origin) or is_model(origin):
            if inner and (hasattr(origin, "__pydantic_config__") or _suits_pydantic(kind, ())):
                with contextlib.suppress(UnsupportedType):  # workers of 0.12.0 must give the same results
                    return self._by_pydantic(kind, where)
            return self._plan_once(kind, where)
        return self._by_pydantic(kind, where)

    def _plan_once(self, kind: Any, where: Place) -> Read:
        key = tuple(map(id, (typing.get_origin(kind) or kind, *typing.get_args(kind))))
        if key not in self._named:
            self._named[key] = lambda form, shape, place: self._named[key][0](form, shape, place), kind
            try:
                aliased = aliased_types(kind)
                self._named[key] = self._plan(aliased[0], where) if aliased else self._record(kind, where), kind
            except UnsupportedType:
                del self._named[key]
                raise
        return self._named[key][0]

    def _union(self, options: tuple[Any, ...], where: Place) -> Read:
        kinds = [option for option in options if option is not types.NoneType]
        members = [self._plan(kind, where) for kind in kinds]
        origins = [typing.get_origin(kind) or kind for kind in kinds]
        names = [origin.__name__ if isinstance(origin, type) else None for origin in origins]
        for_none = [_scalar(types.NoneType)] if len(members) < len(options) else members

        def candidates(form: Any, shape: Shape) -> list[Read]:
            if form is None:
                return for_none
            if shape is None or shape["is"] != "model":
                return members
            # Only its own class can take a model, if the union has that class.
            namesakes = [member for member, name in zip(members, names, strict=True) if name == shape["classes"][0]]
            return namesakes or members

        return functools.partial(read_union, Union(members, candidates, self._rank, _NoMember))

    def _rank(self, form: Any, shape: Shape, value: object, search: Search) -> tuple[object, ...]:
        """Prefer the member of a union that is unchanged, then the one of the sent class, and then the most similar one."""
        if shape is None or (shape["is"] in PLAIN_KINDS and "classes" not in shape):
            is_sent_class = type(value) is type(form)
        else:
            is_sent_class = type(value).__name__ == shape.get("classes", [shape["is"]])[0]
        try:
            ArrivalCheck(self._class_names, is_complete=False, verdicts=search.verdicts).check(form, shape, value, ())
        except Mismatch:
            is_unchanged = False
        else:
            is_unchanged = True
        search.verdicts[search.key(form, value)] = is_unchanged
        with contextlib.suppress(Mismatch):
            return is_unchanged, is_sent_class, search.closeness(value, form, keeps_bytes=True)
        return is_unchanged, is_sent_class, (False, 0)

    def _collection(self, origin: Any, inner: tuple[Any, ...], where: Place) -> Read:
        build = COLLECTIONS[origin]
        is_fixed = origin is tuple and bool(inner) and inner[-1] is not ...
        parts = [self._plan(kind, where) for kind in (inner if is_fixed else inner[:1] or (Any,))]
        exact = {kind for kind in PLAIN if not is_fixed and inner[:1] == (kind,)}

        def read(form: Any, shape: Shape, place: Place) -> Any:
            if type(form) is not list or (is_fixed and len(form) != len(parts)):
                raise _misfit(form, f"tuple of {len(parts)} items" if is_fixed else origin.__name__, place)
            if exact.issuperset(map(type, form)):  # such as an embedding
                return build(form)
            triples = enumerate(zip(parts if is_fixed else parts * len(form), form, item_shapes(shape), strict=False))
            items = [part(item, item_shape, (*place, index)) for index, (part, item, item_shape) in triples]
            try:
                return build(items)
            except TypeError:
                raise Mismatch(place, "these items cannot be the members of a set") from None

        return read

    def _dict(self, origin: Any, inner: tuple[Any, ...], where: Place) -> Read:
        if len(inner) not in (0, 2):
            raise _unsupported(types.GenericAlias(origin, inner), where)
        read_key, read_item = (self._plan(kind, where) for kind in inner or (Any, Any))

        def read(form: Any, shape: Shape, place: Place) -> Any:
            if type(form) is not dict:
                raise _misfit(form, "dict", place)
            shapes, entries = entry_shapes(form, shape), {}
            for (text, item), key_shape in zip(form.items(), item_shapes(shape and shape.get("keys")), strict=False):
                key = _read_key(read_key, text, key_shape, (*place, text))
                entries[key] = read_item(item, shapes.get(text), (*place, text))
            return MAPPINGS[origin](entries)

        return read

    def _record(self, annotation: Any, where: Place) -> Read:
        """Plan a dataclass or a typed dictionary."""
        kind = typing.get_origin(annotation) or annotation
        try:
            declared = field_types(kind, include_extras=True)
            hints = {name: with_arguments(hint, annotation) for name, hint in declared.items()}
        except (NameError, TypeError) as error:
            raise UnsupportedType(
                where,
                f"an annotation of {kind.__name__} cannot be resolved: {error}. Define or import its types at module "
                "level, outside `if TYPE_CHECKING:`",
            ) from None
        if typing.is_typeddict(kind):
            return self._typed_dict(annotation, hints, where)
        fields = dataclasses.fields(kind)
        if any(is_constraint(field.default) for field in fields):
            return self._by_pydantic(annotation, where)  # such as `count: int = Field(gt=0)`
        try:
            signature_of(kind).bind(**{field.name: None for field in fields if field.init})
        except TypeError as error:
            raise UnsupportedType(where, f"{kind.__name__} cannot be built from its fields: {error}") from None
        parts = [(field, self._plan(hints[field.name], (*where, field.name))) for field in fields]

        def read(form: Any, shape: Shape, place: Place) -> Any:
            if type(form) is not dict:
                raise _misfit(form, kind.__name__, place)
            shapes = entry_shapes(form, shape)
            arguments: dict[str, Any] = {}
            attributes: dict[str, Any] = {}
            for field, part in parts:
                name = field.name
                if name in form:
                    is_default = form[name] is None and field.default is None  # as in `due: date = None`
                    item = None if is_default else part(form[name], shapes.get(name), (*place, name))
                    (arguments if field.init else attributes)[name] = item
                elif field.init and field.default is field.default_factory is dataclasses.MISSING:
                    raise Mismatch((*place, name), "Field required")
            try:
                value = kind(**arguments)
            except Exception as error:  # noqa: BLE001 -- `__post_init__` may raise anything
                raise Mismatch(place, f"{type(error).__name__}: {error}") from None
            for name, item in attributes.items():
                object.__setattr__(value, name, item)
            return value

        return read

    def _typed_dict(self, annotation: Any, hints: dict[str, Any], where: Place) -> Read:
        kind = typing.get_origin(annotation) or annotation
        parts = {name: self._plan(hint, (*where, name)) for name, hint in hints.items()}
        required = [name for name, hint in hints.items() if _is_required(hint, default=name in kind.__required_keys__)]
        extra_items, is_closed = kind.__extra_items__, kind.__closed__
        read_extra = self._plan(
            Any if extra_items is typing.NoExtraItems else with_arguments(extra_items, annotation), where
        )

        def read(form: Any, shape: Shape, place: Place) -> Any:
            if type(form) is not dict:
                raise _misfit(form, kind.__name__, place)
            for name in required:
                if name not in form:
                    raise Mismatch((*place, name), "Field required")
            if is_closed and (extras := form.keys() - parts.keys()):
                raise Mismatch((*place, min(extras)[:100]), f"{kind.__name__} has no such key")
            shapes = entry_shapes(form, shape)
            return {
                name: parts.get(name, read_extra)(item, shapes.get(name), (*place, name)) for name, item in form.items()
            }

        return read

    def _annotated(self, kind: Any, where: Place) -> Read:
        """Read the inner type by our rules, which never take "5" for a number, and let pydantic apply the constraints."""
        inner, *metadata = typing.get_args(kind)
        if not any(is_constraint(item) or hasattr(item, "__get_pydantic_core_schema__") for item in metadata):
            return self._plan(inner, where)
        if _adapter(kind, where).core_schema["type"] in _OWN_PARSERS:
            return self._by_pydantic(kind, where)
        try:
            read_inner = self._plan(inner, where)
        except UnsupportedType:  # the annotation may teach pydantic that type
            return self._by_pydantic(kind, where)
        origin = typing.get_origin(inner)
        is_container = origin in COLLECTIONS or origin in MAPPINGS  # the validators of its items must not run twice
        validate = _adapter(Annotated[origin, *metadata] if is_container else kind, where).validate_python

        def read(form: Any, shape: Shape, place: Place) -> Any:
            value, faults = _validated(validate, read_inner(form, shape, place), place)
            if faults:
                raise _rejection(faults, place)
            return value

        return read

    def _by_pydantic(self, kind: Any, where: Place) -> Read:
        if not _is_readable(_adapter(kind, where).core_schema):
            raise _unsupported(kind, where)
        parse_text = validators.__wrapped__(kind)[0]  # an annotation need not be hashable
        parse_objects = validators.__wrapped__(kind, from_text=False, is_lax=False)[0]

        def read(form: Any, shape: Shape, place: Place) -> Any:
            if has_bytes(form):
                value, faults = _validated(parse_objects, exact_copy(form), place)
            else:  # a strict model takes the text of a date only from JSON
                value, faults = _validated(parse_text, json.dumps(form), place)
            converted: dict[str | None, object] = {}
            while faults and (more := self._rejected_parts(kind, form, shape, faults, done=converted)):
                converted |= more
                given = converted[None] if None in converted else exact_copy(form) | converted
                value, faults = _validated(parse_objects, given, place)
            if faults:
                raise _rejection(faults, place)
            return value

        return read

    def _rejected_parts(
        self, kind: Any, form: Any, shape: Shape, faults: list[Any], *, done: abc.Container[str | None]
    ) -> dict[str | None, object]:
        """Convert the fields that pydantic may have rejected only for their form, such as an enum of decimals."""
        rejected = {fault["loc"][0] for fault in faults if fault["loc"]}
        shapes = entry_shapes(form, shape) if isinstance(form, dict) else {}
        parts: dict[str | None, object] = {}
        for key, annotation in annotations_of_parts(kind, form).items():
            if key not in done and (key is None or key in rejected):
                with contextlib.suppress(Mismatch, TypeError):  # pydantic's own error remains
                    read = reader_of(annotation).read
                    parts[key] = read(form, shape, ()) if key is None else read(form[key], shapes.get(key), ())
        return parts


@functools.lru_cache(maxsize=1024)
def reader_of(annotation: object) -> Reader:
    """Return a reader that drops no field of a sender, or raise `UnsupportedType`."""
    return Reader(annotation)


def exact_copy(form: Any) -> Any:
    """Return a copy of a form that has only JSON's exact types and bytes, as a receiver gets it."""
    if isinstance(form, dict):
        return {str.__str__(key): exact_copy(item) for key, item in form.items()}
    if isinstance(form, list):
        return list(form) if are_plain(form) else [exact_copy(item) for item in form]
    if type(form) in PLAIN or isinstance(form, bytes):
        return form
    return str.__str__(form) if isinstance(form, str) else json.loads(json.dumps(form))


def _scalar(kind: Any) -> Read:
    is_bytes = kind is bytes or kind is bytearray

    def read(form: Any, _shape: Shape, place: Place) -> Any:
        if type(form) is kind:
            return form
        if not is_bytes:
            return load_as(form, kind, place)
        if type(form) is not bytes:
            raise _misfit(form, kind.__name__, place)
        return kind(form)

    return read


def _read_key(read: Read, text: str, shape: Shape, place: Place) -> Any:
    """A key is text, which may stand for bytes or for JSON. Without a shape, the text itself is preferred."""
    sent = "str" if shape is None else shape["is"]
    forms: list[Any] = [text.encode()] if sent == "bytes" else [text]
    with contextlib.suppress(ValueError):
        forms.insert(0 if sent == "json" else 1, json.loads(text))
    errors = []
    for form in forms:
        try:
            key = read(form, shape and shape.get("content", shape), place)
            hash(key)
        except Mismatch as error:
            errors.append(error)
        except TypeError:
            errors.append(Mismatch(place, "this key needs an annotation, as in dict[tuple[int, int], str]"))
        else:
            return key
    raise errors[0]


def _is_required(hint: object, *, default: bool) -> bool:
    """`__required_keys__` misses the qualifiers of an annotation that is written as text."""
    while (origin := typing.get_origin(hint)) in (Annotated, typing.ReadOnly):
        hint = typing.get_args(hint)[0]
    return origin is typing.Required or (default and origin is not typing.NotRequired)


def _suits_pydantic(kind: Any, outer: tuple[object, ...]) -> bool:
    """Whether pydantic reads a type well. It ignores the arguments of a base, and a tree of unions takes exponential time."""
    origin = typing.get_origin(kind) or kind
    if hasattr(origin, "__pydantic_validator__"):
        return True
    bases = {typing.get_origin(base) for base in getattr(origin, "__orig_bases__", ())}
    if origin in outer or bases - {None, typing.Generic}:
        return False
    parts = [*aliased_types(origin), *(field.annotation for field in class_fields(origin))]
    return all(_suits_pydantic(part, outer) for part in typing.get_args(kind)) and all(
        _suits_pydantic(part, (*outer, origin)) for part in parts
    )


def _class_names(kind: Any, seen: list[object]) -> set[str]:
    if any(kind is other for other in seen):
        return set()
    seen.append(kind)
    origin = typing.get_origin(kind) or kind
    parts = [*typing.get_args(kind), *aliased_types(origin), *(field.annotation for field in class_fields(origin))]
    own = {origin.__name__} if is_model(origin) or isinstance(origin, enum.EnumType) else set()
    return own.union(*(_class_names(part, seen) for part in parts))


def _adapter(kind: Any, where: Place) -> Any:
    try:
        import pydantic
    except ImportError:
        reason = (
            f"the type {inspect.formatannotation(kind)} needs pydantic, if it is supported. Run `pip install pydantic`"
        )
        raise UnsupportedType(where, reason) from None
    try:
        if hasattr(kind, "model_rebuild"):
            kind.model_rebuild(raise_errors=False)  # resolves forward references
        adapter = pydantic.TypeAdapter(kind)
        adapter.core_schema["type"]  # raises for a class that still has an undefined name
    except Exception as error:  # an annotation can be any object
        raise _unsupported(kind, where) from error
    return adapter


def _is_readable(schema: Any) -> bool:
    """Whether some JSON fits a core schema of pydantic. `arbitrary_types_allowed` permits fields that take only objects."""
    if isinstance(schema, list | tuple):
        return all(map(_is_readable, schema))
    if not isinstance(schema, dict):
        return True
    match schema.get("type"):
        case "is-instance" | "is-subclass" | "callable":
            return False
        case "union":
            return any(map(_is_readable, schema["choices"]))
        case str(name) if name in _OWN_PARSERS or name in ("default", "nullable"):
            return True
        case str():
            unused = ("python_schema", "strict_schema", "serialization", "metadata", "config", "definitions")
            return all(_is_readable(part) for name, part in schema.items() if name not in unused)
    return all(map(_is_readable, schema.values()))  # the fields of a class


def _validated(validate: abc.Callable[[Any], Any], given: object, place: Place) -> tuple[Any, list[Any]]:
    """Return a value, or pydantic's errors."""
    import pydantic

    try:
        return validate(given), []
    except pydantic.ValidationError as error:
        return None, error.errors()
    except Exception as error:  # noqa: BLE001 -- a validator may raise anything
        raise Mismatch(place, f"{type(error).__name__}: {error}") from None


def _rejection(faults: list[Any], place: Place) -> Mismatch:
    reasons = (str(Mismatch((*place, *fault["loc"]), fault["msg"])) for fault in faults[:3])
    return Mismatch((), "; ".join(reasons), suspects=(name for fault in faults for name in fault["loc"]))


def _misfit(form: object, wanted: str, place: Place) -> Mismatch:
    return Mismatch(place, f"this {type(form).__name__} is not a valid {wanted}")


def _unsupported(kind: object, where: Place) -> UnsupportedType:
    return UnsupportedType(where, f"the type {inspect.formatannotation(kind)} is not supported. {_ADVICE}")

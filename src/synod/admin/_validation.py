"""Checks a response against its model in `_status`, once, where the response arrives.

The document itself is never changed: unknown keys pass, and a missing field gets no default. A validation library would take
longer to import than most commands take to run.
"""

from types import UnionType
from typing import Any, NotRequired, Union, cast, get_args, get_origin, is_typeddict

from synod.base import printable
from synod.runtime.version import OLDEST_SUPPORTED, is_too_old

from ._status import ReplicaStatus


class ReplicaTooOld(ValueError):
    """A status comes from a release that this one does not work with."""


def validated_status(document: dict[str, Any]) -> ReplicaStatus:
    """Return parsed JSON as a status. Commands, dashboards and machines all read it here, so nothing else checks versions.

    Raises:
        ReplicaTooOld: the replica runs a release before `OLDEST_SUPPORTED`.
        ValueError: as for `validated`.
    """
    version = document.get("version")
    if isinstance(version, str) and is_too_old(version):
        raise ReplicaTooOld(
            f"the replica runs synod {printable(version)}, which is too old for this version. Upgrade the cell to "
            f"{OLDEST_SUPPORTED} first, with that version's commands, or stop all replicas before you upgrade them"
        )
    return validated(ReplicaStatus, document)


def validated[T](model: type[T], document: object) -> T:
    """Return parsed JSON as a document of this model.

    Raises:
        ValueError: a required field is missing, or a field has another type. The message names the field.
    """
    _check(model, document, "response")
    return cast("T", document)


def _check(annotation: Any, value: Any, path: str) -> None:  # noqa: ANN401 -- any annotation, and any JSON
    if type(value) is annotation or (annotation is float and type(value) is int):
        return
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is NotRequired:
        _check(arguments[0], value, path)
    elif origin in (Union, UnionType):
        present, _ = arguments  # the only unions are `X | None`
        if value is not None:
            _check(present, value, path)
    elif origin is list and isinstance(value, list):
        for index, item in enumerate(value):
            _check(arguments[0], item, f"{path}[{index}]")
    elif origin is dict and isinstance(value, dict):
        for key, item in value.items():
            _check(arguments[1], item, f"{path}[{key!r}]")
    elif is_typeddict(annotation) and isinstance(value, dict):
        for name, field in annotation.__annotations__.items():
            if name in value:
                _check(field, value[name], f"{path}.{name}")
            elif name in annotation.__required_keys__:
                raise ValueError(f"{path}.{name} is missing")
    else:
        raise ValueError(f"{path} has the unexpected type {type(value).__name__}")

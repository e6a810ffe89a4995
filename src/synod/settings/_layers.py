"""Which value of a field counts: the latter of these that has one.

1. the default in the code,
2. the cell,
3. the cell, for the environment of this process (`SYNOD_ENV`),
4. an environment variable of this process, such as `SHOP_DISCOUNT` for the field `discount` of /settings/shop.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from ._document import Version
from ._model import Invalid, Model

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Merged(Generic[T]):
    """The settings as they count in one process.

    Args:
        now: the user's object.
        sources: where each field's value comes from.
        version: the published version in it.
    """

    now: T
    sources: Mapping[str, str]
    version: int


def variable(path: str, name: str) -> str:
    """Return the environment variable that overrides a field."""
    return re.sub(r"\W", "_", f"{path.rpartition('/')[2]}_{name}").upper()


def merge(model: Model[T], path: str, version: Version, environment: str, environ: Mapping[str, str]) -> Merged[T]:
    """Put the layers on top of each other.

    Raises:
        Invalid: the class refuses the result.
    """
    values, sources = _layered(model, path, version, environment, environ)
    return Merged(model.make(values), sources, version.version)


def try_everywhere(
    model: Model[T], path: str, version: Version, before: Version, environment: str, environ: Mapping[str, str]
) -> Merged[T]:
    """Try a version before it is published: as this process would use it, and for each environment that it changes.

    A variable of this process does not count there, as other processes lack it; but for values that the cell does not have.

    Raises:
        Invalid: the class refuses the values for one of them, or the version has a secret.
    """
    merged = merge(model, path, version, environment, environ)
    own, _ = _layered(model, path, version, environment, environ)
    needed = {name: own[name] for name in model.required if name in own}
    for name in ("", *version.environments):
        values, known = version.published(name), before.published(name)
        if json.dumps(values, sort_keys=True) == json.dumps(known, sort_keys=True):  # for Python, true equals 1
            continue
        for secret in model.secret & values.keys():
            raise Invalid(
                f"{secret} is a secret, which the cell does not store: set it in the environment of each process, and reset it here"
            )
        try:
            model.make({**needed, **values})
        except Invalid as refusal:
            is_own_change = not name or version.environments[name] != before.environments.get(name)
            if is_own_change or model.takes({**needed, **known}):
                raise Invalid(f"{refusal} (for {name or 'processes without an environment'})") from refusal
            # It was wrong before: that must not keep others from being changed.
    return merged


def _layered(
    model: Model[T], path: str, version: Version, environment: str, environ: Mapping[str, str]
) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the values that count in a process, and where each field's value comes from."""
    values: dict[str, Any] = {}
    sources = dict.fromkeys(model.fields, "default")
    layers = (("cell", version.values), (f"cell, {environment}", version.environments.get(environment, {})))
    for source, layer in layers:
        for name, value in layer.items():
            if name in sources and name not in model.secret:
                values[name], sources[name] = value, source
    for name in model.fields:
        text = environ.get(variable(path, name))
        if text is not None:
            values[name], sources[name] = model.parse(name, text), f"variable {variable(path, name)}"
    return values, sources

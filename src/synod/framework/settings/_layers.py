"""Merges the sources of a field's value, of which the last one takes precedence.

1. the default in the code,
2. the cell,
3. the cell, for the environment of this process (`SYNOD_ENV`),
4. an environment variable of this process, such as `SHOP_DISCOUNT` for the field `discount` of /settings/shop.
"""

import json
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from synod.formats.settings import Version, paths

from ._errors import Invalid
from ._model import Model


@dataclass(frozen=True, slots=True)
class Merged[T]:
    """The effective settings of one process.

    Args:
        now: the user's object.
        sources: where each field's value comes from.
        version: the published version in it.
        values: the input from which `now` was made.
    """

    now: T
    sources: Mapping[str, str]
    version: int
    values: Mapping[str, Any]


def variable(path: str, name: str) -> str:
    """Return the environment variable that overrides a field."""
    return re.sub(r"\W", "_", f"{path.rpartition('/')[2]}_{name}").upper()


def ignored_variables[T](model: Model[T], path: str, environ: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the variables that seem to name a value inside a group, such as `SHOP_POOL__SIZE`, each with that group."""
    if model.reads_nested_variables:
        return
    used = {variable(path, name) for name in model.fields}
    for name in model.fields:
        groups = [node for node in model.shape[0].fields[name] if node.kind in ("object", "secret")]
        inside = {variable(path, f"{name}_{key}") for node in groups for key in node.fields}
        for one in sorted(environ.keys() - used):
            if one in inside or (groups and one.startswith(f"{variable(path, name)}__")):
                yield one, name


def merge[T](model: Model[T], path: str, version: Version, environment: str, environ: Mapping[str, str]) -> Merged[T]:
    """Put the layers on top of each other.

    Raises:
        Invalid: the class refuses the result.
    """
    values, sources = _layered(model, path, version, environment, environ)
    try:
        return Merged(model.make(values), sources, version.version, values)
    except Invalid as refusal:
        variables = {name: variable(path, name) for name in model.fields if variable(path, name) in environ}

        def works_without(name: str) -> bool:
            others = {one: environ[one] for one in variables.values() if one != variables[name]}
            return model.takes(_layered(model, path, version, environment, others)[0])

        wrong = [one for name, one in variables.items() if name in refusal.fields or works_without(name)]
        if not wrong:
            raise
        is_link = any(one.endswith("_PORT") and re.match(r"(tcp|udp|sctp)://", environ[one]) for one in wrong)
        advice = (
            "Kubernetes sets such a variable for each Service: set enableServiceLinks to false in the pod, or rename the field"
            if is_link
            else "Correct or unset the variable"
        )
        named = Invalid(
            f"the environment variable {' and '.join(wrong)} overrides a setting of {path}, and {refusal}. {advice}"
        )
        named.fields, named.variables = refusal.fields, tuple(wrong)
        raise named from refusal


class Override[T]:
    """The values of `Settings.override`, on top of all layers.

    Args:
        model: the user's class.
        path: of the settings.
        values: by stored name.
    """

    def __init__(self, model: Model[T], path: str, values: Mapping[str, Any]) -> None:
        self._model = model
        self._path = path
        self.values = values
        self._last: tuple[Merged[T] | None, Merged[T]] | None = None

    def apply(self, below: Merged[T] | None) -> Merged[T]:
        """Return the overridden settings. `below` is None if the settings are not running: the defaults apply then.

        Raises:
            Invalid: the class rejects the result.
        """
        last = self._last
        if last is None or last[0] is not below:
            if below is None:
                values, sources = _layered(self._model, self._path, Version(), "", os.environ)
            else:
                values, sources = dict(below.values), dict(below.sources)
            values = paths.overlay(values, self.values)
            sources.update(dict.fromkeys(map(paths.field_of, self.values), "override"))
            last = self._last = below, Merged(self._model.make(values), sources, below.version if below else 0, values)
        return last[1]


def try_everywhere[T](
    model: Model[T], path: str, version: Version, before: Version, environment: str, environ: Mapping[str, str]
) -> Merged[T]:
    """Try a version before it is published: as this process would use it, and for each environment that it changes.

    This process's environment variables do not mask an invalid value, because other processes lack them. They only
    supply required fields that the cell does not set.

    Raises:
        Invalid: the class refuses the values for one of them, or the version sets a secret.
    """
    for _, parts, _ in _stored_values(version) - _stored_values(before):  # what is stored already blocks no change
        if parts[0] in model.secret:
            raise Invalid(
                f"{parts[0]} is a secret, which the cell does not store. Set it in an environment variable of each "
                "process. To return to a version that contains it, first erase it from the history with "
                f"`synod settings set {path} --reset {parts[0]}`"
            )
    merged = merge(model, path, version, environment, environ)
    own, _ = _layered(model, path, version, environment, environ)
    needed = {name: own[name] for name in model.required if name in own}

    def usable(values: Mapping[str, Any]) -> dict[str, Any]:
        """Leave out the secret fields, whose stored values are for a release that reads them as plain values."""
        return {name: value for name, value in values.items() if paths.field_of(name) not in model.secret}

    for name in ("", *version.environments):
        values, known = version.published(name), before.published(name)
        if json.dumps(values, sort_keys=True) == json.dumps(known, sort_keys=True):  # for Python, true equals 1
            continue
        try:
            model.make({**needed, **usable(values)})
        except Invalid as refusal:
            is_own_change = not name or version.environments[name] != before.environments.get(name)
            if is_own_change or model.takes({**needed, **usable(known)}):
                raise Invalid(f"{refusal} (for {name or 'processes without an environment'})") from refusal
            # It was wrong before: that must not keep others from being changed.
    return merged


def _stored_values(version: Version) -> set[tuple[str, paths.Parts, str]]:
    """Return the environment, the place and the JSON of each stored value. Objects are taken apart."""

    def flatten(parts: paths.Parts, value: object) -> Iterator[tuple[paths.Parts, str]]:
        if isinstance(value, dict):
            for key, inner in value.items():
                yield from flatten((*parts, key), inner)
        else:
            yield parts, json.dumps(value)

    return {
        (environment, parts, text)
        for environment, values in (("", version.values), *version.environments.items())
        for name, value in values.items()
        for parts, text in flatten(paths.split(name), value)
    }


def _layered[T](
    model: Model[T], path: str, version: Version, environment: str, environ: Mapping[str, str]
) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the values that count in a process, and where each field's value comes from."""
    values: dict[str, Any] = {}
    sources = dict.fromkeys(model.fields, "default")
    layers = (("cell", version.values), (f"cell, {environment}", version.environments.get(environment, {})))
    for source, layer in layers:
        usable = {name: value for name, value in layer.items() if paths.field_of(name) in sources.keys() - model.secret}
        values = paths.overlay(values, usable)
        sources.update(dict.fromkeys(map(paths.field_of, usable), source))
    for name in model.fields:
        text = environ.get(variable(path, name))
        if text is not None:
            values = paths.overlay(values, {name: model.parse(name, text)})
            sources[name] = f"variable {variable(path, name)}"
    return values, sources

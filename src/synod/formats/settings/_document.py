"""The JSON document in which the cell stores one version of the settings.

    {"version": 18, "values": {"discount": 10}, "environments": {"staging": {"discount": 50}},
     "at": "2027-01-01T12:00:00+00:00", "by": "anna", "why": "January sale"}

Only values that differ from the defaults are stored. Unknown fields are preserved, so that builds may differ during a
rollout. A name such as "/pool/max_total" sets one value inside a field; see `_paths`.

One znode has all values, so that related fields change together, and the history is written in the same transaction.
Secrets come only from the environment, because every reader of the znode would see them, and the history would keep
them.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

from synod.base import BadArguments, read_json
from synod.formats.settings import _paths as paths


@dataclass(frozen=True, slots=True)
class Version:
    """One published version of the settings.

    Example:
        ```python
        for entry in await shop.editor.history():
            print(entry.version, entry.at, entry.by, entry.why, entry.values)
        ```

    Attributes:
        version: The version number, starting at 1. Version 0 means that nothing was published.
        values: The values for all environments, by field name.
        environments: The values that apply to one environment only, by environment name.
        at: The time of publication, in ISO 8601 format.
        by: The process or user that published the version.
        why: The reason that the author gave.
    """

    version: int = 0
    values: Mapping[str, Any] = field(default_factory=dict)
    environments: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    at: str = ""
    by: str = ""
    why: str = ""

    @classmethod
    def decode(cls, data: bytes | None) -> Version:
        """Read a version; nothing stored is version 0.

        Raises:
            ValueError: this is no version.
        """
        if not data:
            return cls()
        document = read_json(data)
        if not isinstance(document, dict) or type(document.get("version")) is not int or document["version"] < 0:
            raise ValueError("expected a JSON object with a version number")
        values, environments = document.get("values") or {}, document.get("environments") or {}
        parts = (values, *environments.values()) if isinstance(environments, dict) else (None,)
        if not all(isinstance(part, dict) for part in parts):
            raise ValueError("values and environments must be JSON objects")
        texts = {name: str(document.get(name, "")) for name in ("at", "by", "why")}
        return cls(document["version"], values, environments, **texts)

    @property
    def names(self) -> frozenset[str]:
        """The fields that have a value, in any environment."""
        return frozenset(self.values).union(*self.environments.values())

    def changes(self, before: Version) -> frozenset[str]:
        """Return the fields whose value differs from that of another version, in any environment."""
        places = {"", *self.environments, *before.environments}
        values = [(self.published(place), before.published(place)) for place in places]
        return frozenset(
            name for new, old in values for name in {*new, *old} if _written(new, name) != _written(old, name)
        )

    def published(self, environment: str) -> Mapping[str, Any]:
        """Return the values that count in an environment."""
        return paths.overlay(self.values, self.environments.get(environment, {}))

    def encode(self) -> bytes:
        """Return the stored form.

        Raises:
            BadArguments: a value cannot be written as JSON.
        """
        document = {
            "version": self.version,
            "values": dict(self.values),
            "environments": {name: dict(values) for name, values in self.environments.items() if values},
            "at": self.at,
            "by": self.by,
            "why": self.why,
        }
        try:
            return json.dumps(document, ensure_ascii=False, allow_nan=False).encode()
        except (TypeError, ValueError, RecursionError) as wrong:
            raise BadArguments(f"a setting must be JSON-serializable ({wrong}). Nothing was published.") from wrong

    def changed(
        self, changes: Mapping[str, Any], *, reset: tuple[str, ...], environment: str, by: str, why: str, latest: int
    ) -> Version:
        """Return the next version: some values replaced, others back at the value that counts without them.

        Its number is also higher than `latest`, the last one in the history: another program may have put an old version back.
        """
        values = dict(self.environments.get(environment, {}) if environment else self.values)
        for name in sorted(changes, key=lambda name: len(paths.split(name))):  # a group, then values inside it
            paths.put(values, name, changes[name])
        for name in reset:
            paths.remove(values, name)
        after = replace(
            self,
            version=max(self.version, latest) + 1,
            at=datetime.now(UTC).isoformat(timespec="seconds"),
            by=by,
            why=why,
        )
        if environment:
            return replace(after, environments={**self.environments, environment: values})
        return replace(after, values=values)

    def again(self, old: Version, *, by: str, why: str, latest: int) -> Version:
        """Return the next version, with the values of an old one."""
        why = why or f"back to version {old.version}"
        next_ = self.changed({}, reset=(), environment="", by=by, why=why, latest=latest)
        return replace(next_, values=old.values, environments=old.environments)


def edits(*, before: Version, after: Version) -> Iterator[tuple[str, str, str | None, str | None]]:
    """Yield the environment, the name, and the old and new JSON of each stored value that differs; None means unset."""
    for environment in sorted({"", *before.environments, *after.environments}):
        old, new = (
            version.environments.get(environment, {}) if environment else version.values for version in (before, after)
        )
        for name in sorted({*old, *new}):
            if (was := _written(old, name)) != (now := _written(new, name)):
                yield environment, name, was, now


def _written(values: Mapping[str, Any], name: str) -> str | None:
    """Return a value as it is stored, which tells `null` from one that is missing, and 1 from true; None if it is missing."""
    return json.dumps(values[name], ensure_ascii=False) if name in values else None

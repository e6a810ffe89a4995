"""Builds the dashboard's list of settings from their znodes.

Types and defaults come from the instance that started last. Instead of a default, a field can show *required* (it has
none), *computed* (a `default_factory`), *secret* (a `SecretStr`, which only an environment variable can set), or
*hidden* (it may be a credential, so the cell does not store it).

A running instance validates a change, and a name that looks misspelled needs Force. Publishing changes nothing if
someone else has published in the meantime. The history shows what each version changed, and can roll back to it. If
another client has overwritten the settings, the tab shows a notice and the last version from the history.
"""

import json
from collections import Counter
from collections.abc import Mapping
from typing import Final

from synod.base import SETTINGS_PATH
from synod.formats import TEXT_CHARS_MAX
from synod.formats.settings import FieldDescription, SettingsEntry, StoredFields, Version, edits, paths

from ._authorized_view import AuthorizedView, Document, text
from ._time_slice import TimeSlice

SETTINGS: Final = SETTINGS_PATH.encode()

BELOW_SETTINGS: Final = (b"history", b"instances", b"trials")
"""The children that settings have for their own use."""

HISTORY_MAX: Final = 20
"""Versions of settings that are shown."""


async def settings(view: AuthorizedView, time_slice: TimeSlice) -> list[Document]:
    """Return the settings below /settings, with the instances that use them and the latest versions.

    Each value is a text of JSON: a browser would round large numbers.
    """
    found, left = [], [SETTINGS]
    while left:
        await time_slice.checkpoint()
        path = left.pop()
        now, value = _version(view, path), view.value(path)
        is_settings = now is not None or view.chroot + path + b"/trials" in view.tree.nodes
        names = [name for name in view.names(path) if not (is_settings and name in BELOW_SETTINGS)]
        left += [path + b"/" + name for name in reversed(names)]
        kept = None  # what the instances keep using, if another program has written something else there
        if is_settings and value is not None and not (value and now):
            numbers = reversed(view.names(path + b"/history"))
            kept = next(filter(None, (_version(view, path + b"/history/" + one) for one in numbers)), None)
        now = kept or now
        if now is None:
            continue
        entries = [entry for _, entry in view.records(path + b"/instances", SettingsEntry.decode)]
        instances = [{"name": entry.name, "version": entry.version, "refused": entry.refused} for entry in entries]
        shown = _shown(now)
        history = await _history(view, path + b"/history", time_slice)
        found.append(
            {
                "path": text(path),
                "now": shown,
                "history": history,
                "instances": instances,
                "is_overwritten": bool(kept),
                "fields": _fields(StoredFields.decode(view.value(path + b"/fields") or b""), shown, entries),
            }
        )
    return found


def _fields(stored: StoredFields, now: Document, instances: list[SettingsEntry]) -> list[Document]:
    """Return a row for each field that an application has described, and for each other published name.

    Args:
        stored: the znode `fields`, which the instance that started last has written.
        now: the current version.
        instances: the entries of the running instances.
    """
    described = {field.name: field for field in stored.description}
    published: dict[str, dict[str, str]] = {}
    for environment, values in (("", now["values"]), *sorted(now["environments"].items())):
        for name, value in values.items():
            published.setdefault(name, {})[environment] = value
    variables = Counter(name for instance in instances for name in instance.variables)
    rows = []
    for name in described | published:
        field, parts = described.get(name, FieldDescription()), paths.split(name)
        if field.kind == "group" and name not in published:
            continue  # its fields have their own rows
        groups = [paths.join(parts[:end]) for end in range(1, len(parts))]
        is_unknown = bool(described) and parts[0] not in described
        rows.append(
            {
                "name": paths.unambiguous(name),
                "type": field.type,
                "about": field.about,
                "kind": "unknown" if is_unknown else field.kind,
                "default": field.default or None,
                "values": published.get(name, {}),
                "set_by": next(
                    (paths.unambiguous(group) for group in reversed(groups) if group in now["values"]), None
                ),
                "overridden_in": variables[parts[0]],
            }
        )
    return rows


async def _history(view: AuthorizedView, path: bytes, time_slice: TimeSlice) -> list[Document]:
    """Return the latest versions, the newest first, each with what it changed."""
    versions = []
    for number in view.names(path)[-HISTORY_MAX - 1 :]:
        version = _version(view, path + b"/" + number)
        if version is not None:
            versions.append(version)
        await time_slice.checkpoint()
    history = []
    for before, after in zip([Version(), *versions], versions, strict=False):
        changes = _changes(before, after) if before.version == after.version - 1 else []
        history.append({"version": after.version, **_authorship(after), "changes": changes})
        await time_slice.checkpoint()
    return history[::-1][:HISTORY_MAX]


def _changes(before: Version, after: Version) -> list[Document]:
    """Return each value that differs between two versions, as a text of JSON; None is one that is not set."""
    return [
        {"name": paths.unambiguous(name), "environment": environment, "before": _short(old), "after": _short(new)}
        for environment, name, old, new in edits(before=before, after=after)
    ]


def _short(written: str | None) -> str | None:
    """Return a text, or its beginning if it is long: a page shows many versions."""
    return written if written is None or len(written) <= TEXT_CHARS_MAX else f"{written[:TEXT_CHARS_MAX]}…"


def _version(view: AuthorizedView, path: bytes) -> Version | None:
    """Return a published version of settings; None if the znode holds something else."""
    if view.value(path) == b"" and view.chroot + path + b"/instances" in view.tree.nodes:
        return Version()  # programs follow it
    return view.record(path, Version.decode)


def _shown(version: Version) -> Document:
    return {
        "version": version.version,
        "values": _as_texts(version.values),
        "environments": {name: _as_texts(values) for name, values in version.environments.items()},
        **_authorship(version),
    }


def _as_texts(values: Mapping[str, object]) -> dict[str, str]:
    return {name: json.dumps(value, ensure_ascii=False) for name, value in values.items()}


def _authorship(version: Version) -> Document:
    return {"at": version.at[:TEXT_CHARS_MAX], "by": version.by[:TEXT_CHARS_MAX], "why": version.why[:TEXT_CHARS_MAX]}

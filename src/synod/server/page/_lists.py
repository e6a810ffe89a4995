"""Builds the dashboard's lists of services, jobs and settings from the znodes that these features store."""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from typing import Any, Final

from synod.base import JOBS_PATH, SERVICES_PATH, SETTINGS_PATH, SHARDS_PATH, read_json

from ._authorized_view import AuthorizedView, Document, text
from ._callers import Reported, reported
from ._drains import address_of, drain_requests
from ._state import state_usage
from ._time_slice import TimeSlice

TEXT_CHARS_MAX: Final = 500
"""Maximum length of a text in a list."""

NUMBER_MAX: Final = 1 << 53
"""Maximum number in a list: a browser cannot hold larger ones exactly."""

SERVICES: Final = SERVICES_PATH.encode()
SHARDS: Final = SHARDS_PATH.encode()
JOBS: Final = JOBS_PATH.encode()
SETTINGS: Final = SETTINGS_PATH.encode()

BELOW_SETTINGS: Final = (b"history", b"instances", b"trials")
"""The children that settings have for their own use."""

HISTORY_MAX: Final = 20
"""Versions of settings that are shown."""


async def services(view: AuthorizedView, time_slice: TimeSlice) -> list[Document]:
    """Return each service with its instances, and how the keys are divided."""
    found: dict[str, Document] = {}
    for name in view.names(SERVICES):
        entries, drained = view.documents(SERVICES + b"/" + name), drain_requests(view, name)
        reports = reported(view, name)
        instances = []
        for entry, one in entries:
            instance = _instance(entry, one, _number(one.get("weight"), 100), drained.get(entry))
            reports.add_to(instance, entry)
            instances.append(instance)
        found[text(name)] = _service(name, reports, instances)
        await time_slice.checkpoint()
    for name in view.names(SHARDS):
        reports = reported(view, name)
        _add_shards(view, name, found.setdefault(text(name), _service(name, reports, [])), reports)
        await time_slice.checkpoint()
    return [service for _, service in sorted(found.items())]


def _instance(name: str, entry: Document, weight: float, drained: Document | None) -> Document:
    return {
        "name": name,
        "address": _text(entry, "address"),
        "zone": _text(entry, "zone"),
        "weight": weight,
        "shards": None,
        "drained": drained,
        "in_flight": None,
        "avoided_by": 0,
        "unreachable_from": 0,
    }


def _service(name: bytes, reports: Reported, instances: list[Document]) -> Document:
    return {
        "name": text(name),
        "instances": instances,
        "shards": 0,
        "free": 0,
        "callers": reports.callers,
        "share": reports.share,
    }


def _add_shards(view: AuthorizedView, name_of_service: bytes, service: Document, reports: Reported) -> None:
    path, drained = SHARDS + b"/" + name_of_service, drain_requests(view, name_of_service)
    table = view.document(path + b"/table") or {}
    names, owners = (found if isinstance(found := table.get(key), list) else [] for key in ("instances", "owners"))
    counted = Counter(str(names[owner]) for owner in owners if isinstance(owner, int) and 0 <= owner < len(names))
    entries = list(view.documents(path + b"/instances"))
    known = {address_of(instance): instance for instance in service["instances"]}
    suspected = _suspected(view, path + b"/suspects")
    for name, one in entries:
        instance = known.get(_text(one, "address"))
        if instance is None:
            instance = _instance(name, one, 100 * _number(one.get("weight"), 1), None)
            service["instances"].append(instance)
        instance["shards"] = counted.get(name, 0)
        instance["unreachable_from"] = suspected[name]
        instance["drained"] = instance["drained"] or drained.get(name)
        reports.add_to(instance, name)
    service["shards"] = len(owners)
    service["free"] = len(owners) - sum(counted.get(name, 0) for name, _ in entries)


def _suspected(view: AuthorizedView, directory: bytes) -> Counter[str]:
    """Return for each instance how many others report that it does not respond at its internal port."""
    counted: Counter[str] = Counter()
    for watcher in view.names(directory):
        with contextlib.suppress(ValueError):
            names = read_json(view.value(directory + b"/" + watcher) or b"null")
            if isinstance(names, list):
                counted.update({name for name in names if isinstance(name, str)})
    return counted


async def jobs(view: AuthorizedView, time_slice: TimeSlice) -> list[Document]:
    """Return what is known of each job; times are in milliseconds."""
    found = []
    for app in view.names(JOBS):
        for name, record in view.documents(JOBS + b"/" + app):
            path = JOBS + b"/" + app + b"/" + name.encode()
            state = _text(record, "state") or "new"
            if state == "running" and path + b"/run" not in view.tree.nodes:
                state = "interrupted"
            found.append(
                {
                    "app": text(app),
                    "name": name,
                    "schedule": _text(record, "schedule"),
                    "state": state,
                    "due_ms": 1_000 * _number(record.get("due"), 0),
                    "began_ms": 1_000 * _number(record.get("began"), 0),
                    "took_s": _number(record.get("took"), 0),
                    "by": _text(record, "by"),
                    "error": _text(record, "error"),
                    "revision": _text(record, "revision"),
                }
            )
            await time_slice.checkpoint()
    return found


async def settings(view: AuthorizedView, time_slice: TimeSlice) -> list[Document]:
    """Return the settings below /settings, with the instances that use them and the latest versions.

    Each value is a text of JSON: a browser would round large numbers.
    """
    found, left = [], [SETTINGS]
    while left:
        await time_slice.checkpoint()
        path = left.pop()
        now, value = _version(view, path), view.value(path)
        is_settings = now is not None or path + b"/trials" in view.tree.nodes
        names = [name for name in view.names(path) if not (is_settings and name in BELOW_SETTINGS)]
        left += [path + b"/" + name for name in reversed(names)]
        kept = None  # what the instances keep using, if another program has written something else there
        if is_settings and value is not None and not (value and now):
            numbers = reversed(view.names(path + b"/history"))
            kept = next(filter(None, (_version(view, path + b"/history/" + one) for one in numbers)), None)
        now = kept or now
        if now is None:
            continue
        instances = [
            {"name": _text(one, "name"), "version": _number(one.get("version"), 0), "refused": _text(one, "refused")}
            for _, one in view.documents(path + b"/instances")
        ]
        history = await _history(view, path + b"/history", time_slice)
        found.append(
            {"path": text(path), "now": now, "history": history, "instances": instances, "is_overwritten": bool(kept)}
        )
    return found


async def _history(view: AuthorizedView, path: bytes, time_slice: TimeSlice) -> list[Document]:
    """Return the latest versions, the newest first, each with what it changed."""
    versions = []
    for number in view.names(path)[-HISTORY_MAX - 1 :]:
        version = _version(view, path + b"/" + number)
        if version is not None:
            versions.append(version)
        await time_slice.checkpoint()
    history = []
    for before, after in zip([_NOTHING_SET, *versions], versions, strict=False):
        changes = _changes(before, after) if before["version"] == after["version"] - 1 else []
        history.append({**{key: after[key] for key in ("version", "at", "by", "why")}, "changes": changes})
    return history[::-1][:HISTORY_MAX]


def _changes(before: Document, after: Document) -> list[Document]:
    """Return each value that differs between two versions, as a text of JSON; None is one that is not set."""
    found = []
    for environment in sorted({"", *before["environments"], *after["environments"]}):
        old, new = (
            one["environments"].get(environment, {}) if environment else one["values"] for one in (before, after)
        )
        for name in sorted(old.keys() | new.keys()):
            if old.get(name) != new.get(name):
                shown = {"before": _short(old.get(name)), "after": _short(new.get(name))}
                found.append({"name": name, "environment": environment, **shown})
    return found


def _short(written: str | None) -> str | None:
    """Return a text, or its beginning if it is long: a page shows many versions."""
    return written if written is None or len(written) <= TEXT_CHARS_MAX else f"{written[:TEXT_CHARS_MAX]}…"


_NOTHING_SET: Final[Document] = {"version": 0, "values": {}, "environments": {}, "at": "", "by": "", "why": ""}


def _version(view: AuthorizedView, path: bytes) -> Document | None:
    """Return a published version of settings; None if the znode holds something else."""
    if view.value(path) == b"" and path + b"/instances" in view.tree.nodes:
        return _NOTHING_SET  # programs follow it
    one = view.document(path) or {}
    values, environments = one.get("values") or {}, one.get("environments") or {}
    parts = (values, *environments.values()) if isinstance(environments, dict) else (None,)
    if type(one.get("version")) is not int or not all(isinstance(part, dict) for part in parts):
        return None
    texts = {key: _text(one, key) for key in ("at", "by", "why")}
    written = [{name: json.dumps(value, ensure_ascii=False) for name, value in part.items()} for part in parts]
    return {
        "version": one["version"],
        "values": written[0],
        "environments": dict(zip(environments, written[1:], strict=True)),
        **texts,
    }


def _text(one: Document, key: str) -> str:
    """Return what others have written as a short text."""
    return str(one.get(key, ""))[:TEXT_CHARS_MAX]


def _number(value: Any, default: float) -> float:  # noqa: ANN401 -- others have written it
    is_number = isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < NUMBER_MAX
    return value if is_number else default


MAKERS: Final = {"services": services, "jobs": jobs, "settings": settings, "state": state_usage}

"""`synod locks` and `synod services`: the data of the live page, in a terminal."""

from __future__ import annotations

import base64
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final
from urllib.parse import quote

from synod.base import UserError, counted, printable
from synod.client import Unavailable, find_credentials, split_chroot
from synod.tools.processes import REQUEST_ERRORS

from ._operator import Deadline, connected, find_member
from ._output import print_error, print_json
from ._text import format_duration, format_table

WATCH_S: Final = 1.0
"""Pause between two looks with `--watch`."""

TICKING: Final = frozenset({"now_ms", "looked_ms", "silent_ms", "passes_in_ms"})
"""Fields of the answers that change all the time."""

CLEAR: Final = "\x1b[H\x1b[2J"

CUT_OFF: Final = "the replica hears no majority of the cell: this is what it last knew\n"


def look(hosts: str, page: str, timeout: float) -> dict[str, Any]:
    """Return the data of one page from a replica that answers, for the chroot in `hosts` if there is one.

    Raises:
        Unavailable: none answers, or it shows its page only to others.
        UserError: the replica is too old to know chroots.
    """
    _, chroot = split_chroot(hosts)
    if chroot:
        page += f"{'&' if '?' in page else '?'}chroot={quote(chroot, safe='')}"
    deadline = Deadline(timeout)
    replica = find_member(hosts, deadline)
    connection = connected(replica.http, deadline.left, replica.tls)
    headers = {}
    for _, credentials in find_credentials(hosts).auth(has_tls=replica.tls is not None):
        headers["Authorization"] = f"Basic {base64.b64encode(credentials.encode()).decode()}"
    try:
        answer = connection.request(f"/page/{page}", headers=headers)
        if answer.status != 200:
            raise Unavailable(f"replica {replica.id} shows nothing: {answer.text[:300]}")
        if chroot and "X-Chroot" not in answer.headers:
            raise UserError(
                f"replica {replica.id} cannot show a chroot; nothing was changed: upgrade the cell to synod 0.3.0 or later"
            )
        document: dict[str, Any] = {**answer.json(), "now_ms": int(answer.headers["X-Time"])}
        document["readable"] = answer.headers["X-Readable"] != "false"
    except REQUEST_ERRORS as failure:
        raise Unavailable(f"replica {replica.id} did not answer: {failure}") from failure
    finally:
        connection.close()
    return document


def look_at_locks(hosts: str, *, path: str, find: str, timeout: float) -> dict[str, Any]:
    """Return the lock at a path, or a list of locks. All paths are relative to the chroot in `hosts`.

    Raises:
        Unavailable, UserError: as for `look`.
    """
    _, chroot = split_chroot(hosts)
    query = f"?path={quote(in_cell(hosts, path), safe='')}" if path else f"?find={quote(find, safe='')}" if find else ""
    found = look(hosts, f"locks{query}", timeout)
    if chroot:
        for lock in found["locks"]:
            lock["path"] = lock["path"].removeprefix(chroot) or "/"
        for kind in ("deadlocks", "suspected"):
            found[kind] = [[one.removeprefix(chroot) or "/" for one in circle] for circle in found[kind]]
    return found


def in_cell(hosts: str, path: str) -> str:
    """Return the cell's path for a path below the chroot in `hosts`."""
    return (split_chroot(hosts)[1] + path).removesuffix("/") or "/"


def show(
    look_once: Callable[[], dict[str, Any]], text: Callable[[dict[str, Any]], str], *, as_json: bool, watch: bool
) -> None:
    """Print what a look finds, once or again and again; without a terminal only when more than the times has changed."""
    before: object = None
    while True:
        try:
            found = look_once()
        except Unavailable as away:
            if before is None:
                raise
            print_error(str(away))  # a replica restarts, or the cell elects a leader: that is what many watch
            time.sleep(WATCH_S)  # until the next look
            continue
        notice = "" if found.get("readable", True) else CUT_OFF
        if watch and not as_json and sys.stdout.isatty():
            print(f"{CLEAR}{notice}{text(found)}", flush=True)
        elif _timeless(found) != before:
            if as_json:
                print_json(found)
            else:
                print(f"{notice}{text(found)}", flush=True)
        before = _timeless(found)
        if not watch:
            return
        time.sleep(WATCH_S)  # until the next look


def _timeless(found: Any) -> Any:  # noqa: ANN401 -- any value of JSON
    """Return what was found without what changes as time passes."""
    if isinstance(found, dict):
        return {key: _timeless(value) for key, value in found.items() if key not in TICKING}
    return [_timeless(one) for one in found] if isinstance(found, list) else found


def locks_text(found: dict[str, Any], path: str, *, finds: bool = False) -> str:
    """Return a table of locks, or the queue of one.

    Args:
        found: the answer of a replica.
        path: of the lock that was asked for; empty for a list.
        finds: whether the list has what a search has found.
    """
    now = found["now_ms"]
    circles = [f"stuck: the holders of {' and '.join(circle)} wait for each other" for circle in found["deadlocks"]]
    circles += [
        f"check: the holders of {' and '.join(circle)} may wait for each other" for circle in found["suspected"]
    ]
    lines = [*map(printable, circles)]
    if path:
        for lock in found["locks"]:
            lines += [f"token {lock['token']}, its holder came {span(now - lock['since_ms'])} ago", *_queue(lock, now)]
            left = lock["holders"] + lock["waiting"] - len(lock["queue"])
            lines += [f"{counted(left, 'more client')} {'waits' if left == 1 else 'wait'}"] * bool(left)
        if not found["locks"]:
            lines.append("your login may not read this lock" if found.get("is_hidden") else "no client holds this lock")
        return "\n".join([*lines, *_former(found.get("before", ()), now)])
    rows = [
        (
            lock["path"],
            _who(lock["queue"][0]),
            span(now - lock["since_ms"]),
            str(lock["waiting"]),
            span(now - lock["waiting_since_ms"]) if lock["waiting"] else "",
            f"not heard for {span(lock['queue'][0]['silent_ms'])}" if lock["queue"][0]["silent_ms"] else "",
        )
        for lock in found["locks"]
    ]
    if rows:
        lines += table([("lock", "held by", "here for", "waiting", "longest", ""), *rows])
    if found["more"]:
        lines.append(
            f"{counted(found['more'], 'more lock')} {'matches' if found['more'] == 1 else 'match'}: name more of the path"
            if finds
            else f"clients wait for {counted(found['more'], 'more lock')}: use --find"
        )
    if finds:
        return "\n".join(lines or ["no lock matches"])
    idle = found["idle"]
    if idle:
        more = "lock is" if idle == 1 else "more locks are" if rows else "locks are"
        lines.append(
            f"{idle} {more} held, and no client waits for {'it' if idle == 1 else 'them'}: name a path to see one"
        )
    return "\n".join(lines or ["no lock is held"])


def _queue(lock: dict[str, Any], now: int) -> Iterator[str]:
    rows = []
    for number, one in enumerate(lock["queue"]):
        place = "holds" if number < lock["holders"] else str(number - lock["holders"] + 1)
        silent = f"not heard for {span(one['silent_ms'])}" if one["silent_ms"] else ""
        rows.append((place, _who(one), span(now - one["since_ms"]), silent))
    yield from table(rows)


def _former(before: Sequence[dict[str, Any]], now: int) -> Iterator[str]:
    """Yield who lost a lock, and why."""
    for one in before:
        reason = f"not heard for {span(one['silent_ms'])}"
        if one["reason"] == "operator":
            reason = f"taken by {one['by'] or 'an operator'}" + (f": {one['why']}" if one["why"] else "")
        elif one["reason"] == "client":
            reason = f"deleted by the client of session {one['by']}"
        yield printable(f"before: {_who(one)} lost it {span(now - one['lost_ms'])} ago, {reason}")


def services_text(found: dict[str, Any], name: str) -> str:
    """Return a table of instances."""
    rows = [
        (
            service["name"],
            one["address"] or one["name"],
            one["name"] if one["address"] else "",
            one["zone"],
            f"{one['weight']:g}",
            "" if one["shards"] is None else str(one["shards"]),
            "" if one.get("in_flight") is None else str(one["in_flight"]),
            _state(one)
            + (
                f", avoided by {one['avoided_by']} of {counted(service['callers'], 'caller')}"
                if one.get("avoided_by")
                else ""
            ),
        )
        for service in found["services"]
        if name in ("", service["name"])
        for one in service["instances"]
    ]
    if not rows:
        return f"no instance of {name} runs" if name else "no service runs"
    lines = table([("service", "instance", "process", "zone", "weight", "shards", "in flight", "state"), *rows])
    if any(row[-1].startswith("unreachable") for row in rows):
        lines.append(
            "unreachable: if this lasts, open the instance's port in the firewall; `synod run --internal-ports` selects "
            "the ports"
        )
    return "\n".join(lines)


def _state(instance: dict[str, Any]) -> str:
    drained = instance.get("drained")
    if drained is None and instance.get("unreachable_from"):
        return f"unreachable from {counted(instance['unreachable_from'], 'instance')}"
    if drained is None:
        return "serves" if instance["weight"] else "drains"
    return f"drained by {drained['by'] or 'an operator'}" + (f": {drained['why']}" if drained["why"] else "")


def table(rows: Sequence[tuple[str, ...]]) -> list[str]:
    """Format a table of strings that clients have chosen, and escape control characters in them."""
    return format_table([[printable(cell) for cell in row] for row in rows])


def span(ms: float) -> str:
    """Format milliseconds as the dashboard does."""
    return format_duration(ms / 1_000, units=2)


def _who(one: dict[str, Any]) -> str:
    place = f"{one['host']}:{one['pid']}" if one["host"] else f"session {one['session']}"
    name = one["name"].removeprefix(f"{place} ")  # the identifier of `synod lock` begins with its place
    return f"{name} {place}".strip()

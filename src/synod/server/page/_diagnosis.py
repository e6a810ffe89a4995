"""Diagnoses the problems of a cell, and describes each with a title and its causes.

The severity `act` means that an operator must intervene, and `look` that the problem may resolve itself. The messages
are keys in the dashboard's translation table; `{0}` is a placeholder that the browser fills in.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Final

from synod.base import SHARDS_PATH

from ._authorized_view import AuthorizedView, Document, text
from ._locks import LONG_MS, Contender, VisibleLocks, directory_of

SHARDS: Final = SHARDS_PATH.encode() + b"/"
"""Where the locks of shards are. A new owner waits there until the runs of the old one have ended, which is no trouble."""

WAITS_MAX: Final = 5
"""Long waits that are named; the others are in the list of locks."""

FAILED_MAX: Final = 10
"""Failed jobs that are named; the others are in the list of jobs."""

LAG_SLOTS_MAX: Final = 1_000
"""A replica that is further behind than this cannot take over immediately."""

WARNING_PERCENT: Final = 80
"""How full a quota of state is when it is reported. Instances log their warning at the same level."""

FULL_PERCENT: Final = 99
"""From here on writes fail, or are about to: a limit on bytes rejects a write before it is reached exactly."""


def troubles(
    view: AuthorizedView,
    visible: VisibleLocks,
    jobs: list[Document],
    services: list[Document],
    state: Sequence[Document] = (),
) -> list[Document]:
    """Return the troubles, the most urgent first."""
    found = [*_cell(view), *deadlocks(view, visible), *_waits(view, visible), *_jobs(jobs), *_services(services)]
    found += _quotas(state)
    return sorted(found, key=lambda one: one["kind"] != "act")


def trouble(kind: str, id_: str, title: list[Any], why: list[list[Any]], **more: Any) -> Document:  # noqa: ANN401 -- JSON
    """Return one trouble: a title and its reasons, each as a sentence and what fills it."""
    return {"kind": kind, "id": id_, "title": title, "why": why, **more}


def _cell(view: AuthorizedView) -> Iterator[Document]:
    status = view.status
    if not status["readable"]:
        yield trouble(
            "act", "cell", ["This replica cannot reach a majority of the cell"], [["The data shown here may be stale."]]
        )
    elif status["read_only"]:
        yield trouble("act", "full", ["The cell is read-only"], [["A majority of its replicas are out of disk space."]])
    for number, warning in enumerate((*status["dangers"], *status["damage"])):
        yield trouble("look", f"danger-{number}", ["{0}", warning], [])
    for peer in status["peers"]:
        if not peer["connected"]:
            yield trouble(
                "look",
                f"replica-{peer['id']}",
                ["Replica {0} is unreachable", peer["id"]],
                [["Until it is back, the cell can tolerate one less failure."]],
            )
        elif (peer["lag"] or 0) > LAG_SLOTS_MAX:
            yield trouble(
                "look", f"replica-{peer['id']}", ["Replica {0} is {1} log slots behind", peer["id"], peer["lag"]], []
            )


def deadlocks(view: AuthorizedView, visible: VisibleLocks) -> Iterator[Document]:
    """Yield each cycle of clients that wait for each other, once for the same locks."""
    seen = set()
    for cycle in visible.cycles:
        held = [directory_of(one) for one in cycle]
        if frozenset(held) in seen or not visible.lasts(cycle, view.tree):
            continue
        seen.add(frozenset(held))
        paths = sorted(map(text, held))
        is_certain = all(one.origin is not None for one in cycle)
        yield trouble(
            "act" if is_certain else "look",
            "deadlock:" + " ".join(paths),
            [
                "Deadlock between the holders of {0} and {1}"
                if is_certain
                else "Possible deadlock between the holders of {0} and {1}",
                ", ".join(paths[:-1]),
                paths[-1],
            ],
            [
                ["{0} holds {1} and is waiting for another lock.", _named(one, view), text(path)]
                for one, path in zip(cycle, held, strict=True)
            ]
            + [["None of them can continue until you break one of the locks."]] * is_certain,
            at_ms=max(one.since_ms for one in cycle),
            locks=paths,
        )


def _waits(view: AuthorizedView, visible: VisibleLocks) -> Iterator[Document]:
    """Yield the longest waits, but for those that a cycle explains."""
    explained = {directory_of(one) for cycle in visible.cycles for one in cycle}
    left = (queue for queue in visible.waited if queue.path not in explained and SHARDS not in queue.path)
    for old in islice(left, WAITS_MAX):
        queue = old.present(view.tree)
        if queue is None or not queue.waiting():
            continue
        since, count = queue.waiting()[0].since_ms, len(queue.waiting())
        if view.wall_ms - since < LONG_MS:
            continue
        holder = queue.holders()[0]
        silent = view.silent_ms(holder.session)
        yield trouble(
            "look",
            f"wait:{text(queue.path)}",
            ["1 client is waiting for {0}", text(queue.path)]
            if count == 1
            else ["{0} clients are waiting for {1}", count, text(queue.path)],
            [
                ["{0} holds the lock.", _named(holder, view)],
                *([["The holder has sent no heartbeat for {0} s.", silent // 1_000]] * bool(silent)),
            ],
            at_ms=since,
            locks=[text(queue.path)],
        )


def _named(one: Contender, view: AuthorizedView) -> str:
    told = one.described(view)
    place = f"{told['host']}:{told['pid']}" if told["host"] else told["session"]
    return f"{told['name']} {place}".strip()


def _jobs(jobs: list[Document]) -> Iterator[Document]:
    failed = [job for job in jobs if job["state"] == "failed"]
    for job in failed[:FAILED_MAX]:
        name = f"{job['app']}/{job['name']}"
        yield trouble("look", f"job:{name}", ["Job {0} failed", name], [["{0}", job["error"]]], at_ms=job["began_ms"])
    if len(failed) > FAILED_MAX:
        yield trouble("look", "jobs", ["{0} more jobs failed", len(failed) - FAILED_MAX], [])


def _services(services: list[Document]) -> Iterator[Document]:
    for service in services:
        if service["instances"] and all(not one["weight"] for one in service["instances"]):
            name = service["name"]
            yield trouble(
                "look",
                f"service:{name}",
                ["All instances of {0} are draining", name],
                [["They keep receiving requests until another instance is available."]],
            )


def _quotas(state: Sequence[Document]) -> Iterator[Document]:
    """Yield each limit of state that is almost reached, with its cure."""
    for one in state:
        for part, unit, sentence, flag in _LIMITS:
            used, limit = one[part][unit], one[part][f"{unit}_max"]
            if limit is None or (percent := 100 * used // limit if limit else 100) < WARNING_PERCENT:
                continue
            command = shlex.join(("synod", "state", one["name"], flag, str(2 * max(used, limit, 1))))
            yield trouble(
                "act" if percent >= FULL_PERCENT else "look",
                f"state:{one['path']}:{part}:{unit}",
                ["The state of {0} is at {1}% of its limit", one["name"], percent],
                [
                    [*sentence, f"{used:,}", f"{limit:,}"],
                    ["Delete keys that you no longer need, or raise the limit with {0}.", command]
                    if part == "keys"
                    else ["Send fewer requests with an Idempotency-Key, or raise the limit with {0}.", command],
                    *(
                        [["For that command, add the chroot {0} to the cell's address.", one["chroot"]]]
                        * bool(one["chroot"])
                    ),
                ],
                state=one["path"],
            )


_LIMITS: Final = (
    ("keys", "count", ["It has {0} of {1} keys. At the limit, writes to new keys fail."], "--limit-keys"),
    ("keys", "bytes", ["Its keys use {0} of {1} bytes. At the limit, writes that add data fail."], "--limit-bytes"),
    (
        "responses",
        "count",
        ["It has {0} of {1} stored responses. At the limit, writes with an Idempotency-Key fail."],
        "--limit-responses",
    ),
    (
        "responses",
        "bytes",
        ["Its stored responses use {0} of {1} bytes. At the limit, writes with an Idempotency-Key fail."],
        "--limit-response-bytes",
    ),
)
"""Each limit: where the list of state has it, its description, and the option of `synod state` that changes it."""

"""Findings about what applications keep in the cell: their locks and their state."""

import shlex
from collections.abc import Iterator
from typing import Final

from synod.formats import readable_lock_path

from ._finding import Finding, Sentence
from ._observations import Observations

WARNING_PERCENT: Final = 80
"""How full a quota of state is when it is reported."""

RESPONSES_WARNING_PERCENT: Final = 50
"""The same for stored responses. They follow the request rate within minutes, so 80% would leave no time to act."""

FULL_PERCENT: Final = 99
"""From here on writes fail, or are about to: a limit on bytes rejects a write before it is reached exactly."""


def locks(seen: Observations) -> Iterator[Finding]:
    """Yield the deadlocks and the long waits."""
    for cycle in seen.deadlocks:
        paths = cycle.paths
        *others, last = map(readable_lock_path, paths)
        details: list[Sentence] = [
            ["{0} holds {1} and is waiting for another lock.", holder, readable_lock_path(path)]
            for holder, path in cycle.holders
        ]
        command = shlex.join(("synod", "locks", paths[-1], "--break"))
        yield Finding(
            "critical" if cycle.is_certain else "warning",
            "deadlock",
            " ".join(paths),
            ["Deadlock between the holders of {0} and {1}", ", ".join(others), last]
            if cycle.is_certain
            else ["Possible deadlock between the holders of {0} and {1}", ", ".join(others), last],
            [*details, *[["None of them can continue until you break one of the locks."]] * cycle.is_certain],
            [["Stop one of the holders, or run `{0}`. Then make your code acquire the locks in one order.", command]],
            {"at_ms": cycle.since_ms, "locks": paths},
        )
    for wait in seen.waits:
        details = [["{0} holds the lock.", wait.holder]]
        if wait.is_holder_new:
            details.append(["The holder got the lock less than a minute ago."])
        if wait.silent_ms:
            details.append(["The holder has sent no heartbeat for {0} s.", wait.silent_ms // 1_000])
        yield Finding(
            "warning",
            "lock-wait",
            wait.path,
            ["1 client is waiting for {0}", readable_lock_path(wait.path)]
            if wait.waiting == 1
            else ["{0} clients are waiting for {1}", wait.waiting, readable_lock_path(wait.path)],
            details,
            [
                [
                    "If the holder is stuck, restart it, or run `{0}`.",
                    shlex.join(("synod", "locks", wait.path, "--break")),
                ]
            ],
            {"at_ms": wait.since_ms, "locks": [wait.path]},
        )


def state(seen: Observations) -> Iterator[Finding]:
    """Yield each limit of state that is almost reached."""
    for one in seen.state:
        for part, unit, sentence, flag in _LIMITS:
            used, limit = one[part][unit], one[part][f"{unit}_max"]
            warning_percent = RESPONSES_WARNING_PERCENT if part == "responses" else WARNING_PERCENT
            if limit is None or (percent := 100 * used // limit if limit else 100) < warning_percent:
                continue
            factor = 4 if part == "responses" else 2  # enough to end the finding
            command = shlex.join(("synod", "state", one["name"], flag, str(factor * max(used, limit, 1))))
            advice: list[Sentence] = [
                ["Delete records that you no longer need, or raise the limit with `{0}`.", command]
                if part == "keys"
                else ["Send fewer requests with an Idempotency-Key, or raise the limit with `{0}`.", command]
            ]
            if one["chroot"]:
                advice.append(["For that command, add the chroot {0} to the cell's address.", one["chroot"]])
            yield Finding(
                "critical" if percent >= FULL_PERCENT else "warning",
                "state-limit",
                f"{one['path']}:{part}:{unit}",
                ["The data of {0} is at {1}% of its limit", one["name"], percent],
                [[*sentence, f"{used:,}", f"{limit:,}"]],
                advice,
                {"state": one["path"]},
            )


_LIMITS: Final = (
    ("keys", "count", ["It has {0} of {1} records. At the limit, writes that add a record fail."], "--limit-keys"),
    ("keys", "bytes", ["Its records use {0} of {1} bytes. At the limit, writes that add data fail."], "--limit-bytes"),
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

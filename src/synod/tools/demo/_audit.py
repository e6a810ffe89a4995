"""Check a history against the items in the cell, with pure functions over the contents of both.

Each response to a write says which version of its item the write has made. Sorted by version, the responses are the ledger.
These guarantees are checked:

- Every acknowledged write is applied exactly once: it has one version, no other write has that version, and the hash chain of
  the stored item is that of the ledger. So the ledger is what the service has really applied.
- Writes to a key are ordered: a write that was acknowledged before another write was first sent precedes it in the ledger.
- A read reflects all writes that were acknowledged before it was sent, and only writes that had been sent.
- Fencing tokens never decrease along the writes to a key.
- Each item's stock is the sum of its ledger entries.
- No attempt fails during a graceful restart of an instance.
"""

import json
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from itertools import pairwise
from typing import Any, Final

from ._ledger import NEW_ITEM, Item, Row, applied

PROBLEMS_SHOWN_MAX: Final = 10
_NOTED: Final = frozenset({"event", "at", "id", "sku"})  # not part of an answer, or already included

GAP_WINDOW: Final = 30_000_000
"""Longest time after a kill in which a gap counts as its effect, in microseconds: several session timeouts and
elections."""


@dataclass(slots=True)
class Request:
    """A request in the history; times in microseconds."""

    type: str
    key: str
    op: str | None
    quantity: int
    sent: int
    answered: int | None = None
    answers: list[dict[str, Any]] = field(default_factory=list)
    attempts: int = 0


@dataclass(slots=True)
class Kill:
    """A process that was killed."""

    at: int
    what: str


@dataclass(slots=True)
class Restart:
    """A graceful restart of an instance, as in a deployment.

    Args:
        at: when the restart started.
        what: the instance.
        until: when the restart finished. If another instance was killed before that, the time of the kill, which explains later
            failures.
    """

    at: int
    what: str
    until: int | None = None


@dataclass(slots=True)
class Run:
    """The contents of a history."""

    told: dict[str, Request] = field(default_factory=dict)
    reads: list[tuple[str, int, int, dict[str, Any]]] = field(default_factory=list)  # key, sent, answered, answer
    successes: list[tuple[int, str, str]] = field(default_factory=list)  # when, type, instance
    kills: list[Kill] = field(default_factory=list)
    restarts: list[Restart] = field(default_factory=list)
    failed: list[tuple[int, str, str]] = field(default_factory=list)  # when, id, why
    failures: Counter[str] = field(default_factory=Counter)
    unknown: int = 0
    began: int | None = None
    ended: int = 0


def read_history(lines: Iterable[str]) -> Run:
    """Collect the attempts and answers of each request.

    Raises:
        ValueError: a line is not an event.
    """
    run = Run()
    open_reads: dict[str, int] = {}
    for line in lines:
        event = json.loads(line)
        at = event["at"]
        run.began = at if run.began is None else run.began
        run.ended = at
        match event["event"]:
            case "sent":
                told = run.told.get(event["id"])
                if told is None:
                    told = run.told[event["id"]] = Request(
                        event["type"], event["key"], event.get("op"), event.get("quantity", 0), at
                    )
                told.attempts += 1
                open_reads[event["id"]] = at
            case "answer":
                told = run.told[event["id"]]
                told.answered = at if told.answered is None else told.answered
                told.answers.append(event)
                run.successes.append((at, told.type, event["instance"]))
                if told.type == "read":
                    run.reads.append((told.key, open_reads[event["id"]], at, event))
            case "failed":
                run.failures[event["why"]] += 1
                run.failed.append((at, event["id"], event["why"]))
                run.unknown += bool(event["unknown"])
            case "kill":
                run.kills.append(Kill(at, event["what"]))
                if event["what"].startswith("instance"):
                    _end_restarts(run, at)
            case "restarting":
                run.restarts.append(Restart(at, event["what"]))
            case "restarted":
                _end_restarts(run, at)
            case _:
                pass  # the end of a kill is not needed for the audit
    return run


def _end_restarts(run: Run, at: int) -> None:
    for restart in run.restarts:
        restart.until = at if restart.until is None else restart.until


@dataclass(slots=True)
class Check:
    """A guarantee and its violations."""

    name: str
    examined: int = 0
    problems: list[str] = field(default_factory=list)

    @property
    def holds(self) -> bool:
        """Whether there is no violation."""
        return not self.problems

    def expect(self, holds: bool, problem: str) -> None:
        """Check one fact."""
        self.examined += 1
        if not holds:
            self.problems.append(problem)


def ledger_of(run: Run) -> list[Row]:
    """Return each distinct result of a write, by version. Results with the same version are in the order of their arrival."""
    arrivals: dict[Row, int] = {}
    for id_, told in run.told.items():
        if told.op is not None:
            for one in told.answers:
                result = one["accepted"], one["stock"], one["version"], one["token"]
                arrivals.setdefault(Row(id_, told.key, told.op, told.quantity, *result), one["at"])
    return sorted(arrivals, key=lambda row: (row.version, arrivals[row]))


def _by_key(rows: Sequence[Row]) -> dict[str, list[Row]]:
    by_key: dict[str, list[Row]] = defaultdict(list)
    for row in rows:
        by_key[row.sku].append(row)
    return by_key


def check_exactly_once(rows: Sequence[Row], items: Mapping[str, Item]) -> Check:
    """Check that the stored items are the result of the acknowledged writes, each applied once, and of no other write.

    The load client retries a write until it gets a response. If it gives up on a write that was applied, this check fails too,
    because nothing shows that the write was applied only once.
    """
    check = Check("every acknowledged write applied exactly once")
    for id_, count in Counter(row.id for row in rows).items():
        check.expect(count == 1, f"{id_} was acknowledged, and was applied {count} times")
    by_key = _by_key(rows)
    for sku in sorted(by_key.keys() | items.keys()):
        ledger, item = by_key.get(sku, []), items.get(sku, NEW_ITEM)
        makers: dict[int, str] = {}
        for row in ledger:
            first = makers.setdefault(row.version, row.id)
            check.expect(first == row.id, f"{first} and {row.id} both made version {row.version} of {sku}: one is lost")
            check.expect(
                row.version <= item["version"],
                f"{row.id} was acknowledged as version {row.version} of {sku}, but the cell has {item['version']}",
            )
        for version in range(1, item["version"] + 1):
            check.expect(
                version in makers,
                f"no response has version {version} of {sku}: a write was applied twice, or was never answered",
            )
        check.expect(
            reduce(applied, ledger, NEW_ITEM)["chain"] == item["chain"],
            f"the hash chain of {sku} in the cell is not that of its acknowledged writes",
        )
    return check


def check_order(run: Run, rows: Sequence[Row]) -> Check:
    """Check that the ledger agrees with the real-time order of each key's writes and reads."""
    check = Check("per-key order kept")
    by_key = _by_key(rows)
    newest_sent: dict[str, list[int]] = {}
    for key, ledger in by_key.items():
        latest, latest_id = -1, ""
        sent_by = newest_sent[key] = [-1]
        for row in ledger:
            told = run.told.get(row.id)
            if told is not None:
                check.expect(
                    told.answered is None or told.answered >= latest,
                    f"{row.id} was answered before {latest_id} of the same key was sent, but applied after it",
                )
                if told.sent > latest:
                    latest, latest_id = told.sent, row.id
            sent_by.append(latest)
    _check_reads(check, run, by_key, newest_sent)
    return check


def _check_reads(check: Check, run: Run, by_key: dict[str, list[Row]], newest_sent: dict[str, list[int]]) -> None:
    """Check that each read shows all writes acknowledged before it, and only writes sent before its end."""
    acknowledged: dict[str, list[tuple[int, int]]] = defaultdict(list)  # when answered, highest version so far
    for key, ledger in by_key.items():
        answered = sorted(
            (told.answered, row.version)
            for row in ledger
            if (told := run.told.get(row.id)) is not None and told.answered is not None
        )
        highest = 0
        for at, version in answered:
            highest = max(highest, version)
            acknowledged[key].append((at, highest))
    for key, sent, answered_at, answer in run.reads:
        version, stock = answer["version"], answer["stock"]
        ledger = by_key.get(key, [])
        if not 0 <= version <= len(ledger):
            check.expect(holds=False, problem=f"a read of {key} saw version {version} of {len(ledger)}")
            continue
        true_stock = ledger[version - 1].stock if version else 0
        check.expect(stock == true_stock, f"a read of {key} saw stock {stock} at version {version}, not {true_stock}")
        before = bisect_left(acknowledged[key], (sent, -1))
        floor = acknowledged[key][before - 1][1] if before else 0
        check.expect(version >= floor, f"a read of {key} saw version {version} after {floor} was acknowledged")
        newest = newest_sent[key][version] if version else -1
        check.expect(newest <= answered_at, f"a read of {key} saw version {version} before it was asked for")


def check_tokens(rows: Sequence[Row]) -> Check:
    """Check that the fencing tokens of each key never fall."""
    check = Check("fencing tokens never falling")
    highest: dict[str, Row] = {}
    for row in rows:
        before = highest.get(row.sku)
        if before is not None:
            check.expect(
                row.token >= before.token,
                f"{row.id} was applied to {row.sku} under token {row.token} after {before.id} under {before.token}",
            )
        if before is None or row.token > before.token:
            highest[row.sku] = row
    return check


def check_restarts(run: Run) -> Check:
    """Check that each request that was under way during a restart was answered at its first attempt."""
    check = Check("no request failed while an instance was restarted")
    for restart in run.restarts:
        until = run.ended if restart.until is None else restart.until
        check.examined += sum(restart.at <= at <= until for at, _, _ in run.successes)
        for at, id_, why in run.failed:
            if restart.at <= at <= until:
                check.expect(holds=False, problem=f"{id_} failed during the restart of {restart.what}: {why}")
    return check


def check_items(rows: Sequence[Row], items: Mapping[str, Item]) -> Check:
    """Check that each item is the sum of its ledger entries, whose versions are 1, 2, 3 without a gap."""
    check = Check("every item is the sum of its ledger")
    sums: dict[str, tuple[int, int]] = {}
    for row in rows:
        stock, version = sums.get(row.sku, (0, 0))
        after = stock + row.quantity if row.op == "restock" else stock - row.quantity
        stock = after if row.accepted else stock
        check.expect(
            (row.stock, row.version, row.accepted) == (stock, version + 1, after >= 0),
            f"{row.id} left {row.sku} at version {row.version} and stock {row.stock}, not {version + 1} and {stock}",
        )
        sums[row.sku] = (row.stock, row.version)
    stored = {sku: (item["stock"], item["version"]) for sku, item in items.items()}
    check.expect(stored == sums, "the items are not what the ledger ends with")
    return check


def longest_gap(run: Run, kill: Kill | Restart, kind: str | None) -> int:
    """Return the longest time without an answer (of one type) between a kill and the next one, in microseconds.

    For a restart, it is the longest one until its end.
    """
    until = kill.until if isinstance(kill, Restart) else None
    if until is None:
        until = min((other.at for other in run.kills if other.at > kill.at), default=kill.at + GAP_WINDOW)
    times = [at for at, type_, _ in run.successes if kind is None or type_ == kind]
    before = max((at for at in times if at <= kill.at), default=kill.at)
    after = [at for at in times if kill.at < at <= until]
    points = [before, *after]
    if not after:
        return max(0, min(run.ended, until) - before)
    return max(later - earlier for earlier, later in pairwise(points))


def slowest_answer(run: Run, kill: Kill) -> int:
    """Return the longest time from first attempt to answer among the requests that a kill has affected.

    A request belongs to the first kill during its time, otherwise to the last one before it.
    """
    slowest = 0
    for told in run.told.values():
        if told.answered is None:
            continue
        met = next((one for one in run.kills if told.sent <= one.at < told.answered), None)
        if met is None:
            met = next((one for one in reversed(run.kills) if one.at < told.sent), None)
        if met is kill:
            slowest = max(slowest, told.answered - told.sent)
    return slowest


def answers(run: Run) -> list[dict[str, Any]]:
    """The answer to each request, in the order in which they were sent; without one there is only the request."""
    return [
        {"id": id_, "type": told.type, "key": told.key}
        | {name: value for name, value in (told.answers[0] if told.answers else {}).items() if name not in _NOTED}
        for id_, told in run.told.items()
    ]


def report(run: Run, checks: Sequence[Check]) -> dict[str, Any]:
    """What a user wants to know, as a JSON document."""
    seconds = (run.ended - (run.began or 0)) / 1_000_000
    types = Counter(type_ for _, type_, _ in run.successes)
    instances: dict[str, Counter[str]] = defaultdict(Counter)
    for _, type_, instance in run.successes:
        instances[instance][type_] += 1
    return {
        "holds": all(check.holds for check in checks),
        "seconds": round(seconds, 3),
        "requests": {
            "distinct": len(run.told),
            "answered": len(run.successes),
            "per_second": round(len(run.successes) / seconds, 1) if seconds else None,
            "reads": types["read"],
            "writes": types["write"],
            "sent": sum(told.attempts for told in run.told.values()),
            "never_answered": sum(told.answered is None for told in run.told.values()),
            "outcome_unknown": run.unknown,
            "failures": dict(sorted(run.failures.items())),
        },
        "instances": {name: dict(sorted(counts.items())) for name, counts in sorted(instances.items())},
        "latency_ms": {kind: _latency(run, kind) for kind in ("read", "write")},
        "restarts": [
            _fault(run, restart) | {"seconds": round(((restart.until or run.ended) - restart.at) / 1_000_000, 3)}
            for restart in run.restarts
        ],
        "kills": [
            _fault(run, kill) | {"slowest_answer_ms": round(slowest_answer(run, kill) / 1_000, 1)} for kill in run.kills
        ],
        "checks": [
            {
                "promise": check.name,
                "holds": check.holds,
                "examined": check.examined,
                "problems": len(check.problems),
                "first_problems": check.problems[:PROBLEMS_SHOWN_MAX],
            }
            for check in checks
        ],
    }


def _fault(run: Run, fault: Kill | Restart) -> dict[str, Any]:
    return {
        "what": fault.what,
        "at_s": round((fault.at - (run.began or 0)) / 1_000_000, 3),
        "longest_gap_ms": round(longest_gap(run, fault, None) / 1_000, 1),
        "longest_gap_reads_ms": round(longest_gap(run, fault, "read") / 1_000, 1),
        "longest_gap_writes_ms": round(longest_gap(run, fault, "write") / 1_000, 1),
    }


def _latency(run: Run, kind: str) -> dict[str, float]:
    """Return percentiles of the time from first attempt to answer, retries included."""
    times = sorted(
        (told.answered - told.sent) / 1_000
        for told in run.told.values()
        if told.type == kind and told.answered is not None
    )
    if not times:
        return {}
    return {
        f"p{percent}": round(times[min(len(times) - 1, len(times) * percent // 100)], 2) for percent in (50, 99)
    } | {"max": round(times[-1], 2)}

"""Checks a recorded history against the cell's guarantees.

Start with `check_history`. Each guarantee has one function, which returns a message for each violation.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

from synod.tools.sim import (
    NEVER,
    STEPS_MAX,
    Attempt,
    Holding,
    Seen,
    exclusive,
    explain,
    watches_ordered,
    witnessed,
)

from ._history import Record

KEPT_MAX: Final = 20
"""Most violations of one promise that are reported; the first one matters most."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A violation of a guarantee."""

    promise: str
    what: str


@dataclass(slots=True)
class Verdict:
    """The result of checking a history.

    Args:
        examined: the number of facts that were checked for each guarantee.
        findings: the violations; empty if all guarantees hold.
    """

    examined: dict[str, int] = field(default_factory=dict)
    findings: list[Finding] = field(default_factory=list)

    @property
    def holds(self) -> bool:
        """Whether there was no violation."""
        return not self.findings


@dataclass(frozen=True, slots=True)
class Attempted:
    """A request with its response."""

    id: int
    client: int
    op: str
    key: str
    asked: Record
    called: int
    returned: int
    answer: Record | None
    refused: str | None


class Facts:
    """The records of a history, grouped by event and by operation."""

    def __init__(self, records: Sequence[Record]) -> None:
        calls: dict[int, Record] = {}
        ends: dict[int, Record] = {}
        self.events: dict[str, list[Record]] = defaultdict(list)
        for record in records:
            if "event" in record:
                self.events[record["event"]].append(record)
            elif "call" in record:
                calls[record["id"]] = record
            else:
                ends[record["id"]] = record
        self.attempts: dict[str, list[Attempted]] = defaultdict(list)
        for id_, call in calls.items():
            end = ends.get(id_, {})
            told = "ok" in end or "refused" in end
            self.attempts[call["call"]].append(
                Attempted(
                    id=id_,
                    client=call["client"],
                    op=call["call"],
                    key=call["key"],
                    asked=call,
                    called=call["at"],
                    returned=end["at"] if told else NEVER,
                    answer=end.get("ok"),
                    refused=end.get("refused"),
                )
            )


type Kind = Literal["armed", "event", "reply"]

type Checker = Callable[[Facts], tuple[int, list[str]]]
"""Returns the number of facts that were checked, and a sentence for each violation."""


def check_history(records: Sequence[Record], *, steps_max: int = STEPS_MAX) -> Verdict:
    """Check a history against every guarantee."""
    facts = Facts(records)
    promises: dict[str, Checker] = {
        "each register is linearizable, by the order that answers name": _witnessed,
        "each register is linearizable, by search": lambda f: _searched(f, steps_max),
        "a lock has one holder, and its tokens rise": _locks,
        "an ephemeral lives as long as its session, and no longer": _ephemerals,
        "a counter counts each addition once": _counters,
        "what was acknowledged is there at the end, once": _kept,
        "a watch tells of a change before a reply shows it": _watches,
        "replicas have equal digests at equal slots": _digests,
        "no replica ends by itself, or goes on with a disk that failed": _ends,
        "an emptied or older disk never votes beside those that have seen more": _forgetful,
        "once all faults are healed, everybody comes on": _progress,
    }
    verdict = Verdict()
    for promise, examine in promises.items():
        verdict.examined[promise], breaches = examine(facts)
        verdict.findings.extend(Finding(promise, what) for what in breaches[:KEPT_MAX])
    return verdict


def _registers(facts: Facts) -> dict[str, list[Attempt]]:
    found: dict[str, list[Attempt]] = defaultdict(list)
    for kind in ("read", "write", "cas"):
        for a in facts.attempts[kind]:
            if a.refused is not None and (a.op != "cas" or a.refused != "BadVersion"):
                continue  # it was not applied, and says nothing about the register
            if kind == "read" and a.answer is None:
                continue
            answer = a.answer or {}
            found[a.key].append(
                Attempt(
                    id=a.id,
                    client=a.client,
                    kind=a.op,  # type: ignore[arg-type]  # one of the three above
                    value=answer["value"] if kind == "read" else a.asked["value"],
                    version=answer.get("version", -1),
                    zxid=answer.get("mzxid", 0),
                    expected=a.asked.get("expected", -1),
                    called=a.called,
                    returned=a.returned,
                    refused=a.refused is not None,
                )
            )
    return found


def _witnessed(facts: Facts) -> tuple[int, list[str]]:
    """Check that the registers are linearizable in the order of their zxids."""
    registers = _registers(facts)
    breaches = [f"{key}: {wrong}" for key, attempts in sorted(registers.items()) if (wrong := witnessed(attempts))]
    return sum(map(len, registers.values())), breaches


def _searched(facts: Facts, steps_max: int) -> tuple[int, list[str]]:
    """Search for a linearization with only requests, responses and times (Wing and Gong, with Lowe's cache).

    A request with an unknown outcome may take effect at any later time.
    """
    registers = _registers(facts)
    breaches = []
    for key, attempts in sorted(registers.items()):
        try:
            wrong = explain(attempts, steps_max=steps_max)
        except TimeoutError:
            wrong = f"no verdict after {steps_max} steps: too many attempts were under way at once"
        if wrong:
            breaches.append(f"{key}: {wrong}")
    return sum(map(len, registers.values())), breaches


def _locks(facts: Facts) -> tuple[int, list[str]]:
    """A client provably holds a lock from the answer to the last time at which the lock's own check passed."""
    until = {event["id"]: event["until"] for event in facts.events["held"]}
    return _owners(facts.attempts["lock"], "token", until)


def _owners(attempts: Sequence[Attempted], number: str, until: dict[int, int]) -> tuple[int, list[str]]:
    """Check things that one client has at a time, with a number that rises from owner to owner."""
    by_key: dict[str, list[Attempted]] = defaultdict(list)
    for a in attempts:
        if a.answer is not None:
            by_key[a.key].append(a)
    breaches = []
    for key, got in sorted(by_key.items()):
        wrong = exclusive(
            [
                Holding(key, a.client, _of(a, number), a.returned, until[a.id])
                for a in got
                if until.get(a.id, 0) >= a.returned  # otherwise nothing proves that it was held at all
            ]
        )
        if wrong:
            breaches.append(f"{wrong} (microseconds)")
        breaches += [f"{key}: the {number} {n} was issued twice" for n in _twice([_of(a, number) for a in got])]
        breaches += [
            f"{key}: id {a.id} got the {number} {_of(a, number)}, although {n} had been issued before its request"
            for a, n in _falling(got, number)
        ]
    return sum(map(len, by_key.values())), breaches


def _falling(attempts: Sequence[Attempted], number: str) -> list[tuple[Attempted, int]]:
    """Return attempts whose number is below one that was answered before they were sent, with that higher number."""
    done = sorted(attempts, key=lambda a: a.returned)
    found = []
    at = highest = 0
    for a in sorted(attempts, key=lambda a: a.called):
        while at < len(done) and done[at].returned < a.called:
            highest = max(highest, _of(done[at], number))
            at += 1
        if _of(a, number) < highest:
            found.append((a, highest))
    return found


def _of(a: Attempted, number: str) -> int:
    """Return a number from an answer."""
    assert a.answer is not None
    return int(a.answer[number])


def _twice(numbers: Sequence[int]) -> list[int]:
    return sorted(number for number, count in Counter(numbers).items() if count > 1)


def _ephemerals(facts: Facts) -> tuple[int, list[str]]:
    """Check that an ephemeral znode stays while its session lives, and that none is left at the end."""
    until = {event["id"]: event["until"] for event in facts.events["owned"]}
    examined, breaches = _owners(facts.attempts["create"], "czxid", until)
    created = {a.id: a for a in facts.attempts["create"]}
    deletions: dict[str, list[Attempted]] = defaultdict(list)
    for d in facts.attempts["delete"]:
        if d.refused is None:
            deletions[d.key].append(d)
    for event in facts.events["vanished"]:
        a = created[event["id"]]
        # Another client that has lost its session may delete this znode by name, taking it for its own.
        if not any(
            d.client != a.client and d.called <= event["at"] and d.returned >= a.called for d in deletions[a.key]
        ):
            breaches.append(
                f"{a.key} of client {a.client} (id {a.id}) was gone at {event['at'] / 1e6:.6f} s: {event['what']}, though "
                f"no client had deleted it and its session was served afterwards"
            )
    for final in facts.events["final"]:
        breaches += [
            f"{path} exists at the end, although its session has ended" for path in final.get("ephemerals", ())
        ]
    return examined, breaches


def _counters(facts: Facts) -> tuple[int, list[str]]:
    """Check that the sums in the responses and the final sum match the additions."""
    adds: dict[str, list[Attempted]] = defaultdict(list)
    for a in facts.attempts["add"]:
        adds[a.key].append(a)
    breaches: list[str] = []
    for key, attempts in sorted(adds.items()):
        acked = [a for a in attempts if a.answer is not None]
        maybe = sum(a.answer is None and a.refused is None for a in attempts)
        values = [_of(a, "value") for a in acked]
        breaches += [f"{key}: two additions returned {value}" for value in _twice(values)]
        breaches += [
            f"{key}: id {a.id} returned {_of(a, 'value')}, although {value} had been returned before its request"
            for a, value in _falling(acked, "value")
        ]
        for final in facts.events["final"]:
            value = final["counters"].get(key)
            if value is not None and not len(acked) <= value <= len(acked) + maybe:
                breaches.append(
                    f"{key} is {value} at the end (replica {final['replica']}), after {len(acked)} acknowledged additions "
                    f"and {maybe} of unknown outcome"
                )
    return sum(map(len, adds.values())), breaches


def _kept(facts: Facts) -> tuple[int, list[str]]:
    """Check sequential znodes, each with a unique value."""
    breaches: list[str] = []
    acked = {a.asked["value"]: a for a in facts.attempts["append"] if a.answer is not None}
    refused = {a.asked["value"]: a for a in facts.attempts["append"] if a.refused is not None}
    asked = {a.asked["value"] for a in facts.attempts["append"]}
    examined = len(acked)
    for final in facts.events["final"]:
        entries: dict[str, str] | None = final.get("entries")
        if entries is None:
            continue
        where = f"at the end (replica {final['replica']})"
        names: dict[str, list[str]] = defaultdict(list)
        for name, value in entries.items():
            names[value].append(name)
        for value, a in acked.items():
            assert a.answer is not None
            if a.answer["name"] not in names.get(value, ()):
                breaches.append(
                    f"the entry {value!r}, acknowledged as {a.answer['name']} (id {a.id}), is missing {where}"
                )
        for value, many in names.items():
            if len(many) > 1:
                breaches.append(f"the entry {value!r} is there {len(many)} times {where}: {', '.join(sorted(many))}")
            if value in refused:
                breaches.append(
                    f"the entry {value!r} is there {where}, though it was refused ({refused[value].refused})"
                )
            elif value not in asked:
                breaches.append(f"the entry {value!r} is there {where}, and no client wrote it")
    finals = facts.events["final"]
    for one in finals[1:]:
        breaches += [
            f"replicas {finals[0]['replica']} and {one['replica']} show different {part} at the end, after a sync"
            for part in ("registers", "counters", "names")
            if one.get(part) != finals[0].get(part)
        ]
    return examined, breaches


def _watches(facts: Facts) -> tuple[int, list[str]]:
    """Check that no event is missing, repeated, or later than the response that shows its change."""
    seen: dict[tuple[int, int], list[Seen]] = defaultdict(list)
    for record in facts.events["watch"]:
        # A client that removes a watch, or loses it with its session, expects no event: treat it as delivered.
        kind: Kind = "event" if record["kind"] == "over" else record["kind"]
        seen[record["client"], record["session"]].append(Seen(kind, record["key"], record["mzxid"]))
    breaches = []
    for (client, session), items in sorted(seen.items()):
        wrong = watches_ordered(items)
        if wrong:
            breaches.append(f"client {client}, session {session:#x}: {wrong}")
    return sum(record["kind"] == "event" for record in facts.events["watch"]), breaches


def _digests(facts: Facts) -> tuple[int, list[str]]:
    """Check that all replicas have the same digest for the same slot."""
    by_slot: dict[int, dict[str, list[int]]] = defaultdict(lambda: defaultdict(list))
    for record in facts.events["digest"]:
        by_slot[record["slot"]][record["digest"]].append(record["replica"])
    breaches = [
        f"at slot {slot} the replicas differ: "
        + "; ".join(f"{digest} of {', '.join(map(str, who))}" for digest, who in sorted(found.items()))
        for slot, found in sorted(by_slot.items())
        if len(found) > 1
    ]
    begun = facts.events["torment"][0]
    if facts.events["end"] and begun["replicas"] and not facts.events["equal"]:
        breaches.append("the replicas were never seen at one slot after all faults were healed")
    return len(facts.events["digest"]), breaches


def _ends(facts: Facts) -> tuple[int, list[str]]:
    """Check that a failed write or sync ends a replica with its exit code, and that none exits without a cause."""
    breaches = [
        f"replica {record['replica']} ended with {record['code']} at {record['at'] / 1e6:.3f} s: {record['said']}"
        for record in facts.events["ended"]
    ]
    breaches += [
        f"replica {record['replica']} continued for {record['seconds']:.1f} s after its disk had failed"
        for record in facts.events["went-on"]
    ]
    breaches += [
        f"replica {record['replica']} called {record['calls']} {record['times']} times, although the first call had "
        f"failed"
        for record in facts.events["tried-again"]
    ]
    return len(facts.events["started"]), breaches


def _forgetful(facts: Facts) -> tuple[int, list[str]]:
    """Check that disks that have lost data did not vote beside the replicas that have seen more."""
    breaches = []
    for event in facts.events["forgetful"]:
        if not event["voted"]:
            continue
        ids = " and ".join(map(str, event["replicas"]))
        beside = " and ".join(map(str, event["beside"]))
        what = f"made a quorum with {beside}" if beside else "went on"
        breaches.append(f"replica {ids} {what} at {event['at'] / 1e6:.3f} s, on an {event['disk']} disk")
    return len(facts.events["forgetful"]), breaches


def _progress(facts: Facts) -> tuple[int, list[str]]:
    """Check that each replica is ready and each client succeeds after the faults."""
    breaches = [
        f"{record['what']} had no success within {record['seconds']:g} s after all faults were healed"
        for record in facts.events["stuck"]
    ]
    return len(facts.events["came-on"]), breaches

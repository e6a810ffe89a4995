"""The failure detector: which instances count as failed before their session expires. The code is pure; time is an argument.

Each instance probes the internal ports of three others, its neighbors in a ring. The cost for each instance is therefore constant,
however many instances there are.

    result of the probes                    the other instance is
    --------------------------------------  ---------------------------------------------------------------
    a response                              not suspected
    connections refused for 0.3 s           suspected
    no response for 1 s                     suspected
    an error on this machine                unchanged: the error says nothing about the other instance

Time in which this process was itself delayed is not counted: on an overloaded machine all instances are slow, and none has failed.

An instance counts as failed ("lost") when more than half of its probers suspect it. If that applies to more than half of all
instances, none counts as failed: the cause is then a network partition or overload. The result is only a guess. An instance that
counts as failed may be alive, and may believe that it still owns its keys.

No keys move when a service has only two instances, and they cannot reach each other. Whatever the probes say, the keys
of an instance whose session expires are reassigned. Probing, four times per second, takes a little CPU time even when idle.

`ProbeHistory` is one instance's opinion, `lost_among` combines the opinions, and `FailureVerdict` decides when to act on them.
Ref: `balance/_health` distinguishes the same two kinds of failure, and limits the uncertain kind in the same way.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from enum import Enum
from typing import Final

from synod.formats.services import Instance

WATCHERS: Final = 3
"""Number of instances that watch each one: the least of which one may be wrong and one lost with the same machine."""

TICK_S: Final = 0.1
"""Time between two calls of `ProbeHistory.tick`."""

ASK_S: Final = 0.25
"""Time from an answer to the next question."""

REFUSED_S: Final = 0.3
"""Duration of refused connections that makes an instance a suspect: a host immediately refuses those to a dead process."""

SILENT_S: Final = 1.0
"""Time without an answer that makes a suspect: longer than the usual stalls of a Python process, such as a collection of
garbage or a large import."""

SETTLE_S: Final = 0.5
"""How long suspects may still say that they suspect their accusers: two instances that lose each other notice it within
one `ASK_S`, and write it to the cell."""

_LATE_S: Final = TICK_S / 2
"""Time by which a tick may be late and still count in full."""


class ProbeResult(Enum):
    """The result of one probe of another instance."""

    ANSWERED = "answered"
    REFUSED = "refused"
    SILENT = "silent"
    UNRELATED = "unrelated"
    """It failed for a reason on this machine."""


class _Probed:
    """The recent probes of one instance. Times are on the clock of `ProbeHistory`."""

    __slots__ = ("ask_at", "is_asked", "is_suspect", "refused_since", "silent_since")

    def __init__(self) -> None:
        self.is_asked = False
        self.is_suspect = False
        self.ask_at = 0.0
        self.silent_since: float | None = None
        self.refused_since: float | None = None


class ProbeHistory:
    """What one instance has observed about the instances that it probes.

    Call `tick` every `TICK_S`, probe the instances that it returns, and report each `ProbeResult`.
    """

    __slots__ = ("_now", "_ticked_at", "_watched")

    def __init__(self) -> None:
        self._watched: dict[str, _Probed] = {}
        self._ticked_at = 0.0
        self._now = 0.0  # seconds in which this process was on time

    @property
    def suspects(self) -> frozenset[str]:
        """The watched instances that seem to be lost."""
        return frozenset(name for name, watched in self._watched.items() if watched.is_suspect)

    def tick(self, names: Iterable[str], now: float) -> list[str]:
        """Return the instances to ask now.

        Args:
            names: all instances to watch. The evidence about all others is dropped.
            now: seconds of a monotonic clock.
        """
        self._now += min(now - self._ticked_at, TICK_S + _LATE_S)
        self._ticked_at = now
        self._watched = {name: self._watched.get(name) or _Probed() for name in names}
        due = []
        for name, watched in self._watched.items():
            if watched.silent_since is not None and self._now - watched.silent_since >= SILENT_S:
                watched.is_suspect = True
            if not watched.is_asked and self._now >= watched.ask_at:
                watched.is_asked = True
                if watched.silent_since is None:
                    watched.silent_since = self._now
                due.append(name)
        return due

    def heard(self, name: str, reply: ProbeResult) -> None:
        """Take note of what the last question to an instance has brought."""
        watched = self._watched.get(name)
        if watched is None:
            return
        watched.is_asked = False
        watched.ask_at = self._now
        if reply is ProbeResult.REFUSED:
            if watched.refused_since is None:
                watched.refused_since = self._now
            elif self._now - watched.refused_since >= REFUSED_S:
                watched.is_suspect = True
        else:
            watched.refused_since = None
        if reply in (ProbeResult.ANSWERED, ProbeResult.UNRELATED):
            watched.silent_since = None
            watched.ask_at += ASK_S
        if reply is ProbeResult.ANSWERED:
            watched.is_suspect = False


def ring_of(instances: Iterable[Instance]) -> tuple[str, ...]:
    """Return the names of the instances that are watched, in the order of the ring: all instances compute the same.

    Neighbours are on different machines, unless one machine has more than half of the instances. So when a machine is
    lost, most of those that watch its instances are not.
    """
    machines = {each.name: each.address.rpartition(":")[0] for each in instances if each.weight > 0 and each.address}
    sizes = Counter(machines.values())
    grouped = sorted(machines, key=lambda name: (-sizes[machines[name]], machines[name], name))
    ring = [""] * len(grouped)
    half = (len(grouped) + 1) // 2
    ring[::2], ring[1::2] = grouped[:half], grouped[half:]
    return tuple(ring)


def watched_by(ring: Sequence[str], name: str) -> tuple[str, ...]:
    """Return the instances that one instance watches: those before it in the ring."""
    if name not in ring:
        return ()
    place = ring.index(name)
    return tuple(ring[place - far] for far in range(1, min(WATCHERS, len(ring) - 1) + 1))


def lost_among(ring: Sequence[str], suspicions: Mapping[str, AbstractSet[str]]) -> frozenset[str]:
    """Return the instances that count as lost.

    Args:
        ring: of all instances.
        suspicions: for each instance, the ones that it suspects.
    """
    suspected = Counter(
        name for watcher, suspects in suspicions.items() for name in watched_by(ring, watcher) if name in suspects
    )
    watchers = min(WATCHERS, len(ring) - 1)
    lost = frozenset(name for name, count in suspected.items() if 2 * count > watchers)
    return lost if 2 * len(lost) <= len(ring) else frozenset()


class FailureVerdict:
    """Decides when a suspected instance counts as failed.

    Two instances that cannot reach each other suspect each other, and then neither counts as failed. But one of them publishes its
    suspicion first. So the verdict is delayed while the suspects' own reports could still change it.
    """

    __slots__ = ("_due",)

    def __init__(self) -> None:
        self._due: dict[str, tuple[float, float]] = {}  # since when it is suspected, and from when on it counts as lost

    def heard(self, ring: Sequence[str], suspicions: Mapping[str, AbstractSet[str]], now: float) -> None:
        """Take note of the instances and their suspicions."""
        found = lost_among(ring, suspicions)
        contradicted = dict(suspicions) | {name: frozenset(watched_by(ring, name)) for name in found}
        certain = lost_among(ring, contradicted)
        due = {}
        for name in found:
            since = self._due.get(name, (now, now))[0]
            due[name] = since, since if name in certain else since + SETTLE_S
        self._due = due

    def lost(self, now: float) -> frozenset[str]:
        """Return the instances that count as lost."""
        return frozenset(name for name, (_, at) in self._due.items() if now >= at)

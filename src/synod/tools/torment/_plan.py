"""Draw the faults of a run from a seed. The same seed gives the same plan, whatever the cell does."""

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

FAULTS: Final[Mapping[str, str]] = {
    "kill": "SIGKILL, and a start some time later",
    "pause": "SIGSTOP, and SIGCONT some time later",
    "partition": "two groups of replicas cannot reach each other",
    "one-way": "one replica still receives from another, which no longer receives from it",
    "isolate": "the leader cannot reach other replicas, while clients still reach it",
    "chain": "replicas in a row, each of which reaches only its neighbours; or a star with one in the centre",
    "loss": "part of the data between replicas is lost, and sent again by TCP",
    "delay": "data between replicas arrives late",
    "restart": "a rolling restart: SIGTERM and a start, one replica after another",
    "power": "SIGKILL of all replicas at once",
    "answers": "requests reach a replica, and its answers do not reach the clients",
    "transfer": "the leader is asked to transfer its leadership",
    "members": "a replica is added and another one removed, or one loses its disk and is replaced",
    "clock": "the wall clock of a replica jumps by seconds to years, forwards or backwards",
    "sync-error": "the disk refuses to sync: the replica must stop at once, and not try again",
    "write-error": "the disk refuses a write: the replica must stop at once",
    "slow-disk": "each sync takes long",
    "disk-hang": "no sync ends for a while",
    "disk-full": "the disk of a replica is full",
    "emptied-disk": "a data directory is deleted and formatted again, and the replica starts with the same config",
    "older-disk": "an older copy of a data directory is restored while all other voters run",
    "power-cut": "all replicas or one lose power: unsynced writes are lost, torn or reordered",
}
"""Every class of faults, with a description."""

type Target = Literal["leader", "follower", "any"]

TARGETS: Final[Sequence[Target]] = ("leader", "leader", "follower", "any")

GAP_S: Final = (0.3, 2.2)
"""Time between the beginnings of two faults: about fifty a minute, so that some overlap."""

LASTS_S: Final[Mapping[str, tuple[float, float]]] = {
    "kill": (0.0, 3.0),
    "pause": (0.2, 4.0),
    "partition": (0.5, 6.0),
    "one-way": (0.5, 5.0),
    "isolate": (0.5, 5.0),
    "chain": (1.0, 6.0),
    "loss": (1.0, 5.0),
    "delay": (1.0, 5.0),
    "restart": (0.0, 0.5),
    "power": (0.0, 1.0),
    "answers": (0.5, 4.0),
    "transfer": (0.0, 0.0),
    "members": (0.0, 1.0),
    "clock": (0.0, 0.0),
    "sync-error": (0.0, 1.5),
    "write-error": (0.0, 1.5),
    "slow-disk": (1.0, 4.0),
    "disk-hang": (0.5, 5.0),
    "disk-full": (1.0, 5.0),
    "emptied-disk": (0.0, 1.0),
    "older-disk": (0.0, 1.0),
    "power-cut": (0.0, 1.0),
}

QUIET_S: Final = 1.5
"""Time between the start of the load and the first fault."""


@dataclass(frozen=True, slots=True)
class Planned:
    """A fault of the plan.

    Args:
        at: seconds from the start of the load.
        fault: a key of FAULTS.
        lasts: its duration in seconds.
        target: the role of the replica, for faults of one replica; the leader is known only at run time.
        pick: from 0 to 1; chooses among the replicas that qualify.
        strength: from 0 to 1; for example the length of a delay, or the size of the smaller group.
        drop: whether connections are reset, or held and continued afterwards.
    """

    at: float
    fault: str
    lasts: float
    target: Target
    pick: float
    strength: float
    drop: bool


def draw_plan(seed: int, seconds: float, faults: Sequence[str]) -> list[Planned]:
    """Draw the faults of a run.

    Each class appears once before any appears twice, so that short runs include as many as possible.
    """
    rng = random.Random(seed)
    plan: list[Planned] = []
    bag: list[str] = []
    at = min(QUIET_S, seconds / 10)
    while faults:
        if not bag:
            bag = list(faults)
            rng.shuffle(bag)
        fault = bag.pop()
        lasts = rng.uniform(*LASTS_S[fault])
        target: Target = rng.choice(TARGETS)
        planned = Planned(
            at=round(at, 3),
            fault=fault,
            lasts=round(min(lasts, max(0.2, seconds - at)), 3),
            target=target,
            pick=rng.random(),
            strength=rng.random(),
            drop=rng.random() < 0.5,
        )
        if at >= seconds:
            break
        plan.append(planned)
        at += rng.uniform(*GAP_S)
    return plan

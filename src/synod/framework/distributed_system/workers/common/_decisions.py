"""What a worker does in each phase of an exchange, and the rules that keep slots and locks from deadlocking. There is no I/O here.

A write needs a slot and its key's lock. It must not hold one while it waits long for the other, because a running handler holds a
slot and may wait for a key. Five rules ensure that:

1. If the key is locked, the write gives its slot back. So the requests for a hot key occupy no slots.
2. With the lock, the write is the first to get the next slot. The key stands still meanwhile, so the write tells its caller
   immediately, who moves it if another worker is idle. That costs its turn for the key.
3. It gives the lock up if a handler waits for the same key, because that handler's slot would never become free.
4. It also gives the lock up if no slot comes for another reason. That costs its turn too, so it first waits about as long as
   the turn has taken.
5. A write that has given up its lock keeps its slot for a while in its next attempt. Otherwise it could lose every turn.
   A write that has moved does so only as a last resort. Moves are common beside long reads, and the waiting writes would
   fill the idle workers, so that no write could move and the key would stand still.

A large result keeps its slot until it has been sent, so that the slots limit the worker's memory. It does not keep its lock.

`_ROWS` decides for the worker, and `serving._exchange` carries the actions out. The functions at the end give the times, and the
caller's part of the rules.
"""

from enum import IntEnum, auto
from typing import Final


class Phase(IntEnum):
    """Where an exchange stands. The phase also says what the exchange holds."""

    QUEUED = auto()  # it waits for a slot
    PREPARING = auto()  # it has a slot, and waits for a frame of the caller
    LOCKING = auto()  # a write has a slot, and waits for its lock
    PARKED = auto()  # a write waits for its lock without a slot
    NEEDS_SLOT = auto()  # a write has its lock, and waits for a slot
    RUNNING = auto()  # it has a slot, and a write has its lock
    SENDING = auto()  # it has a slot, releases its lock, and sends a large result
    ENDING = auto()  # it releases its lock


class Event(IntEnum):
    """What happens to an exchange."""

    GOT_SLOT = auto()
    WRITE_ARRIVED = auto()
    KEY_STAYS_LOCKED = auto()  # for longer than the write may keep its slot
    GOT_LOCK = auto()
    SLOTS_ARE_TAKEN = auto()
    HANDLER_WAITS_FOR_KEY = auto()
    SLOT_IS_LATE = auto()
    HANDLER_STARTED = auto()
    RESULT_IS_LARGE = auto()
    ENDED = auto()  # with or without a result
    TICK = auto()
    CALLER_LEFT = auto()
    DRAIN_BEGAN = auto()


class Action(IntEnum):
    """What the worker does about an event."""

    NOTHING = auto()
    FREE_SLOT = auto()
    SHORTEN_WAIT = auto()  # for a slot, to `GRACE_S`
    GIVE_UP_LOCK = auto()
    SEND_BEAT = auto()
    SEND_FULL = auto()
    WATCH_HANDLER = auto()
    TELL_HANDLER = auto()  # that it is abandoned
    CANCEL = auto()
    DECLINE = auto()


_LOCKING: Final = (Phase.LOCKING, Phase.PARKED)
_NOT_STARTED: Final = (Phase.QUEUED, Phase.PREPARING, *_LOCKING, Phase.NEEDS_SLOT)
_WITH_SLOT: Final = (Phase.PREPARING, Phase.LOCKING, Phase.RUNNING, Phase.SENDING)
_WITHOUT_SLOT: Final = (Phase.QUEUED, Phase.PARKED, Phase.NEEDS_SLOT)
_SAME: Final = None

# fmt: off
_ROWS: Final[tuple[tuple[tuple[Phase, ...], Event, Phase | None, Action], ...]] = (
    # in these phases        this event                   leads to             and does
    ((Phase.QUEUED,),        Event.GOT_SLOT,              Phase.PREPARING,     Action.NOTHING),
    ((Phase.PREPARING,),     Event.WRITE_ARRIVED,         Phase.LOCKING,       Action.NOTHING),
    ((Phase.LOCKING,),       Event.GOT_LOCK,              Phase.PREPARING,     Action.NOTHING),
    ((Phase.LOCKING,),       Event.KEY_STAYS_LOCKED,      Phase.PARKED,        Action.FREE_SLOT),     # rules 1 and 5
    (_LOCKING,               Event.TICK,                  _SAME,               Action.SEND_BEAT),
    ((Phase.PARKED,),        Event.GOT_LOCK,              Phase.NEEDS_SLOT,    Action.NOTHING),       # rule 2
    ((Phase.NEEDS_SLOT,),    Event.SLOTS_ARE_TAKEN,       _SAME,               Action.SEND_FULL),     # rule 2
    ((Phase.NEEDS_SLOT,),    Event.TICK,                  _SAME,               Action.SEND_FULL),     # rule 2
    ((Phase.NEEDS_SLOT,),    Event.GOT_SLOT,              Phase.PREPARING,     Action.NOTHING),
    ((Phase.NEEDS_SLOT,),    Event.HANDLER_WAITS_FOR_KEY, _SAME,               Action.SHORTEN_WAIT),  # rule 3
    ((Phase.NEEDS_SLOT,),    Event.SLOT_IS_LATE,          _SAME,               Action.GIVE_UP_LOCK),  # rules 3 and 4
    ((Phase.PREPARING,),     Event.HANDLER_STARTED,       Phase.RUNNING,       Action.NOTHING),
    ((Phase.RUNNING,),       Event.TICK,                  _SAME,               Action.WATCH_HANDLER),
    ((Phase.RUNNING,),       Event.CALLER_LEFT,           _SAME,               Action.TELL_HANDLER),  # it keeps its key
    ((Phase.RUNNING,),       Event.RESULT_IS_LARGE,       Phase.SENDING,       Action.NOTHING),
    (_NOT_STARTED,           Event.CALLER_LEFT,           _SAME,               Action.CANCEL),
    (_NOT_STARTED,           Event.DRAIN_BEGAN,           _SAME,               Action.DECLINE),
    (_WITH_SLOT,             Event.ENDED,                 Phase.ENDING,        Action.FREE_SLOT),
    (_WITHOUT_SLOT,          Event.ENDED,                 Phase.ENDING,        Action.NOTHING),
)
# fmt: on

STEPS: Final[dict[tuple[Phase, Event], tuple[Phase, Action]]] = {
    **{(phase, event): (phase, Action.NOTHING) for phase in Phase for event in Event},
    **{(phase, event): (after or phase, action) for phases, event, after, action in _ROWS for phase in phases},
}
"""The next phase and the action for each phase and event. An event without a row changes nothing."""

GRACE_S: Final = 0.01
"""Rule 3: how long a write still waits for another handler's slot. Each delay stalls every user of its key."""

_SLOT_WAIT_S_MIN: Final = 0.25
_KEEP_SLOT_FACTOR: Final = 2

_FREE_MOVES_MAX: Final = 4
"""With 2, a simulated key with ten writers still stalls now and then beside three idle workers."""


def slot_wait_s(*, turn_s: float, lock_timeout_s: float) -> float:
    """Rule 4: return how long a write with its lock waits for a slot. The others who wait for the key must not time out."""
    return _SLOT_WAIT_S_MIN + min(turn_s, lock_timeout_s / 3)


def keep_slot_s(*, lost_turn_s: float) -> float:
    """Rule 5: return how long a write keeps its slot in its next attempt. The next turn may take a little longer."""
    return _KEEP_SLOT_FACTOR * lost_turn_s


def is_last_resort(*, moves: int, lost_turn_s: float, lock_wait_left_s: float) -> bool:
    """Rule 5: return whether a write that has moved keeps its slot, because it moves too often or has time for only one turn."""
    return moves > _FREE_MOVES_MAX or lock_wait_left_s < 2 * lost_turn_s

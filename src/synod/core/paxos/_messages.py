"""The Paxos messages that replicas exchange.

| message      | Lamport | from      | to        | when                                         | durable first                |
|--------------|---------|-----------|-----------|----------------------------------------------|------------------------------|
| Probe        |         | voter     | voters    | the leader seems gone                        | nothing                      |
| ProbeAnswer  |         | voter     | prober    | immediately                                  | nothing                      |
| Prepare      | 1a      | candidate | voters    | a quorum agrees that the leader is gone      | the candidate's own promise  |
| Promise      | 1b      | acceptor  | candidate | no higher ballot was promised                | the promise                  |
| Accept       | 2a      | leader    | all peers | a slot is proposed                           | nothing: its own acceptance counts once durable |
| Accepted     | 2b      | acceptor  | leader    | no higher ballot was promised                | the promise and the entry    |
| Preempted    |         | acceptor  | proposer  | Prepare, Accept or Heartbeat of a lower ballot | the higher promise         |
| Chosen       |         | leader    | all peers | a slot was chosen and no Accept tells it     | at a quorum: the entry       |
| Heartbeat    |         | leader    | all peers | each heartbeat period, and to confirm reads  | nothing                      |
| HeartbeatAck |         | all peers | leader    | immediately                                  | nothing                      |
| Fetch        |         | behind    | holder    | chosen slots are missing                     | nothing                      |
| Slots        |         | holder    | behind    | response to Fetch                            | nothing: chosen is chosen    |
| ReadAsk      |         | follower  | leader    | reads arrived                                | nothing                      |
| ReadGrant    |         | leader    | follower  | a quorum showed that the leader still leads  | nothing                      |
| TakeOver     |         | leader    | follower  | leader transfer, once all slots are chosen   | nothing                      |

Every message is validated when it is constructed, whether locally or from a peer's bytes.

Messages are immutable. Those on the path of each write and read have a handwritten `__init__`, because a generated one
is not compiled. Their fields are `Final` instead of frozen, which would slow down every assignment in `__init__`.
"""

from dataclasses import dataclass
from typing import Final

from synod.base import BALLOT_ZERO, Ballot, Entry, LocalProtocolError, Slot


def _require(holds: bool, fact: str) -> None:
    if not holds:
        raise LocalProtocolError(fact)


@dataclass(frozen=True, slots=True)
class Probe:
    """Pre-vote: asks whether the receiver also considers the leader gone. It does not disrupt a working leader."""

    round: int


@dataclass(frozen=True, slots=True)
class ProbeAnswer:
    """The response to a Probe, with the voter's promised ballot and chosen mark."""

    round: int
    gone: bool
    promised: Ballot
    mark: Slot


@dataclass(frozen=True, slots=True)
class Prepare:
    """Phase 1a: asks an acceptor to reject lower ballots, and to report what it accepted starting at `from_slot`."""

    ballot: Ballot
    from_slot: Slot

    def __post_init__(self) -> None:
        _require(self.ballot > BALLOT_ZERO, "a Prepare needs a ballot above zero")
        _require(self.from_slot > 0, "slots begin at 1")


@dataclass(frozen=True, slots=True)
class Promise:
    """Phase 1b: one chunk of the entries that the acceptor holds, starting at max(`from_slot`, `mark` + 1).

    Args:
        from_slot: copied from the Prepare.
        mark: the acceptor's chosen mark. Slots up to it are not reported.
        next_slot: the slot at which the next chunk starts; 0 if this is the last chunk.
        entries: the accepted entries that are not known to be chosen, in slot order.
        unknown: the slots whose record is corrupted and may have held an accepted value, in slot order.
    """

    ballot: Ballot
    from_slot: Slot
    mark: Slot
    next_slot: Slot
    entries: tuple[Entry, ...]
    unknown: tuple[Slot, ...]

    def __post_init__(self) -> None:
        _require(self.ballot > BALLOT_ZERO, "a Promise needs a ballot above zero")
        _require(self.from_slot > 0, "slots begin at 1")
        first = max(self.from_slot, self.mark + 1)
        _require(self.next_slot == 0 or self.next_slot > first, "a chunk of a Promise covers at least one slot")
        for slots in ([entry.slot for entry in self.entries], self.unknown):
            last = first - 1
            for slot in slots:
                _require(slot > last, "a Promise reports rising slots past its mark")
                last = slot
            _require(self.next_slot == 0 or last < self.next_slot, "a chunk of a Promise ends before the next one")


@dataclass(init=False, slots=True)
class Accept:
    """Phase 2a: proposes a value for `slot`. It also carries the leader's chosen mark and the confirm round `seq`."""

    ballot: Final[Ballot]
    slot: Final[Slot]
    mark: Final[Slot]
    seq: Final[int]
    value: Final[bytes]

    def __init__(self, ballot: Ballot, slot: Slot, mark: Slot, seq: int, value: bytes) -> None:
        _require(ballot > BALLOT_ZERO, "an Accept needs a ballot above zero")
        _require(slot > mark >= 0, "an Accept is for a slot past the mark")
        self.ballot = ballot
        self.slot = slot
        self.mark = mark
        self.seq = seq
        self.value = value


@dataclass(init=False, slots=True)
class Accepted:
    """Phase 2b: the acceptor has durably accepted `slot` at `ballot`, or knows that the slot is chosen.

    Args:
        mark: the sender's chosen mark.
        seq: the confirm round of the Accept; 0 if the sender may not confirm reads.
    """

    ballot: Final[Ballot]
    slot: Final[Slot]
    mark: Final[Slot]
    seq: Final[int]

    def __init__(self, ballot: Ballot, slot: Slot, mark: Slot, seq: int) -> None:
        self.ballot = ballot
        self.slot = slot
        self.mark = mark
        self.seq = seq


@dataclass(frozen=True, slots=True)
class Preempted:
    """A rejection: the acceptor has promised the higher `ballot`."""

    ballot: Ballot


@dataclass(init=False, slots=True)
class Chosen:
    """The leader of `ballot` announces that every slot up to `mark` is chosen."""

    ballot: Final[Ballot]
    mark: Final[Slot]

    def __init__(self, ballot: Ballot, mark: Slot) -> None:
        self.ballot = ballot
        self.mark = mark


@dataclass(init=False, slots=True)
class Heartbeat:
    """The leader's periodic sign of life.

    Args:
        seq: the confirm round.
        quorum_connected: whether a quorum responds to the leader and is able to accept.
        read_only: whether the cell serves only reads: a quorum responds, but none has been able to accept for a while.
    """

    ballot: Final[Ballot]
    mark: Final[Slot]
    seq: Final[int]
    quorum_connected: Final[bool]
    read_only: Final[bool]

    def __init__(self, ballot: Ballot, mark: Slot, seq: int, quorum_connected: bool, read_only: bool) -> None:
        self.ballot = ballot
        self.mark = mark
        self.seq = seq
        self.quorum_connected = quorum_connected
        self.read_only = read_only


@dataclass(init=False, slots=True)
class HeartbeatAck:
    """The response to a Heartbeat: the sender has promised no ballot higher than `ballot`.

    Args:
        seq: the confirm round of the Heartbeat; 0 if the sender may not confirm reads.
        mark: the sender's chosen mark.
        accepts: whether the sender is able to accept: it is not abstaining, and its disk is not stalled.
    """

    ballot: Final[Ballot]
    seq: Final[int]
    mark: Final[Slot]
    accepts: Final[bool]

    def __init__(self, ballot: Ballot, seq: int, mark: Slot, accepts: bool) -> None:
        self.ballot = ballot
        self.seq = seq
        self.mark = mark
        self.accepts = accepts


@dataclass(frozen=True, slots=True)
class Fetch:
    """Requests the chosen entries starting at `slot`."""

    slot: Slot

    def __post_init__(self) -> None:
        _require(self.slot > 0, "slots begin at 1")


@dataclass(frozen=True, slots=True)
class Slots:
    """The response to a Fetch: consecutive chosen entries starting at `slot`, and the sender's chosen mark.

    If `snapshot` is set, the entries exist only in the sender's snapshot. If it is not set and there are no entries,
    the sender does not know that the slot is chosen.
    """

    slot: Slot
    mark: Slot
    snapshot: bool
    entries: tuple[Entry, ...]

    def __post_init__(self) -> None:
        _require(self.slot > 0, "slots begin at 1")
        _require(not (self.snapshot and self.entries), "either entries or a snapshot")
        for at, entry in enumerate(self.entries):
            _require(entry.slot == self.slot + at, "fetched slots are contiguous")
        _require(self.slot + len(self.entries) <= self.mark + 1 or not self.entries, "fetched slots are chosen")


@dataclass(init=False, slots=True)
class ReadAsk:
    """A read index request: asks the leader for its chosen mark, on behalf of reads that have arrived at the sender.

    Args:
        ballot: the highest ballot that the sender has promised.
        counts: whether the request itself is evidence that the leader of `ballot` still leads.
    """

    ballot: Final[Ballot]
    id: Final[int]
    counts: Final[bool]

    def __init__(self, ballot: Ballot, id: int, counts: bool) -> None:  # noqa: A002 -- the word of the protocol
        self.ballot = ballot
        self.id = id
        self.counts = counts


@dataclass(init=False, slots=True)
class ReadGrant:
    """A read index response: the reads of request `id` and of earlier requests may be served once `mark` is applied."""

    id: Final[int]
    mark: Final[Slot]

    def __init__(self, id: int, mark: Slot) -> None:  # noqa: A002 -- the word of the protocol
        self.id = id
        self.mark = mark


@dataclass(frozen=True, slots=True)
class TakeOver:
    """Leadership transfer: asks the receiver to replace the leader of `ballot` immediately, without probing."""

    ballot: Ballot


PaxosMessage = (
    Probe
    | ProbeAnswer
    | Prepare
    | Promise
    | Accept
    | Accepted
    | Preempted
    | Chosen
    | Heartbeat
    | HeartbeatAck
    | Fetch
    | Slots
    | ReadAsk
    | ReadGrant
    | TakeOver
)

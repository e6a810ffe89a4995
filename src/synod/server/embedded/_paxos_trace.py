"""Turns what the replicas of one process send, store and apply into lines of text.

A `Tap` stands between a host and its replica, where the recorder would, and only while the trace is on. Each line has a source:

    asks to lead, promises, rejects    a Prepare, Promise or Preempted that is sent
    proposes                           an Accept that is sent, or the leader's write to its own log
    votes                              an Accepted that is sent; for the leader, the end of that write
    fetches                            a Slots that is received
    leads, commits, applies            a change of the replica's role, chosen mark or applied slot

Heartbeats, reads and slots without a description, such as those that open sessions, are left out.
"""

import contextlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from synod.base import Ballot, RemoteProtocolError
from synod.core.paxos import Accept, Accepted, PaxosMessage, Preempted, Prepare, Promise, Slots, decode
from synod.core.replica import KIND_FIRST, Ready, Replica
from synod.core.tree import Group, Slice, UnknownCommand, parse_batch
from synod.wire import Multi, decode_request

type Describe = Callable[[Sequence[object]], list[str]]
"""Returns what the operations of one transaction mean to the reader."""

_LINES_MAX: Final = 100_000  # far more than arise between two calls, each of which prints them
_SLOTS_MAX: Final = 1_000  # far more than a leader has in flight
_STEPS_SHOWN_MAX: Final = 4  # of one slot, to fit on a line


@dataclass(slots=True)
class _Proposal:
    ballot: Ballot
    voters: set[int] = field(default_factory=set)  # those that the leader knows of
    recorded: set[int] = field(default_factory=set)  # the voters that have a line
    asked: set[int] = field(default_factory=set)  # those that have received it


class PaxosTrace:
    """What the taps of one cell share.

    Args:
        ids: of the replicas, by their names.
        describe: names the operations in a slot.

    Attributes:
        lines: not yet printed. Any thread may take them.
    """

    def __init__(self, ids: Mapping[str, int], describe: Describe) -> None:
        self.names = {id_: name for name, id_ in ids.items()}
        self.lines: deque[str] = deque(maxlen=_LINES_MAX)
        self.proposals: dict[int, _Proposal] = {}
        self._describe = describe

    def add(self, replica: int, text: str) -> None:
        """Record a step of a replica."""
        width = max(map(len, self.names.values()))
        self.lines.append(f"{self.names[replica]:{width}}  {text}")

    def propose(self, ballot: Ballot, slot: int, value: bytes) -> None:
        """Record a proposal once, however many peers it is sent to."""
        if slot in self.proposals and self.proposals[slot].ballot >= ballot:
            return
        steps = [step for operations in _transactions(value) for step in self._describe(operations)]
        if steps or slot in self.proposals:
            self.proposals[slot] = _Proposal(ballot, asked={ballot.replica})
            if len(self.proposals) > _SLOTS_MAX:
                del self.proposals[next(iter(self.proposals))]
            if len(steps) > _STEPS_SHOWN_MAX:
                steps[_STEPS_SHOWN_MAX:] = [f"and {len(steps) - _STEPS_SHOWN_MAX} more"]
            self.add(ballot.replica, f"proposes slot {slot}: {'; '.join(steps) or 'no change'}")

    def vote(self, voter: int, ballot: Ballot, slot: int) -> None:
        """Record a vote once, however often it is repeated."""
        if (proposal := self.proposals.get(slot)) and proposal.ballot == ballot and voter not in proposal.recorded:
            proposal.recorded.add(voter)
            self.add(voter, f"votes for slot {slot}")

    def count_vote(self, voter: int, ballot: Ballot, slot: int) -> None:
        """Note that a vote has reached the leader."""
        if (proposal := self.proposals.get(slot)) and proposal.ballot == ballot:
            proposal.voters.add(voter)


class Tap:
    """Passes a host's inputs on to its replica unchanged, and records the steps of Paxos.

    Attributes:
        applied: the last slot whose application is recorded.
        is_leader: whether the replica leads, as recorded.
    """

    def __init__(self, replica: Replica, trace: PaxosTrace) -> None:
        self._replica, self._trace = replica, trace
        self.applied = replica.tree.slot
        self._began = max(trace.proposals, default=0)  # it owes no votes from before a restart
        self.is_leader = replica.paxos.role == "leader"
        self._chosen = replica.paxos.chosen_mark
        self._fetched = 0
        self._own_votes: deque[tuple[int, Ballot, int]] = deque()  # with the write that makes each durable
        self._last = ""

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 -- any other input of a replica
        return getattr(self._replica, name)

    def has_recorded(self, slot: int) -> bool:
        """Whether the replica's steps for a slot are complete. The vote that a majority did not need can come last."""
        proposal = self._trace.proposals.get(slot)
        is_vote_due = proposal is not None and self._replica.id in proposal.asked - proposal.recorded
        return self.applied >= slot and not (is_vote_due and slot > self._began)

    def step(self, peer: int, data: bytes, now: int) -> None:
        """See `Replica.step`."""
        self._replica.step(peer, data, now)
        message = _paxos_message(data)
        if isinstance(message, Accepted):
            self._trace.count_vote(peer, message.ballot, message.slot)
        elif isinstance(message, Accept) and message.slot in self._trace.proposals:
            self._trace.proposals[message.slot].asked.add(self._replica.id)
        elif isinstance(message, Slots) and message.snapshot:
            self._add(f"needs a snapshot from {self._trace.names[peer]}")
        elif isinstance(message, Slots) and message.entries:
            self._fetched = message.entries[-1].slot
            self._add(f"fetches {_slots(message.slot, self._fetched)} from {self._trace.names[peer]}")
        self._record_progress()

    def persisted(self, write_id: int, now: int) -> None:
        """See `Replica.persisted`."""
        self._replica.persisted(write_id, now)
        while self._own_votes and self._own_votes[0][0] <= write_id:
            _, ballot, slot = self._own_votes.popleft()
            self._trace.vote(self._replica.id, ballot, slot)
            self._trace.count_vote(self._replica.id, ballot, slot)
        self._record_progress()

    def ready(self) -> Ready:
        """See `Replica.ready`."""
        ready = self._replica.ready()
        self._record_progress()
        for _, data, _ in ready.messages:
            self._record_sent(_paxos_message(data))
        for write in ready.writes if self.is_leader else ():
            for slot, ballot, value in write.entries:
                if ballot == self._replica.paxos.ballot:
                    self._trace.propose(ballot, slot, value)
                    self._own_votes.append((write.id, ballot, slot))
        return ready

    def _record_sent(self, message: PaxosMessage | None) -> None:
        if isinstance(message, Prepare):
            self._add(f"asks to lead with {_ballot(message.ballot)}")
        elif isinstance(message, Promise):
            self._add(f"promises {_ballot(message.ballot)} to {self._trace.names[message.ballot.replica]}")
        elif isinstance(message, Preempted):
            self._add(f"rejects a lower ballot: it has promised {_ballot(message.ballot)}")
        elif isinstance(message, Accept):
            self._trace.propose(message.ballot, message.slot, message.value)
        elif isinstance(message, Accepted):
            self._trace.vote(self._replica.id, message.ballot, message.slot)

    def _record_progress(self) -> None:
        paxos, applied, trace = self._replica.paxos, self._replica.tree.slot, self._trace
        if self.is_leader != (paxos.role == "leader"):
            self._add("stops leading" if self.is_leader else f"leads with {_ballot(paxos.ballot)}")
            self.is_leader = not self.is_leader
        for slot in range(self._chosen + 1, paxos.chosen_mark + 1) if self.is_leader else ():
            if (proposal := trace.proposals.get(slot)) is not None and proposal.ballot == paxos.ballot:
                votes, voters = len(proposal.voters), len(paxos.voters)
                reason = ": a majority is enough, so it waits for no more" if votes < voters else ""
                self._add(f"commits slot {slot} with {votes} of {voters} votes{reason}")
        self._chosen = paxos.chosen_mark
        slots = range(self.applied + 1, applied + 1)
        shown = slots if self._fetched in slots else [slot for slot in slots if slot in trace.proposals]
        if shown:
            self._add(f"applies {_slots(shown[0], shown[-1])}")
        self.applied = applied

    def _add(self, text: str) -> None:
        if text != self._last:  # one message to several peers
            self._last = text
            self._trace.add(self._replica.id, text)


def _paxos_message(data: bytes) -> PaxosMessage | None:
    return decode(data) if data and data[0] < KIND_FIRST else None


def _ballot(ballot: Ballot) -> str:
    return f"ballot {ballot.round}.{ballot.replica}"


def _slots(first: int, last: int) -> str:
    return f"slot {last}" if first == last else f"slots {first} to {last}"


def _transactions(value: bytes) -> Iterator[Sequence[object]]:
    """Yield the operations of each client request in a slot."""
    try:
        groups = [command for command in parse_batch(value).commands if isinstance(command, Group)]
    except UnknownCommand:  # a no-op, or a change of the members
        return
    for item in (item for group in groups for item in group.items if isinstance(item, Slice)):
        end = item.start
        while end < item.end:
            start = end + 4
            end = start + int.from_bytes(value[end:start])
            with contextlib.suppress(RemoteProtocolError):
                _, request = decode_request(value[start:end])
                yield request.changes if isinstance(request, Multi) else (request,)

"""Two replicas dial each other at once. One connection shows more and breaks, and then the other's hello arrives."""

from types import SimpleNamespace
from typing import Any

import pytest
from replica_driven import FIRST, Driven, batch, entries, hello

from synod.base import SECOND
from synod.core.paxos import Accept, Accepted, Heartbeat, Probe, Slots
from synod.server._peers import PeerConnection

pytestmark = pytest.mark.requires("pure")  # compiled connections accept only a real host


def host_of(driven: Driven) -> Any:
    """The part of a server that its connections to peers use."""
    replica = driven.replica
    mains: dict[int, PeerConnection] = {}

    def peer_met(connection: Any) -> None:
        mains[connection.peer] = connection
        replica.peer_connected(connection.hello, driven.now)

    def peer_lost(connection: Any) -> None:
        if mains.get(connection.peer) is connection:
            del mains[connection.peer]
            replica.peer_closed(connection.peer, driven.now)

    return SimpleNamespace(
        replica=replica,
        inputs=replica,
        peer_met=peer_met,
        peer_lost=peer_lost,
        peer_refused=lambda connection, reason: None,
        disk_accepted=lambda peer: None,
        disk_rolled_back=lambda peer, reason: replica.disk_rolled_back(peer, reason, driven.now),
    )


class End:
    """One end of a connection. What it writes stays on its way until `deliver`."""

    def __init__(self, host: Any, **how: Any) -> None:
        self._written = b""
        self.connection = PeerConnection(host, **how)
        self.connection.connection_made(self)

    def write(self, data: bytes) -> None:
        self._written += data

    def deliver(self, to: End) -> None:
        data, self._written = self._written, b""
        to.connection.data_received(data)

    def __getattr__(self, name: str) -> Any:
        return lambda *_, **__: None  # the rest of a transport


def accept_slot_2(driven: Driven) -> None:
    driven.take(2, Accept(FIRST, 2, 1, 0, batch()))


@pytest.mark.parametrize("dialled_first", [True, False])
async def test_a_late_hello_stops_no_replica_though_the_other_connection_has_broken(*, dialled_first: bool) -> None:
    """Replica 1 has restarted, and its new process has sent no message to replica 3 yet."""
    sound, judge = Driven(*entries(1), id_=3), Driven(*entries(1))
    sound.meet(hello(1, last_slot=1), hello(2, last_slot=1))
    sound.take(1, Probe(0))
    sound.replica.peer_closed(1, sound.now)
    judge.start()
    here, there = host_of(sound), host_of(judge)
    if dialled_first:
        late, late_there = End(here, dialled=1), End(there)
        accept_slot_2(sound)
        quick, quick_there = End(here), End(there, dialled=3)
        quick_there.deliver(quick)
    else:
        late, late_there = End(here), End(there, dialled=3)
        late_there.deliver(late)
        accept_slot_2(sound)
        quick, quick_there = End(here, dialled=1), End(there)
    quick.deliver(quick_there)
    quick_there.connection.connection_lost(None)
    late.deliver(late_there)
    late_there.deliver(late)
    assert sound.replica.stopped is None


async def test_a_late_hello_stops_no_leader_that_has_shown_more_on_an_earlier_connection() -> None:
    """Its call gets through just after that of the restarted replica 3, whose answers are lost."""
    sound, judge = Driven(), Driven(*entries(1), id_=3)
    sound.lead()
    sound.replica.peer_closed(3, sound.now)
    judge.start()
    here, there = host_of(sound), host_of(judge)
    quick, quick_there = End(here), End(there, dialled=1)
    quick_there.deliver(quick)
    quick.deliver(quick_there)
    late, late_there = End(here, dialled=3), End(there)
    sound.connect(1)
    reports = [sent for peer, sent in sound.wait(SECOND // 4) if peer == 3 and isinstance(sent, Accepted)]
    judge.take(1, reports[-1])
    quick_there.connection.connection_lost(None)
    late.deliver(late_there)
    late_there.deliver(late)
    assert sound.replica.stopped is None


async def test_an_older_disk_stops_though_it_has_learned_slots_and_said_hello_again() -> None:
    """Its hellos show what it held at the start, so none of them is late."""
    older, judge = Driven(*entries(1), id_=3), Driven(*entries(1))
    judge.meet(hello(3, last_slot=2))
    judge.replica.peer_closed(3, judge.now)
    older.meet(hello(2, last_slot=1))
    here, there = host_of(older), host_of(judge)
    first, first_there = End(here, dialled=1), End(there)
    accept_slot_2(older)
    End(there, dialled=3).deliver(End(here))
    first.deliver(first_there)
    first_there.deliver(first)
    assert "has forgotten what it had promised or accepted" in str(older.replica.stopped)


def copy_from_before_the_first_vote() -> tuple[Driven, Driven]:
    """The copy, and replica 3, which has seen more of its disk.

    Replica 3 remembers no more than the copy learns from replica 2 during the call, so that this must stay hidden.
    """
    older, judge = Driven(), Driven(*entries(1), id_=3)
    judge.meet(hello(1, last_slot=1))
    older.start()
    older.meet(hello(2, last_slot=20))
    return older, judge


async def test_a_copy_from_before_the_first_vote_stops_though_it_makes_a_promise_during_the_call() -> None:
    older, judge = copy_from_before_the_first_vote()
    look, look_there = End(host_of(older), dialled=3, look=True), End(host_of(judge))
    older.take(2, Heartbeat(FIRST, 0, 1, quorum_connected=True, read_only=False))
    assert older.replica.disk.promised == FIRST
    look.deliver(look_there)
    look_there.deliver(look)
    assert "has forgotten what it had promised or accepted" in str(older.replica.stopped)


async def test_a_copy_from_before_the_first_vote_stops_though_it_learns_a_slot_during_each_call() -> None:
    older, judge = copy_from_before_the_first_vote()
    here, there = host_of(older), host_of(judge)
    for slot in (1, 2):
        look, look_there = End(here, dialled=3, look=True), End(there)
        older.take(2, Slots(slot, 20, snapshot=False, entries=entries(slot)))
        look.deliver(look_there)
        look_there.deliver(look)
    assert "has forgotten what it had promised or accepted" in str(older.replica.stopped)

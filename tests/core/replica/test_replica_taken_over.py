"""A replica takes over a peer's snapshot while the log goes on."""

import pytest
from replica_driven import Driven, batch, hello

from core.replica.replica_fetching import LAST, NEW, OLD, SNAPSHOT, entry, fetching, state
from synod.base import SECOND, Entry, ReplicaId, Slot
from synod.core.paxos import Fetch, Heartbeat, Slots, TakeOver, encode
from synod.core.replica import (
    Forward,
    SnapshotAsk,
    SnapshotChunk,
    SnapshotRead,
    TransferRead,
    encode_message,
)
from synod.core.replica._outbox import Outbox
from synod.core.replica._transfer import DOWNLOAD_TIMEOUT
from synod.core.tree import encode_attach, encode_create_session, encode_group, encode_slice
from synod.wire import Check, ConnectRequest, Multi, encode_connect_request, encode_request, framed


def test_a_late_part_of_another_snapshot_changes_nothing() -> None:
    """It was asked for before, and the present download goes on."""
    driven = Driven(entry(1), mark=1)
    driven.meet(hello(2, OLD, LAST), hello(3, OLD, LAST))
    driven.take(2, Heartbeat(OLD, LAST, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(2, LAST, True, ()))
    asked = dict(driven.take(2, SnapshotChunk(SNAPSHOT, 0, 2, b"!")))
    assert asked[2] == SnapshotAsk(SNAPSHOT, 1)
    for late in (SnapshotChunk(SNAPSHOT - 5, 0, 2, b"?"), SnapshotChunk(SNAPSHOT - 5, 1, 0, b"")):
        assert driven.take(2, late) == []
    driven.take(2, SnapshotChunk(SNAPSHOT, 1, 2, b"!"))
    assert isinstance(driven.jobs.pop(), TransferRead)


@pytest.mark.parametrize("is_full", [False, True])
def test_a_full_disk_gets_back_the_room_of_a_download_from_a_dead_peer(is_full: bool) -> None:
    """The replica takes part again by itself when there is room. With room the download waits for its peer."""
    driven = Driven(entry(1), mark=1)
    driven.meet(hello(2, OLD, LAST), hello(3, OLD, LAST))
    driven.take(2, Heartbeat(OLD, LAST, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(2, LAST, True, ()))
    driven.take(2, SnapshotChunk(SNAPSHOT, 0, 2, b"!"))
    driven.replica.peer_closed(2, driven.now)
    driven.replica.abstain(is_full, driven.now)
    driven.replica.tick(driven.now + DOWNLOAD_TIMEOUT, 0)
    deleted = [(part.offset, part.data) for part in driven.replica.ready().transfer_writes]
    assert deleted == ([(0, b"")] if is_full else [])


def test_a_leader_that_serves_takes_no_snapshot_that_it_asked_for_as_a_follower() -> None:
    """The deadlines of its sessions belong to its tree. No tick comes between the log and the late answer."""
    driven = Driven(entry(1), mark=1)
    driven.meet(hello(2, OLD, 2), hello(3, OLD, 2))
    driven.take(2, Heartbeat(OLD, 2, 1, quorum_connected=True, read_only=False))
    assert (2, SnapshotAsk(0, 0)) in driven.take(2, Slots(2, 2, True, ()))
    driven.take(3, Heartbeat(NEW, 2, 1, quorum_connected=True, read_only=False))
    driven.take(3, Slots(2, 2, False, (entry(2),)))
    driven.take(3, TakeOver(NEW))
    assert driven.replica.paxos.serving
    driven.take(2, SnapshotChunk(SNAPSHOT, 0, 1, b"!"))
    assert not any(isinstance(job, TransferRead) for job in driven.jobs)


def test_a_snapshot_is_fetched_from_another_peer_when_the_first_one_hangs() -> None:
    """Its connection stands, as that of a stopped process does.

    Without the snapshot the whole cell may wait for this replica.
    """
    driven = Driven(entry(1), mark=1)
    driven.meet(hello(2, OLD, LAST), hello(3, OLD, LAST))
    driven.take(2, Heartbeat(OLD, LAST, 1, quorum_connected=True, read_only=False))
    asked = driven.take(2, Slots(2, LAST, True, ()))
    assert [peer for peer, message in asked if isinstance(message, SnapshotAsk)] == [2]
    asked = []
    while not any(peer == 3 for peer, _ in asked):
        assert driven.now < 60 * SECOND, "it asks the one that hangs for ever"
        driven.wait(SECOND)
        sent = driven.take(3, Heartbeat(NEW, LAST, 1, quorum_connected=True, read_only=False))
        if any(isinstance(message, Fetch) for _, message in sent):
            sent += driven.take(3, Slots(2, LAST, True, ()))
        asked = [(peer, message) for peer, message in sent if isinstance(message, SnapshotAsk)]


def test_a_snapshot_is_fetched_from_another_peer_when_the_first_one_only_comes_back() -> None:
    """Its link may drop large packets, or it may crash repeatedly: a new connection is no progress."""
    driven = Driven(entry(1), mark=1)
    driven.meet(hello(2, OLD, LAST), hello(3, OLD, LAST))
    asked: set[int] = set()
    for seq in range(1, 60):
        sent = driven.take(2, Heartbeat(OLD, LAST, seq, quorum_connected=True, read_only=False))
        for peer in (2, 3):
            if (peer, Fetch(2)) in sent:
                sent += driven.take(peer, Slots(2, LAST, True, ()))
        sent += driven.wait(SECOND)
        asked |= {peer for peer, message in sent if isinstance(message, SnapshotAsk)}
        if seq % 6 == 0:
            driven.replica.peer_closed(2, driven.now)
            driven.meet(hello(2, OLD, LAST))
    assert asked == {2, 3}


def test_a_snapshot_that_came_too_late_leaves_the_disk() -> None:
    """Another peer's log was faster while the last part was written. The file would stay until the next start."""
    driven = Driven(entry(1), mark=1)
    driven.meet(hello(2, OLD, LAST), hello(3, OLD, LAST))
    driven.take(2, Heartbeat(OLD, LAST, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(2, LAST, True, ()))
    driven.replica.step(2, encode_message(SnapshotChunk(SNAPSHOT, 0, 1, b"!")), driven.now)
    (part,) = driven.replica.ready().transfer_writes
    driven.take(3, Slots(2, LAST, False, tuple(entry(slot) for slot in range(2, LAST + 1))))
    assert driven.replica.tree.slot == LAST
    driven.replica.transfer_written(part.slot, 1, driven.now)
    assert [(gone.offset, gone.data) for gone in driven.replica.ready().transfer_writes] == [(0, b"")]


def test_a_download_is_reported_once() -> None:
    """Each message of the leader shows again that the log is missing, and would fill this replica's own log with lines."""
    driven = Driven(entry(1), mark=1)
    driven.meet(hello(2, OLD, LAST), hello(3, OLD, LAST))
    for seq in range(1, 50):
        driven.take(2, Heartbeat(OLD, LAST, seq, quorum_connected=True, read_only=False))
        driven.take(2, Slots(2, LAST, True, ()))
    assert [note for note in driven.notes if "snapshot" in note] == [
        "fetching a snapshot from replica 2, whose log no longer has slot 2"
    ]


def test_the_log_behind_a_snapshot_is_read_from_the_replica_that_had_it() -> None:
    """A new leader need not have that log. A replica that fetched the leader's snapshot instead might never catch up."""
    driven = fetching()
    driven.take(3, Heartbeat(NEW, LAST, 1, quorum_connected=True, read_only=False))
    driven.take(3, Slots(2, LAST, True, ()))
    driven.replica.transfer_read(SNAPSHOT, state(), driven.now)
    assert (3, Fetch(SNAPSHOT + 1)) in driven.drain()
    asked = driven.take(3, Slots(SNAPSHOT + 1, LAST, True, ()))
    assert (2, Fetch(SNAPSHOT + 1)) in asked
    driven.take(2, Slots(SNAPSHOT + 1, LAST, False, (entry(SNAPSHOT + 1),)))
    assert driven.replica.tree.slot == SNAPSHOT + 1
    driven.take(3, Slots(SNAPSHOT + 2, LAST, True, ()))
    asked = driven.take(2, Slots(SNAPSHOT + 2, LAST, True, ()))
    assert any(isinstance(message, SnapshotAsk) for _, message in asked), "it has no more than the others"


def refuses_with_more(driven: Driven, peer: ReplicaId, slot: Slot) -> list[tuple[ReplicaId, object]]:
    """The leader answers that a slot is only in its snapshot, and its next heartbeat comes in the same turn of the host.

    That is so while clients write. The heartbeat shows again that something is missing.
    """
    for message in (Slots(slot, LAST, True, ()), Heartbeat(NEW, LAST, 1, quorum_connected=True, read_only=False)):
        driven.replica.step(peer, encode(message), driven.now)
    return driven.drain()


def test_the_log_behind_a_snapshot_is_read_from_the_replica_that_had_it_while_clients_write() -> None:
    """A message of the leader must not keep this replica from asking the other one."""
    driven = fetching()
    driven.take(3, Heartbeat(NEW, LAST, 1, quorum_connected=True, read_only=False))
    driven.take(3, Slots(2, LAST, True, ()))
    driven.replica.transfer_read(SNAPSHOT, state(), driven.now)
    assert (3, Fetch(SNAPSHOT + 1)) in driven.drain()
    assert (2, Fetch(SNAPSHOT + 1)) in refuses_with_more(driven, 3, SNAPSHOT + 1)
    assert driven.take(3, Slots(SNAPSHOT + 1, LAST, True, ())) == [], "it was asked, and has not answered"


def test_a_damaged_snapshot_of_the_leader_is_sought_elsewhere_while_clients_write() -> None:
    """Otherwise this replica would fetch the damaged one again and again, and never catch up."""
    driven = Driven(entry(1), mark=1)
    driven.meet(hello(2, OLD, LAST), hello(3, OLD, LAST))
    driven.take(3, Heartbeat(NEW, LAST, 1, quorum_connected=True, read_only=False))
    asked = refuses_with_more(driven, 3, 2)
    assert (3, SnapshotAsk(0, 0)) in asked
    driven.take(3, SnapshotChunk(SNAPSHOT, 0, 2, b"!"))
    driven.replica.snapshot_refused(SNAPSHOT, 1, False, driven.now)
    assert (2, Fetch(2)) in refuses_with_more(driven, 3, 2)
    driven.take(3, Slots(2, LAST, True, ()))
    assert (2, SnapshotAsk(0, 0)) in driven.take(2, Slots(2, LAST, True, ()))


def test_an_ask_for_a_snapshot_ends_when_a_log_has_brought_what_was_missed() -> None:
    """Otherwise a later snapshot would be sent at any time, perhaps when this replica leads."""
    driven = Driven(entry(1), mark=1)
    driven.meet(hello(2, OLD, LAST), hello(3, OLD, LAST))
    driven.take(2, Heartbeat(OLD, LAST, 1, quorum_connected=True, read_only=False))
    asked = driven.take(2, Slots(2, LAST, True, ()))
    assert any(isinstance(message, SnapshotAsk) for _, message in asked)
    follow_another_leader(driven)
    assert driven.replica.tree.slot == LAST
    assert not any(isinstance(message, SnapshotAsk) for _, message in driven.wait(10 * SECOND))
    driven.take(2, SnapshotChunk(LAST + 1, 0, 1, b"!"))
    assert not driven.jobs


def test_a_snapshot_that_holds_nothing_new_is_sought_elsewhere() -> None:
    """Otherwise two replicas that were away would ask each other again and again."""
    driven = Driven(entry(1), entry(2), mark=2)
    driven.meet(hello(2, OLD, LAST), hello(3, OLD, LAST))
    driven.take(2, Heartbeat(OLD, LAST, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(3, LAST, True, ()))
    driven.take(2, SnapshotChunk(2, 0, 1, b"!"))
    assert not driven.jobs
    driven.take(2, Heartbeat(OLD, LAST, 2, quorum_connected=True, read_only=False))
    asked = driven.take(2, Slots(3, LAST, True, ()))
    assert (3, Fetch(3)) in asked


def test_a_source_that_failed_once_is_tried_again_when_no_other_helps() -> None:
    """The other peer hangs, or has nothing newer, so the leader, which works again, must be asked at some time."""
    driven = Driven(entry(1), entry(2), mark=2)
    driven.meet(hello(2, OLD, LAST), hello(3, OLD, LAST))
    driven.take(2, Heartbeat(OLD, LAST, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(3, LAST, True, ()))
    driven.take(2, SnapshotChunk(2, 0, 1, b"!"))
    asked: list[tuple[int, object]] = []
    for seq in range(2, 100):
        driven.wait(SECOND)
        asked = driven.take(2, Heartbeat(OLD, LAST, seq, quorum_connected=True, read_only=False))
        if (2, Fetch(3)) in asked:
            asked = driven.take(2, Slots(3, LAST, True, ()))
        if any(peer == 2 and isinstance(message, SnapshotAsk) for peer, message in asked):
            return
    raise AssertionError("it asks the one that cannot help for ever")


def test_a_replica_goes_on_whose_first_request_stands_in_the_snapshot_that_it_takes_over() -> None:
    """Its connections end then: an attachment that is withdrawn is no sign of an earlier life of its disk."""
    driven = Driven(entry(1), mark=1)
    driven.meet(hello(2, OLD, LAST), hello(3, OLD, LAST))
    driven.take(2, Heartbeat(OLD, LAST, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(2, LAST, True, ()))
    session = next(iter(driven.replica.tree.sessions))
    groups = []
    for conn, asked in ((1, 0), (2, session)):
        driven.replica.client_opened(conn, driven.now)
        request = ConnectRequest(0, 4_000, asked, bytes(16))
        driven.replica.client_data(conn, framed(encode_connect_request(request)), driven.now)
        groups += [group for _, message in driven.drain() if isinstance(message, Forward) for group in message.groups]
        if conn == 1:
            driven.take(2, SnapshotChunk(SNAPSHOT + 1, 0, 1, b"!"))
    driven.replica.transfer_read(SNAPSHOT + 1, state(then=batch(groups[0])), driven.now)
    driven.drain()
    for conn in (1, 2):
        driven.replica.client_closed(conn, driven.now)
    driven.take(2, Slots(SNAPSHOT + 2, SNAPSHOT + 2, False, (Entry(SNAPSHOT + 2, OLD, batch(groups[1])),)))
    assert driven.replica.tree.slot == SNAPSHOT + 2
    assert driven.replica.stopped is None


@pytest.mark.parametrize("others", [0, 2_000], ids=["in one turn", "in several turns"])
def test_a_snapshot_is_no_proof_that_requests_are_of_this_life(others: int) -> None:
    """It holds a first group with this replica's numbers, and the log after it a second one: both of an earlier life."""
    driven = Driven(entry(1), mark=1)
    driven.meet(hello(2, OLD, LAST), hello(3, OLD, LAST))
    driven.take(2, Heartbeat(OLD, LAST, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(2, LAST, True, ()))

    def connect(conn: int) -> None:
        driven.replica.client_opened(conn, driven.now)
        driven.say(conn, framed(encode_connect_request(ConnectRequest(0, 4_000, 0, bytes(16)))))

    def earlier(seq: int, *items: bytes) -> bytes:
        opening = encode_create_session(seq, 9_000, bytes(16))
        return batch(encode_group(driven.replica.id, driven.replica.boot, seq, [opening, *items]))

    connect(1)
    driven.take(2, SnapshotChunk(SNAPSHOT + 1, 0, 1, b"!"))
    driven.replica.transfer_read(SNAPSHOT + 1, state(then=earlier(1)), driven.now)
    driven.drain()
    connect(2)
    session = max(driven.replica.tree.sessions)
    checks = encode_request(1, Multi((Check("/", -1),))) * others
    second = earlier(2, encode_slice(session, driven.replica.tree.sessions[session].attach_epoch, others, checks))
    driven.take(2, Slots(SNAPSHOT + 2, SNAPSHOT + 2, False, (Entry(SNAPSHOT + 2, OLD, second),)))
    assert driven.replica.stopped is not None
    assert not driven.output.get(2)


def follow_another_leader(driven: Driven) -> None:
    """Have replica 3 lead, whose log reaches further back than that of replica 2."""
    asked = driven.take(3, Heartbeat(NEW, LAST, 1, quorum_connected=True, read_only=False), turns=1)
    assert (3, Fetch(2)) in asked
    driven.take(3, Slots(2, LAST, False, tuple(map(entry, range(2, LAST + 1)))))


def test_slots_learned_while_a_snapshot_loads_are_applied_after_it() -> None:
    """If these slots were dropped, the next one would leave a gap, and the replica would stop."""
    driven = fetching()
    replica = driven.replica
    replica.transfer_read(SNAPSHOT, state(), driven.now)
    assert (3, Fetch(2)) in driven.take(3, Heartbeat(NEW, LAST, 1, quorum_connected=True, read_only=False), turns=1)
    large = [entry(slot)._replace(value=batch(*[encode_group(2, 1, slot, [])] * 10_000)) for slot in range(2, LAST + 1)]
    driven.take(
        3, Slots(2, LAST, False, tuple(large))
    )  # so large that the snapshot is installed before they are applied
    assert replica.snapshot_slot == SNAPSHOT
    assert replica.tree.slot == LAST


def test_a_snapshot_that_the_log_has_overtaken_is_still_offered_to_peers() -> None:
    """The disk has it, and may have deleted the log behind it, so a peer must be able to fetch it."""
    driven = fetching()
    follow_another_leader(driven)
    assert driven.replica.tree.slot == LAST
    driven.replica.transfer_read(SNAPSHOT, state(), driven.now)
    driven.drain()
    driven.take(2, SnapshotAsk(0, 0))
    (read,) = driven.jobs
    assert isinstance(read, SnapshotRead)
    assert read.slot == SNAPSHOT


def test_a_snapshot_with_requests_of_an_earlier_life_is_not_taken_over() -> None:
    """An emptied disk counts its starts from 1 again: its next requests would be taken for repeats."""
    driven = Driven(id_=4)
    driven.meet(hello(2, OLD, LAST))
    driven.take(2, Heartbeat(OLD, LAST, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(1, LAST, True, ()))
    driven.take(2, SnapshotChunk(SNAPSHOT, 0, 1, b"!"))
    driven.replica.transfer_read(SNAPSHOT, state(origin=4), driven.now)
    driven.drain()
    assert "back with `synod member replace 4`" in str(driven.replica.stopped)


@pytest.mark.parametrize(
    "chunks",
    [state()[:-1], state(then=batch()), state(members=b"")],
    ids=["cut short", "of another slot", "no member list"],
)
def test_a_snapshot_that_holds_no_valid_state_is_not_installed(chunks: list[bytes]) -> None:
    """Installing deletes the log. The replica goes on with what it has, and asks another peer."""
    driven = fetching()
    driven.replica.transfer_read(SNAPSHOT, chunks, driven.now)
    deleted = []
    while True:
        ready = driven.replica.ready()
        assert ready.snapshot_install is None
        assert ready.stop is None
        deleted += [(part.offset, part.data) for part in ready.transfer_writes]
        if not ready.more:
            break
    assert deleted == [(0, b"")]
    assert driven.replica.tree.slot == 1
    driven.take(2, Heartbeat(OLD, LAST, 2, quorum_connected=True, read_only=False))
    assert (3, Fetch(2)) in driven.take(2, Slots(2, LAST, True, ()))


def test_nothing_is_asked_for_while_the_disk_writes_a_chunk() -> None:
    """The next chunk would come twice, and those for a disk that hangs would fill the memory."""
    driven = Driven(entry(1), mark=1)
    driven.meet(hello(2, OLD, LAST), hello(3, OLD, LAST))
    driven.take(2, Heartbeat(OLD, LAST, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(2, LAST, True, ()))
    driven.replica.step(2, encode_message(SnapshotChunk(SNAPSHOT, 0, 2, b"!")), driven.now)
    assert driven.replica.ready().transfer_writes
    assert not any(isinstance(message, SnapshotAsk) for _, message in driven.wait(5 * SECOND))


def test_the_first_groups_of_two_lives_differ_though_their_requests_are_the_same() -> None:
    """A client that resumes its session sends nothing random. Equal bytes would pass for proof of this life."""
    groups = []
    for secret in (b"a", b"b"):
        outbox = Outbox(4, 1, lambda size, secret=secret: secret * size)
        outbox.seal([encode_attach(1, 77, bytes(16), 4_000)], 0)
        groups += outbox.unsent(1 << 20)
    assert outbox.holds(1, batch(groups[1]))
    assert not outbox.holds(1, batch(groups[0]))

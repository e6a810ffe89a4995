"""An edge site costs a voter little memory and little of its disk's time, and a voter never waits for a site's link."""

from replica_driven import CELL, FIRST, Driven, entries, hello

from synod.base import MILLISECOND, SECOND, Configuration, Member
from synod.core.paxos import Accept, Fetch, Heartbeat, HeartbeatAck, PaxosOptions, Slots
from synod.core.paxos._sites import SITE_WINDOW_BYTES
from synod.core.replica import LogRead, ReplicaOptions, SnapshotAsk, SnapshotChunk, SnapshotRead, encode_message
from synod.wire import OP_SET_DATA, SetData, frame

SITES = (16, 17, 18)
VALUE = bytes(100_000)


class WithSites(Driven):
    """A voter whose three sites connect before the other voters."""

    cell = Configuration(
        CELL.cell_id, (*CELL.members, *(Member(i, f"s{i}.edge.invalid:1", role="observer") for i in SITES))
    )

    def meet(self, *peers) -> None:
        for id_ in (*SITES, *(peer.id for peer in peers)):
            shown = hello(id_, configuration=self.cell.digest())
            self.replica.peer_connected(self.replica.check_hello(encode_message(shown)), self.now)
            self.drain()

    def write(self) -> int:
        """Have a client's write chosen, and return the size of the values that were sent to the first site."""
        before = self.replica.paxos.chosen_mark
        self.replica.client_data(1, frame(1, OP_SET_DATA, SetData("/", VALUE).encode()), self.now)
        sent = self.drain() + self.wait(SECOND)
        assert self.replica.paxos.chosen_mark > before
        return sum(len(message.value) for peer, message in sent if peer == SITES[0] and isinstance(message, Accept))


def test_a_site_that_reads_nothing_is_sent_one_window_of_values() -> None:
    """The values would wait in the leader's memory, for each site. A site that has caught up is sent new values again."""
    driven = WithSites()
    driven.lead()
    driven.connect(1, 60_000)
    assert 0 < sum(driven.write() for _ in range(40)) < SITE_WINDOW_BYTES + 2 * len(VALUE)
    paxos = driven.replica.paxos
    driven.take(SITES[0], HeartbeatAck(paxos.ballot, 0, paxos.chosen_mark, accepts=True))
    assert driven.write() > len(VALUE)


def test_the_disk_reads_for_one_site_at_a_time_and_for_a_voter_at_once() -> None:
    """A voter that catches up, and the writes of the log, would wait behind a read for each site."""
    driven = WithSites(options=ReplicaOptions(paxos=PaxosOptions(cache_bytes_max=1)))
    driven.lead()
    driven.connect(1, 60_000)
    driven.write()
    driven.take(16, SnapshotAsk(1, 16))
    driven.take(17, Fetch(1))
    driven.take(18, SnapshotAsk(1, 18))
    driven.take(3, SnapshotAsk(1, 3))
    driven.take(3, Fetch(1))

    def waiting() -> list[int]:
        return [job.offset if isinstance(job, SnapshotRead) else job.peer for job in driven.jobs]

    def finish(position: int) -> list[int]:
        job = driven.jobs.pop(position)
        if isinstance(job, LogRead):
            driven.replica.log_read(job.id, (), driven.now)
        else:
            driven.replica.snapshot_read(job.id, b"x", 100, driven.now)
        return [peer for peer, message in driven.drain() if isinstance(message, Slots | SnapshotChunk)]

    assert waiting() == [16, 3, 3]
    assert (finish(1), finish(1), waiting()) == ([3], [3], [16])
    assert (finish(0), waiting()) == ([16], [17])
    assert (finish(0), waiting()) == ([17], [18])
    assert (finish(0), waiting()) == ([18], [])


def test_a_voter_repairs_its_state_from_voters() -> None:
    """Without a leader, the peers take turns. A site that responded would then send its whole snapshot."""
    driven = WithSites(*entries(1, 2), mark=2)
    driven.start(lost_upto=4)
    driven.meet(hello(2), hello(3))
    assert {peer for peer, message in driven.wait(10 * SECOND) if isinstance(message, Fetch)} == {2, 3}


def test_a_voter_whose_download_fails_turns_to_another_voter() -> None:
    """The sites have connected earlier."""
    driven = WithSites(*entries(1, 2), mark=2)
    driven.meet(hello(2), hello(3))
    driven.take(3, Heartbeat(FIRST._replace(replica=3), 9, 1, quorum_connected=True, read_only=False))
    driven.take(3, Slots(3, 9, True, ()))
    driven.take(3, SnapshotChunk(0, 0, 0, b""))
    driven.wait(10 * MILLISECOND)
    assert [peer for peer, message in driven.take(3, Slots(3, 9, True, ())) if isinstance(message, Fetch)] == [2]

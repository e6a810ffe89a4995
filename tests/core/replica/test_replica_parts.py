"""Small parts of a replica: comparing digests, noticing rolled-back disks, fetching snapshots."""

import pytest

from synod.base import Ballot
from synod.core.replica import Hello, RolledBackDisk, SnapshotAsk, SnapshotChunk
from synod.core.replica._digests import STEP_GAP, DigestBoard, DigestSchedule
from synod.core.replica._peer_history import PeerHistory
from synod.core.replica._transfer import ASK_AGAIN_AFTER, DOWNLOAD_TIMEOUT, Download
from synod.core.tree import Tree

A, B, C = b"a" * 16, b"b" * 16, b"c" * 16


def hello(promised: Ballot, slot: int, incarnation: int = 1) -> Hello:
    return Hello(2, 2, bytes(16), bytes(16), 2, incarnation, 1, 1, 1, promised, slot)


def test_a_replica_that_a_quorum_contradicts_stops():
    """A diverged minority stops with a report; the majority goes on."""
    odd = DigestBoard(1, (1, 2, 3))
    assert odd.report(1, 1024, A) is None
    assert odd.report(2, 1024, B) is None
    assert "Replace the replica" in (odd.report(3, 1024, B) or "")
    even = DigestBoard(2, (1, 2, 3))
    assert even.report(1, 1024, A) is None
    assert even.report(2, 1024, B) is None
    assert even.report(3, 1024, B) is None


def test_without_a_quorum_for_any_digest_all_stop():
    """There is no way to tell which replica is right, and going on would spread the damage."""
    board = DigestBoard(1, (1, 2, 3))
    assert board.report(1, 1024, A) is None
    assert board.report(2, 1024, B) is None
    assert "Restore the cell" in (board.report(3, 1024, C) or "")


def test_digests_of_different_slots_are_not_compared():
    """A replica that is behind has another digest, and is just as right."""
    board = DigestBoard(1, (1, 2, 3))
    assert board.report(1, 1024, A) is None
    assert board.report(2, 2048, B) is None
    assert board.report(3, 2048, B) is None


def test_a_digest_that_the_next_one_completes_is_reported():
    """Backups at several replicas ask for digests in close slots, and each waits for that of its own slot."""
    tree, schedule = Tree(), DigestSchedule(0, 0)
    reported = []
    for slot, now in ((1, 0), (2, 1), (3, STEP_GAP), (None, 2 * STEP_GAP)):
        if slot is not None:
            tree.slot = slot
            tree.freeze()
        if schedule.step(tree, now) is not None:
            reported.append(schedule.reported)
    assert reported == [1, 2, 3]


def test_a_disk_that_shows_less_than_it_has_shown_is_refused():
    """A wiped or rolled-back disk may have lost a promise, and must not vote again."""
    seen = PeerHistory()
    assert seen.refusal(hello(Ballot(0, 0), 0)) is None
    seen.encode()
    seen.observe(hello(Ballot(0, 0), 0), Ballot(5, 1), 40)
    assert seen.changed
    assert seen.refusal(hello(Ballot(5, 1), 40)) is None
    assert seen.refusal(hello(Ballot(6, 3), 90)) is None
    for less in (hello(Ballot(5, 1), 90), hello(Ballot(6, 3), 89)):
        with pytest.raises(RolledBackDisk, match="forgotten"):
            seen.refusal(less)


def test_a_hello_that_comes_late_is_no_sign_of_a_forgetful_disk():
    """The second connection of a pair may be slow: its hello shows less than later messages on the first one."""
    seen = PeerHistory()
    early = hello(Ballot(5, 1), 40)
    assert seen.refusal(early) is None
    seen.observe(hello(Ballot(5, 1), 40), Ballot(6, 3), 90)
    assert seen.refusal(early, main=False) is None
    # The same if the peer was restarted in between, and knows the history only from its disk.
    again = PeerHistory(seen.encode())
    assert again.refusal(hello(Ballot(6, 3), 95)) is None
    assert again.refusal(early, main=False) is None
    assert again.refusal(early, 7, main=False) is None
    assert "incarnation" in (again.refusal(hello(Ballot(7, 1), 99, incarnation=0), main=False) or "")


def test_a_machine_that_is_put_back_with_its_memory_is_noticed():
    """A virtual machine was restored with its memory: the same process calls again, whose first hello was accepted."""
    seen = PeerHistory()
    assert seen.refusal(hello(Ballot(5, 1), 40)) is None
    seen.observe(hello(Ballot(5, 1), 40), Ballot(6, 3), 90)
    with pytest.raises(RolledBackDisk):
        seen.refusal(hello(Ballot(5, 1), 50))


def test_the_memory_of_a_peer_survives_the_log():
    """The history is written with the sync groups, and read back at the next start."""
    seen = PeerHistory()
    assert seen.refusal(hello(Ballot(5, 1), 40)) is None
    again = PeerHistory(seen.encode())
    with pytest.raises(RolledBackDisk):
        again.refusal(hello(Ballot(0, 0), 0))


def test_a_higher_incarnation_starts_over_and_a_lower_one_is_refused():
    """A replica is re-admitted with a new incarnation."""
    seen = PeerHistory()
    assert seen.refusal(hello(Ballot(5, 1), 40)) is None
    assert seen.refusal(hello(Ballot(0, 0), 0, incarnation=2)) is None
    assert "incarnation" in (seen.refusal(hello(Ballot(9, 1), 99, incarnation=1)) or "")


def test_a_download_takes_chunks_in_order_and_ignores_repeats():
    """A chunk that was asked for twice comes twice."""
    download = Download(2, 1, 0)
    assert download.ask(0) == SnapshotAsk(0, 0)
    assert download.take(SnapshotChunk(9, 0, 6, b"abc"))
    assert download.take(SnapshotChunk(9, 0, 6, b"abc"))
    assert not download.complete
    assert download.ask(5) == SnapshotAsk(9, 3)
    assert download.ask_again_at() == 5 + ASK_AGAIN_AFTER
    assert download.take(SnapshotChunk(9, 3, 6, b"def"))
    assert download.complete
    assert download.received == 6


def test_a_download_is_given_up_when_the_snapshot_is_gone_or_another():
    """The peer may have replaced its snapshot: then the download starts again."""
    download = Download(2, 1, 0)
    assert not download.take(SnapshotChunk(9, 0, 0, b""))
    download = Download(2, 1, 0)
    assert download.take(SnapshotChunk(9, 0, 6, b"abc"))
    assert not download.take(SnapshotChunk(10, 3, 6, b"def"))


def test_an_answer_to_an_earlier_download_does_not_restart_the_present_one():
    """On a slow link several answers are under way, and snapshots change: it would start again each time."""
    download = Download(2, 1, 0)
    assert download.is_late(SnapshotChunk(8, 3, 6, b"def"))
    assert download.is_late(SnapshotChunk(8, 3, 0, b"")), "that one is gone, and is not waited for"
    assert not download.is_late(SnapshotChunk(9, 0, 6, b"abc"))
    assert download.take(SnapshotChunk(9, 0, 6, b"abc"))
    assert download.is_late(SnapshotChunk(8, 0, 6, b"abc"))
    assert not download.is_late(SnapshotChunk(9, 3, 0, b""))


def test_a_source_that_comes_back_gets_more_time_once_for_each_part():
    """A peer that was restarted can go on. One that comes back repeatedly and sends nothing is given up."""
    download = Download(2, 1, 0)
    now = 0
    for _ in range(3):
        download.ask(now)
        now += DOWNLOAD_TIMEOUT
        assert download.has_timed_out(now)
        download.retry_soon(now)
        assert not download.has_timed_out(now)
        download.ask(now)
        now += DOWNLOAD_TIMEOUT - 1
        download.retry_soon(now)
        assert not download.has_timed_out(now)
        assert download.has_timed_out(now + 1)
        assert download.take(SnapshotChunk(9, download.received, 6, b"a"))

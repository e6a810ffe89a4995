"""The groups that an origin has sent or not, and the requests that wait at a leader."""

import struct

from hypothesis import given
from hypothesis import strategies as st
from replica_driven import FIRST, Driven, hello

from synod.base import SECOND
from synod.core.paxos import Heartbeat
from synod.core.replica import Forward
from synod.core.replica._batching import Batcher
from synod.core.replica._outbox import Outbox
from synod.core.tree import encode_group, group_header

SIZE = len(encode_group(1, 1, 1, [b"item"]))
STEPS = st.lists(st.sampled_from(("seal", "send", "doubt", "apply", "skip")), max_size=40)


@given(STEPS)
def test_only_groups_not_yet_sent_to_the_present_leader_are_sent(steps: list[str]) -> None:
    """`has_unsent` says beforehand whether there is such a group."""
    outbox = Outbox(1, 1, bytes)
    outbox.seal([b"the first group is larger"], 0)
    outbox.unsent(1)
    outbox.applied(1, 0)
    sealed, applied, sent = 1, 1, 1
    for step in steps:
        if step == "seal":
            outbox.seal([b"item"], 0)
            sealed += 1
        elif step == "send":
            # A window of two groups: what it has no room for is sent once others are applied.
            until = min(sealed, applied + 2)
            assert [group_header(group)[2] for group in outbox.unsent(2 * SIZE)] == list(
                range(max(sent, applied) + 1, until + 1)
            )
            sent = max(sent, until)
        elif step == "doubt":
            outbox.send_again()
            sent = min(sent, applied)
        elif step == "apply" and applied < sealed:
            applied += 1
            outbox.applied(applied, 0)
        elif step == "skip":
            applied = min(applied + 2, sealed)
            outbox.skip_to((1, applied))
        assert outbox.has_unsent == (max(sent, applied) < sealed)
        assert len(outbox) == sealed - applied


def test_groups_beyond_the_window_wait_until_others_are_applied() -> None:
    """The writes on their way to the leader are bounded, since touches, reads and votes wait behind them."""
    outbox = Outbox(1, 1, bytes)
    outbox.seal([b"the first group is larger"], 0)
    outbox.unsent(1)
    outbox.applied(1, 0)
    for _ in range(4):
        outbox.seal([b"item"], 0)

    def send() -> list[int]:
        return [group_header(group)[2] for group in outbox.unsent(2 * SIZE)]

    assert send() == [2, 3]
    assert send() == []
    outbox.applied(2, 0)
    assert send() == [4]
    outbox.send_again()
    assert send() == [3, 4]


@given(st.lists(st.sampled_from(("group", "again", "command", "take", "clear")), max_size=40), st.integers(1, 80))
def test_a_batcher_holds_what_was_put_in_until_it_is_taken(steps: list[str], bytes_max: int) -> None:
    """It is false exactly when nothing waits."""
    batcher = Batcher(bytes_max)
    origin, seq, waiting = 2, 0, 0
    for step in steps:
        if step == "group":
            seq += 1
            assert batcher.add_group(encode_group(origin, 1, seq, [b"item"]), {})
            waiting += 1
        elif step == "again" and seq:
            assert batcher.add_group(encode_group(origin, 1, seq, [b"item"]), {})
        elif step == "command":
            batcher.add_command(b"command")
            waiting += 1
        elif step == "take" and batcher:
            before = batcher.bytes
            batch = batcher.take(feature_level=1, cell_time_ms=0, wall_ms=0)
            assert before > batcher.bytes
            waiting -= struct.unpack_from(">BHqqI", batch)[4]  # its number of commands
        elif step == "clear":
            batcher.clear()
            origin, seq, waiting = origin + 1, 0, 0
        assert bool(batcher) == (waiting > 0)


def test_requests_do_not_overtake_a_command_that_has_found_no_room() -> None:
    """The command may end a session. A write of it that went first would be acknowledged, and undone at once."""
    batcher = Batcher(60)
    first, second, group = bytes(30), b"x" * 31, encode_group(1, 1, 1, [])
    batcher.add_command(first)
    batcher.add_command(second)
    batcher.add_group(group, {})
    taken = [batcher.take(feature_level=1, cell_time_ms=0, wall_ms=0) for _ in range(2)]
    assert [(second in batch, group in batch) for batch in taken] == [(False, False), (True, True)]


def test_writes_that_are_long_on_their_way_are_not_sent_every_second() -> None:
    """A narrow link takes long for a large write, and each copy would delay all that its replica sends."""
    driven = Driven()
    driven.meet(hello(2), hello(3))
    driven.take(3, Heartbeat(FIRST, 0, 1, quorum_connected=True, read_only=False))
    driven.take(2, Heartbeat(FIRST, 0, 1, quorum_connected=True, read_only=False))
    driven.connect(1, 60_000)
    sent = []
    for seq in range(2, 202):
        sent += driven.wait(SECOND // 10)
        sent += driven.take(2, Heartbeat(FIRST, 0, seq, quorum_connected=True, read_only=False))
    assert 1 < sum(isinstance(message, Forward) for _, message in sent) < 6

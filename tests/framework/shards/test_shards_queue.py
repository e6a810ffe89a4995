"""The queues of a shard: one run of a key at a time, and every request gets an end."""

from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from synod.framework.shards._queue import (
    ENTRY_BYTES,
    WAITING_BYTES_MAX,
    WAITING_MIN,
    Holder,
    Phase,
    QueueEntry,
    ShardQueue,
)


@dataclass(eq=False)
class Entry:
    """A request that only notes its cancellation."""

    key: str
    busy: str
    idempotency_key: str | None
    cancelled: list[QueueEntry]
    what = "a request"
    since = 0.0
    phase = Phase.WAITING
    is_answered = False

    def size(self) -> int:
        return 0

    def wake(self) -> None:
        pass

    def cancel(self, _why: str) -> None:
        self.cancelled.append(self)


class Requests:
    """Requests to one queue, and what they were told."""

    def __init__(self, *, is_open: bool = True) -> None:
        self.queue = ShardQueue()
        self.cancelled: list[QueueEntry] = []
        if is_open:
            self.queue.open()

    def ask(self, key: str = "a", busy: str = "wait", idempotency_key: str | None = None) -> QueueEntry:
        turn = Entry(key, busy, idempotency_key, self.cancelled)
        self.queue.join(turn)
        return turn


def test_requests_run_in_the_order_in_which_they_came():
    asked = Requests()
    first, second, third, other = asked.ask(), asked.ask(), asked.ask(), asked.ask("b")
    assert [turn.phase for turn in (first, second, third, other)] == [
        Phase.RUNNING,
        Phase.WAITING,
        Phase.WAITING,
        Phase.RUNNING,
    ]
    asked.queue.leave(second)  # it does not wait any longer
    asked.queue.leave(first)
    assert third.phase is Phase.RUNNING


def test_a_request_that_does_not_wait_is_refused_only_when_the_key_is_busy():
    asked = Requests()
    run = asked.ask(busy="refuse")
    assert (run.phase, asked.ask(busy="refuse").phase) == (Phase.RUNNING, Phase.REFUSED)
    asked.queue.leave(run)
    assert asked.ask(busy="refuse").phase is Phase.RUNNING


@pytest.mark.parametrize("is_open", [True, False])
def test_a_request_that_does_not_wait_follows_a_run_on_the_previous_owner(is_open):
    """That run may have responded: the news of its end comes through the cell, and the caller's next request directly."""
    asked = Requests(is_open=is_open)
    asked.queue.block("a", "entry", Holder("long", 1.0), lambda: None)
    first, second = asked.ask(busy="refuse"), asked.ask(busy="refuse")
    asked.queue.open()
    assert (first.phase, second.phase) == (Phase.NEXT, Phase.REFUSED)
    asked.queue.unblock("a", "entry")
    assert first.phase is Phase.RUNNING


def test_a_replacement_starts_when_the_replaced_run_has_ended():
    """Cancelling takes time, and two runs of a key must not overlap. Of several replacements the last one wins."""
    asked = Requests()
    run, first, last = asked.ask(), asked.ask(busy="replace"), asked.ask(busy="replace")
    assert set(asked.cancelled) == {run}
    assert (first.phase, last.phase) == (Phase.REPLACED, Phase.WAITING)
    asked.queue.leave(run)
    assert last.phase is Phase.RUNNING


def test_the_newest_replacement_runs_also_if_the_shard_had_no_owner():
    asked = Requests(is_open=False)
    waiting, first, last = asked.ask(), asked.ask(busy="replace"), asked.ask(busy="replace")
    asked.queue.open()
    assert [turn.phase for turn in (waiting, first, last)] == [Phase.WAITING, Phase.REPLACED, Phase.RUNNING]


@pytest.mark.parametrize("is_open", [True, False])
def test_a_repeat_does_not_replace_the_attempt_that_another_instance_has_kept(is_open):
    """The shard has moved. A newer request does replace that run."""
    asked = Requests(is_open=is_open)
    asks_to_end = []
    asked.queue.block("a", "entry", Holder("long", 1.0, "order-1"), lambda: asks_to_end.append("a"))
    repeat = asked.ask(busy="replace", idempotency_key="order-1")
    asked.queue.open()
    assert (repeat.phase, asks_to_end) == (Phase.WAITING, [])
    newer = asked.ask(busy="replace", idempotency_key="order-2")
    assert asks_to_end == ["a"]
    asked.queue.unblock("a", "entry")
    assert (newer.phase, repeat.phase) == (Phase.RUNNING, Phase.WAITING)


def test_a_shared_request_runs_beside_others():
    asked = Requests()
    asked.ask()
    assert asked.ask(busy="share").phase is Phase.RUNNING


def test_a_key_that_another_instance_has_kept_is_busy_until_that_run_ends():
    asked = Requests(is_open=False)
    early = asked.ask()
    asks_to_end = []
    asked.queue.block("a", "entry", Holder("long", 1.0), lambda: asks_to_end.append("a"))
    asked.queue.open()
    assert early.phase is Phase.WAITING
    assert asked.ask(busy="refuse").phase is Phase.REFUSED
    newest = asked.ask(busy="replace")
    assert asks_to_end == ["a"]
    asked.queue.unblock("a", "entry")
    assert (newest.phase, early.phase) == (Phase.RUNNING, Phase.WAITING)  # it takes the place of what it has replaced
    asked.queue.leave(newest)
    assert early.phase is Phase.RUNNING


def test_requests_that_wait_go_to_the_new_owner():
    """None of them is forgotten when the shard moves, and runs under way go on."""
    asked = Requests()
    run, waiting = asked.ask(), asked.ask()
    asked.queue.move()
    assert (run.phase, waiting.phase) == (Phase.RUNNING, Phase.MOVED)
    assert list(asked.queue.runs()) == [run]


def test_a_key_has_a_limited_number_of_requests_that_wait():
    asked = Requests()
    turns = [asked.ask() for _ in range(WAITING_MIN + WAITING_BYTES_MAX // ENTRY_BYTES + 2)]
    assert (turns[-2].phase, turns[-1].phase) == (Phase.WAITING, Phase.REFUSED)


STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("ask"), st.sampled_from("ab"), st.sampled_from(["wait", "refuse", "replace", "share"])),
        st.tuples(st.sampled_from(["leave", "open", "pause", "move", "block", "unblock"]), st.integers(0, 30)),
    ),
    max_size=60,
)


@given(steps=STEPS)
def test_a_key_never_has_two_runs_and_no_request_is_forgotten(steps):
    """Any order of events: at most one exclusive run, and in the end every request was told something."""
    asked = Requests(is_open=False)
    turns: list[QueueEntry] = []
    left: set[QueueEntry] = set()
    blocked: set[tuple[str, str]] = set()
    for name, *arguments in steps:
        if name == "ask":
            turns.append(asked.ask(*arguments))
        elif name == "leave":
            for turn in turns[arguments[0] : arguments[0] + 1]:
                asked.queue.leave(turn)
                left.add(turn)
        elif name == "block":
            entry = ("ab"[arguments[0] % 2], str(arguments[0]))
            asked.queue.block(*entry, Holder("x", 0.0), lambda: None)
            blocked.add(entry)
        elif name == "unblock":
            for entry in sorted(blocked)[:1]:
                asked.queue.unblock(*entry)
                blocked.discard(entry)
        else:
            getattr(asked.queue, name)()
        for key in "ab":
            running = [t for t in turns if t.key == key and t.phase is Phase.RUNNING and t not in left]
            assert sum(turn.busy != "share" for turn in running) <= 1
    for entry in blocked:
        asked.queue.unblock(*entry)
    asked.queue.open()
    for _ in range(len(turns) + 1):
        for turn in turns:
            if turn.phase is Phase.RUNNING:
                asked.queue.leave(turn)
                left.add(turn)
    assert all(turn.phase not in (Phase.WAITING, Phase.NEXT) or turn in left for turn in turns)
    assert (asked.queue._runs, asked.queue._others) == ({}, {})


@pytest.mark.parametrize("busy", ["wait", "replace"])
def test_a_request_that_leaves_early_does_not_block_the_key(busy):
    asked = Requests()
    run, waiting = asked.ask(), asked.ask(busy=busy)
    asked.queue.leave(waiting)
    asked.queue.leave(run)
    assert asked.ask(busy="refuse").phase is Phase.RUNNING

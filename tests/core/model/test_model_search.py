"""One value per slot, no acknowledged write lost, and a cell that recovers: in all states of small scopes.

`model_cell` describes the model and its invariants, and `model_scopes` the scopes.
"""

from dataclasses import replace

import pytest
from model_scopes import SCOPES, WALKS
from model_search import Search, shorten, walk, words

import synod.core.tree._state as state_module
from synod.base import Configuration
from synod.core.paxos import Paxos
from synod.core.replica._peer_history import PeerHistory
from synod.core.replica._peers import Peers
from synod.core.replica._snapshot_sender import SnapshotSender
from synod.core.storage import Store
from synod.core.storage._log import Log

QUICK_STATES = 150
QUICK_ERRORS = 200
"""A search that finds an error ends early, so `make test-all` runs it in larger scopes."""
WALKS_QUICK = 5
WALKS_SLOW = 60

pytestmark = [
    pytest.mark.skipif(not hasattr(Paxos.step, "__code__"), reason="compiled objects cannot be looked into"),
    pytest.mark.timeout(3600),  # computes for a minute, and may share a core with the whole test suite
]


@pytest.fixture(autouse=True)
def _slow_loads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Load the small states in several steps, as large ones are."""
    monkeypatch.setattr(state_module, "ENTITIES_PER_STEP", 1)


def marks(name: str, states: int = QUICK_STATES) -> tuple[pytest.MarkDecorator, ...]:
    """Mark a test as thorough if its scope has at least this number of states."""
    return () if SCOPES[name][1] < states else (pytest.mark.thorough,)


@pytest.mark.parametrize("name", [pytest.param(name, marks=marks(name)) for name in SCOPES])
def test_every_state_of_a_scope_is_safe(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    """In no state of a scope are two values chosen or reported as chosen for a slot, or does a quorum forget one."""
    scope, states_min = SCOPES[name]
    search = Search(scope)
    states = search.run()
    with capsys.disabled():
        print(f"\n{name}: {states} states, {search.tried} steps")
    assert states >= states_min


@pytest.mark.parametrize(
    "seeds", [range(WALKS_QUICK), pytest.param(range(WALKS_QUICK, WALKS_SLOW), marks=pytest.mark.thorough)]
)
@pytest.mark.parametrize("name", WALKS)
def test_random_walks_are_safe(name: str, seeds: range) -> None:
    """Random walks go further than a complete search, and the cell recovers at the end."""
    for seed in seeds:
        way, wrong = walk(WALKS[name], seed)
        assert wrong is None, f"{wrong}\nafter {words(shorten(WALKS[name], way))}"


# -- a search finds the error when its fix is removed ------------------------------------------------------------------


def any_disk_votes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Configuration, "votes", lambda self, id_, *_, **__: id_ in self.voters)
    monkeypatch.setattr(Peers, "_has_wrong_disk", lambda *_, **__: False)
    monkeypatch.setattr(PeerHistory, "refusal", lambda *_, **__: None)


def votes_count_before_peers_have_looked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Paxos, "only_learn", lambda self, only: None)


def log_has_no_floor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Log, "raise_floor", lambda self, slot: None)


def log_is_read_by_the_mark_of_the_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    read, answered = Store.read, Paxos.log_read

    def log_read(self: Paxos, request_id: int, entries: list, now: int) -> None:
        reads = self._catch_up._reads
        if request_id in reads:
            peer, asked = reads[request_id]
            reads[request_id] = (peer, replace(asked, upto=self.chosen_mark))
        answered(self, request_id, entries, now)

    monkeypatch.setattr(Store, "read", lambda self, slot, size, upto: read(self, slot, size, 1 << 60))
    monkeypatch.setattr(Paxos, "log_read", log_read)


def snapshots_are_not_kept_for_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SnapshotSender, "slots", lambda self, *_: ())


def members_are_let_go_before_that_is_durable(monkeypatch: pytest.MonkeyPatch) -> None:
    why_no_member, strangers = Peers._why_no_member, Peers.strangers
    monkeypatch.setattr(Peers, "_why_no_member", lambda self, hello, _: why_no_member(self, hello, 1 << 60))
    monkeypatch.setattr(Peers, "strangers", lambda self, _: strangers(self, 1 << 60))


@pytest.mark.parametrize(
    ("take_out", "name", "wrong"),
    [
        pytest.param(*found, marks=marks(found[1], QUICK_ERRORS))
        for found in (
            (any_disk_votes, "two disks are emptied", "do not know what was chosen|two values"),
            (
                votes_count_before_peers_have_looked,
                "an older disk is put back while a leader is cut off",
                "do not know what was chosen|two values are chosen",
            ),
            (log_has_no_floor, "a snapshot of a peer covers votes", "teaches a value of slot 7 that was not chosen"),
            (log_has_no_floor, "a snapshot of a peer is damaged", "applies a value of slot 5 that was not chosen"),
            (
                log_is_read_by_the_mark_of_the_answer,
                "a disk answers late",
                "teaches a value of slot 5 that was not chosen",
            ),
            (snapshots_are_not_kept_for_peers, "clients write while a snapshot is fetched", "while a peer fetches it"),
            (
                members_are_let_go_before_that_is_durable,
                "one of two voters is removed, and power fails",
                "does not go on",
            ),
        )
    ],
)
def test_without_its_fix_the_search_finds_the_error(take_out, name, wrong, monkeypatch) -> None:
    """Each search must find the error that its fix prevents: otherwise a search without errors proves nothing."""
    take_out(monkeypatch)
    with pytest.raises(AssertionError, match=wrong) as found:
        Search(SCOPES[name][0]).run()
    print(found.value)

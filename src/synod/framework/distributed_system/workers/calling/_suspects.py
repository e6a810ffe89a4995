"""Decides which workers get fewer requests because their handler fails. There is no I/O here.

A broken worker, such as one with a full disk, fails immediately. So it always has a free slot, and would get most requests. But bad
input makes a handler fail too, on any worker. Only a comparison tells the two apart: a worker is a *suspect* if its run of failures
is much longer than the runs that are usual for a *witness*, which is another worker that is not in such a run itself.

    state    event                                            next
    -------  -----------------------------------------------  -------------------------------------------
    trusted  it fails, and a witness has far shorter runs     resting: it gets no requests
    resting  the others have had their share, and 1 s passed  on trial: it may get one request
    resting  requests wait, and the others finish none        on trial, for twice as many as the last time
    trial    it has got those requests                        resting
    any      it succeeds, or no such witness is left          trusted

The third row is for bad input that reaches only one worker, because the others are busy with long requests. Nothing can confirm or
refute the suspicion then, so it fades. The exception's type decides how fast. If it is typical of a broken machine, the suspicion
fades slowly, to protect the backlog. Otherwise it fades within seconds, unless the suspect fails again after another has succeeded.

A worker counts its run of failures itself, over all callers. So each further caller needs only one failure to learn about the run.
"""

from collections.abc import Collection, Hashable
from dataclasses import dataclass
from typing import Final

from synod.framework.distributed_system.workers.common import TICK_S, Failure

_RUN_MIN: Final = 5
"""The shortest run of failures that makes a suspect, as for an endpoint of a service."""

_RUN_FACTOR: Final = 4
"""Each failure in the usual run of a witness excuses this many more. Bad input at random rarely makes runs differ so much."""

_USUAL_RUN_MAX: Final = 16.0
_USUAL_RUN_DECAY: Final = 0.9
"""With each success. So 30 successes undo the longest run, such as that of an outage of the database."""

_REST_S_MIN: Final = 1.0
_REST_ROUNDS: Final = 2
"""A rest lasts for this many requests per worker. So a suspect gets under half of its share, however rare the requests are."""

_STALL_S_MIN: Final = 10.0
_STALL_S_MAX: Final = 60.0
"""Waiting requests stall if the other workers finish none in twice the time of their longest one, within these limits."""

_MACHINE_ERRORS: Final = frozenset({"OSError", "MemoryError", "ImportError", "RuntimeError"})
"""A full disk, a missing library and a lost GPU raise these, and bad input rarely does."""


@dataclass(slots=True)
class _Record:
    run: int = 0  # the failures since the last success
    usual_run: float = 0.0  # the longest recent run


@dataclass(slots=True)
class _Suspicion:
    is_doubtful: bool  # then waiting requests end its rest at the next tick
    has_other_succeeded: bool = False
    trials: int = 0  # how many requests the suspect may still get
    rested_s: float = 0.0
    results_elsewhere: int = 0  # during this rest
    stalled_s: float = 0.0  # since the latest of those results, or the start of the rest
    trials_after_stall: int = 1


class Suspects[W: Hashable]:
    """One caller's judgment of the workers of one operation. The owner calls `tick` every `TICK_S`.

    The argument `peers` has the workers that could take a request, including the suspects.

    Attributes:
        records: of the workers that have failed recently. While there is none, the owner may skip all calls.
        resting: the suspects that should get no request now.
    """

    def __init__(self) -> None:
        self.records: dict[W, _Record] = {}
        self.resting: set[W] = set()
        self._suspicions: dict[W, _Suspicion] = {}

    def __contains__(self, worker: W) -> bool:
        return worker in self._suspicions

    def note_request(self, worker: W) -> None:
        """Count a request that a worker gets."""
        suspicion = self._suspicions.get(worker)
        if suspicion is not None and suspicion.trials:
            suspicion.trials -= 1
            if not suspicion.trials:
                suspicion.rested_s, suspicion.results_elsewhere, suspicion.stalled_s = 0.0, 0, 0.0
                self.resting.add(worker)

    def note_success(self, worker: W) -> None:
        """Count a handler that has returned."""
        self._trust(worker)
        self._note_result(worker)
        for suspicion in self._suspicions.values():
            suspicion.has_other_succeeded = True
        if (record := self.records.get(worker)) is not None:
            record.run = 0
            record.usual_run *= _USUAL_RUN_DECAY
            if record.usual_run * _RUN_FACTOR < 1:
                del self.records[worker]

    def note_failure(self, worker: W, failure: Failure, peers: Collection[W]) -> None:
        """Count a handler that has raised an exception."""
        record = self.records.setdefault(worker, _Record())
        record.run = failure.in_a_row
        record.usual_run = min(max(record.usual_run, record.run), _USUAL_RUN_MAX)
        self._note_result(worker)
        if (suspicion := self._suspicions.get(worker)) is not None:
            suspicion.is_doubtful = suspicion.is_doubtful and not suspicion.has_other_succeeded
        elif self._has_witness(worker, peers):
            self._suspicions[worker] = _Suspicion(is_doubtful=_MACHINE_ERRORS.isdisjoint(failure.type_names))
            self.resting.add(worker)
        self._review(peers)

    def tick(self, peers: Collection[W], *, do_requests_wait: bool, longest_request_s: float) -> None:
        """Begin the trials that are due."""
        self._review(peers)
        stall_s = min(max(_STALL_S_MIN, 2 * longest_request_s), _STALL_S_MAX)
        for worker, suspicion in self._suspicions.items():
            if suspicion.trials:
                continue
            suspicion.rested_s += TICK_S
            suspicion.stalled_s += TICK_S
            if suspicion.rested_s >= _REST_S_MIN and suspicion.results_elsewhere >= _REST_ROUNDS * len(peers):
                suspicion.trials = 1
            elif do_requests_wait and (suspicion.is_doubtful or suspicion.stalled_s >= stall_s):
                suspicion.trials = suspicion.trials_after_stall
                suspicion.trials_after_stall *= 2
            if suspicion.trials:
                self.resting.remove(worker)

    def keep_only(self, registered: Collection[W]) -> None:
        """Forget the workers that have left."""
        for worker in [worker for worker in self.records if worker not in registered]:
            self._trust(worker)
            del self.records[worker]

    def _note_result(self, worker: W) -> None:
        if worker in self._suspicions:  # two broken workers must not end each other's rest
            return
        for suspicion in self._suspicions.values():
            suspicion.results_elsewhere += 1
            suspicion.stalled_s, suspicion.trials_after_stall = 0.0, 1
            suspicion.trials = min(suspicion.trials, 1)

    def _has_witness(self, worker: W, peers: Collection[W]) -> bool:
        run = self.records[worker].run
        others = (self.records.get(peer, _Record()) for peer in peers if peer is not worker)
        return any(other.run < _RUN_MIN and run >= _RUN_MIN + _RUN_FACTOR * other.usual_run for other in others)

    def _review(self, peers: Collection[W]) -> None:
        for worker in list(self._suspicions):
            if not self._has_witness(worker, peers):
                self._trust(worker)

    def _trust(self, worker: W) -> None:
        self._suspicions.pop(worker, None)
        self.resting.discard(worker)

"""Session expiry: the deadlines that the leader keeps for all sessions.

Every request shows that its session is alive. A write does so by being logged. Reads and pings do so through a
`SessionHeartbeat` to the leader. A ping is answered only after the leader has acknowledged that heartbeat, and the
leader acknowledges it only after a quorum has confirmed, later than its arrival, that the leader still leads. A client
whose pings are answered therefore knows that no leader, old or new, will expire its session before its lease ends.

Frequent leader changes must neither expire a live client nor keep a dead client's session. So the log records since
when a session has been *silent*: no heartbeat has been acknowledged since then, and none will be until a record that
clears the silence is chosen. Only logged silence counts for the next leader. A new leader logs every silence promptly,
because another leader may follow soon. Later it logs only silences of half a timeout. Live clients never reach that, so
their pings add nothing to the log. See `docs/internals/decisions/consensus.md`.

Three kinds of session records go through the log independently: for example, a session may become due while the record
of its silence is in flight. Each kind has its own states, and each state is also the queue for its next step.
One state for each session would have to represent every combination of the three.

    record    event                                     from                  to
    --------  ----------------------------------------  --------------------  -------------------
    silence   `scan`: silent for long                   -                     `_silence_due`
              a request, or `scan`: timed out           `_silence_due`        -
              `scan`: the batch has space               `_silence_due`        `_silence_proposed`
              `still_silent`: active since              `_silence_proposed`   -
              `settled`                                 `_silence_proposed`   -
    clear     `heartbeat` after a logged silence, or    -                     `clear_due`
              `settled`: active since the silence
              a request is applied                      `clear_due`           -
              `take_clear_due`                          `clear_due`           `_clear_proposed`
              `settled`                                 `_clear_proposed`     -
    expiry    `scan`: timed out                         -                     `_due`
              `confirm_expired`: active since           `_due`                -
              `confirm_expired`: not active             `_due`                `_expiring`
              `settled`: it was reattached first        `_expiring`           -

A heartbeat is refused in `_silence_proposed`, in `_expiring`, and while the log has a silence. The origin repeats the
heartbeat, and the next silence waits for that repeat: see `_awaits_repeat`.

All times here are cell time (`_clock`) in microseconds, which continues from one leader to the next.

A leader counts as new for half of a session's timeout, and then logs a silence after one election timeout. Each ping of
an idle client costs two small records during that time. Expiries go first, and then the sessions with ephemeral znodes,
because other clients wait only for those. A silent session is checked again after each election timeout, in case its
silence was cleared without activity. An identity that a replica states for a client, such as its address, is not
activity, and clears the record only at feature level 1.
"""

from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final, Protocol

from synod.base import MILLISECOND, Ballot, Micros, ReplicaId

BUCKET: Final = 100 * MILLISECOND
"""Width of the time buckets in which sessions are checked, and so the maximum delay of an expiry."""

EXTENSION_TIMEOUTS_MAX: Final = 4
"""Maximum number of election timeouts that the pauses of a replica add, in all, to the deadline of a silent client that
it serves: a replica that pauses or hangs again and again must not keep the locks of a dead client."""

RECORDS_PER_SCAN_MAX: Final = 1_000
"""Maximum number of records from one scan. It bounds the batch of a mass expiry, or of the silences that a new leader
logs."""


class SessionView(Protocol):
    """The fields of a replicated session that the leader reads."""

    timeout_ms: int
    attach_epoch: int
    silent_since_ms: int | None
    ephemerals: dict[bytes, None]


class ScanResult:
    """The expiries and silences that the leader must log after one scan of the deadlines."""

    __slots__ = ("expire", "silent")

    def __init__(self) -> None:
        self.expire: list[int] = []
        self.silent: list[tuple[int, Micros]] = []


class SessionDeadlines:
    """The deadlines of all sessions, which each leader rebuilds when it starts to serve.

    Args:
        election_timeout: heartbeats that wait at any replica reach a new leader within this time, so the leader expires
            no session earlier. A new leader also logs silences of this length.
        outage: how long the cell had no leader before clients were disconnected, or 0 if they were not. Those clients
            get the same time to reconnect, or a third of their timeout if that is longer.
        began: when this leader started to serve.

    Invariant: every session of the state is in the bucket that `_bucket_of` names, unless it was found due.
    Invariant: a session in `_silence_due` is in the state, has not been active since, and is not about to expire.
    """

    __slots__ = (
        "_began",
        "_bucket_of",
        "_buckets",
        "_clear_proposed",
        "_due",
        "_election_timeout",
        "_expiring",
        "_extended",
        "_heard",
        "_longer",
        "_next_bucket",
        "_outage",
        "_refused_since",
        "_silence_due",
        "_silence_proposed",
        "_timeouts",
        "_via",
        "_was_read_only",
        "ballot",
        "clear_due",
        "silent",
    )

    def __init__(self, ballot: Ballot, *, election_timeout: Micros, outage: Micros, began: Micros) -> None:
        self.ballot = ballot
        self._election_timeout = election_timeout
        self._outage = outage
        self._was_read_only = False
        self._began = began
        self._heard: dict[int, Micros] = {}
        self._timeouts: dict[int, int] = {}  # in milliseconds, as of the latest attachment
        # The timeout before that and when it changed, while the client may not know of a shorter one.
        self._longer: dict[int, tuple[int, Micros]] = {}
        self._via: dict[int, ReplicaId] = {}
        self._extended: dict[
            int, Micros
        ] = {}  # since the last heartbeat, by the absences of the replica that serves it
        self._refused_since: dict[
            int, Micros
        ] = {}  # the first heartbeat that was refused after the last acknowledged one
        self._buckets: dict[int, list[int]] = {}
        self._bucket_of: dict[int, int] = {}  # a session that was put into an earlier one is still in the other, too
        self._next_bucket = began // BUCKET
        self._due: dict[int, Micros] = {}  # found due, and when each was heard last; it may still be heard
        self._expiring: dict[int, None] = {}  # with an expiry in the log or on its way there
        # Between proposing that a session is silent and applying it, a heartbeat may not be acknowledged either: the next
        # leader would find the record and not the heartbeat.
        self._silence_proposed: dict[int, Micros] = {}
        # Sessions whose silence is logged when the record fits into a scan: expiries go first.
        self._silence_due: dict[int, None] = {}
        # One record is enough. Origins repeat their heartbeats until they are answered, which takes long without a quorum.
        self._clear_proposed: dict[int, None] = {}
        self.clear_due: dict[int, None] = {}
        self.silent: dict[int, None] = {}

    def begin(self, sessions: Mapping[int, SessionView]) -> None:
        """Take the silences from the log as they are; every other session counts as heard now.

        Sessions with ephemerals are checked first. This leader may go before it has logged the silences of all idle
        clients, and every next one would begin with the same clients again.
        """
        owners = [id_ for id_, session in sessions.items() if session.ephemerals]
        others = [id_ for id_, session in sessions.items() if not session.ephemerals]
        for id_ in owners + others:
            session = sessions[id_]
            since = session.silent_since_ms
            self._timeouts[id_] = session.timeout_ms
            self._heard[id_] = self._began if since is None else min(since * MILLISECOND, self._began)
            self._put(id_, self._began)

    def opened(self, session: int, now: Micros, timeout_ms: int) -> None:
        """A session was created."""
        self._heard[session] = now
        self._timeouts[session] = timeout_ms
        self._put(session, now)

    def ended(self, session: int) -> None:
        """A session was closed or has expired."""
        self._heard.pop(session, None)
        self._timeouts.pop(session, None)
        self._longer.pop(session, None)
        self._via.pop(session, None)
        self._extended.pop(session, None)
        self._refused_since.pop(session, None)
        self._bucket_of.pop(session, None)
        self._due.pop(session, None)
        self._expiring.pop(session, None)
        self._silence_proposed.pop(session, None)
        self._silence_due.pop(session, None)
        self._clear_proposed.pop(session, None)
        self.clear_due.pop(session, None)
        self.silent.pop(session, None)

    def request_applied(self, session: int, now: Micros) -> None:
        """A frame of the session was applied."""
        if session in self._heard:
            if self._longer:
                self._end_longer(session, now)
            self._lives(session, now)

    def _lives(self, session: int, now: Micros) -> None:
        self._heard[session] = now
        if self.clear_due or self._silence_due or self.silent:
            self.clear_due.pop(session, None)
            self._silence_due.pop(session, None)
            self.silent.pop(session, None)

    def attached(self, session: int, timeout_ms: int, now: Micros) -> None:
        """A session was attached to another connection, perhaps with another timeout.

        A shorter timeout counts once the longer one has passed: if the answer to the attachment is lost,
        the client relies on the lease that it had.
        """
        if session in self._heard:
            self._lives(session, now)
        self._refused_since.pop(session, None)  # the new connection waits for no answer to an earlier heartbeat
        before = self._timeouts.get(session, timeout_ms)
        self._timeouts[session] = timeout_ms
        longer = max(before, self._longer.get(session, (0, 0))[0])
        if before > timeout_ms:
            self._longer[session] = (longer, now)
        elif longer <= timeout_ms:
            self._longer.pop(session, None)

    def _end_longer(self, session: int, now: Micros) -> None:
        """Let the shorter timeout of a session count from now on, if the longer one has passed.

        No earlier sign of life shows that the client knows the shorter one. A heartbeat may be of the connection before, and a
        client may send frames without waiting for the answer to its attachment.
        """
        longer = self._longer.get(session)
        if longer is None or now - longer[1] <= longer[0] * MILLISECOND:
            return
        del self._longer[session]
        if session not in self._due and session not in self._expiring:
            self._put(session, now)

    def heartbeat(self, session: int, via: ReplicaId, sessions: Mapping[int, SessionView], now: Micros) -> bool:
        """Record a heartbeat. Returns False if it must not be acknowledged yet.

        A heartbeat is refused while the session's expiry is in flight. After a logged silence, it is refused until the
        record that clears the silence is chosen. `clear_due` lists the sessions that need such a record.
        """
        if session not in self._heard:
            # The session is over, and its pings need no answer; or it is not applied here yet.
            return False
        if session in self._expiring:
            return False
        self._heard[session] = now
        self._via[session] = via
        if self._extended:
            self._extended.pop(session, None)
        if self._longer:
            self._end_longer(session, now)
        self.silent.pop(session, None)
        self._silence_due.pop(session, None)
        if session not in self._silence_proposed:
            if sessions[session].silent_since_ms is None:
                self._refused_since.pop(session, None)
                return True
            if session not in self._clear_proposed:
                self.clear_due[session] = None
        self._refused_since.setdefault(session, now)
        return False

    def take_clear_due(self) -> tuple[int, ...]:
        """The sessions for which the leader logs now that they are silent no longer."""
        taken = tuple(self.clear_due)
        self._clear_proposed.update(self.clear_due)
        self.clear_due.clear()
        return taken

    def proposed(self) -> tuple[int, ...]:
        """The sessions about which records are on their way through the log."""
        if not (self._expiring or self._silence_proposed or self._clear_proposed):
            return ()
        return (*self._expiring, *self._silence_proposed, *self._clear_proposed)

    def settled(self, sessions: Iterable[int], now: Micros) -> None:
        """The records about these sessions are applied.

        A session that outlived its expiry was attached again before it. A session may have been heard after the record
        of its silence was made, for example by a write that stands before the record in the log. Then the record counts
        too much silence, and is cleared without waiting for a heartbeat.
        """
        for session in sessions:
            self._clear_proposed.pop(session, None)
            since = self._silence_proposed.pop(session, None)
            if since is not None and self._heard[session] > since:
                self.clear_due[session] = None
            if session in self._expiring:
                del self._expiring[session]
                self._heard[session] = now
                self._put(session, now)

    def confirm_expired(self, sessions: Iterable[int], now: Micros) -> list[int]:
        """Of sessions that were found due, those that expire: of the others a frame was applied since.

        Asked when everything that was proposed before is applied, because an acknowledged write renews its
        session.
        """
        doomed: list[int] = []
        for session in sessions:
            found = self._due.pop(session, None)
            if found is None:
                continue
            if self._heard[session] == found:
                self._expiring[session] = None
                doomed.append(session)
            else:
                self._put(session, now)
        return doomed

    def still_silent(self, silences: Iterable[tuple[int, Micros]]) -> list[tuple[int, Micros]]:
        """Of silences that were found, those that no frame in the log has ended since; asked as `confirm_expired` is."""
        true: list[tuple[int, Micros]] = []
        for session, since in silences:
            if self._silence_proposed.get(session) != since:
                continue
            if self._heard[session] == since:
                true.append((session, since))
            else:
                del self._silence_proposed[session]
        return true

    def extend(self, gap: Micros, now: Micros, via: ReplicaId) -> None:
        """The origin `via` was away for `gap`. That is no silence of its clients, whose heartbeats are still on their way.

        The sum of such gaps is limited: a client that is not heard after `EXTENSION_TIMEOUTS_MAX` is silent itself.
        """
        longest = EXTENSION_TIMEOUTS_MAX * self._election_timeout
        for session, origin in self._via.items():
            if origin == via:
                before = self._extended.get(session, 0)
                more = min(gap, longest - before, now - self._heard[session])
                if more > 0:
                    self._extended[session] = before + more
                    self._heard[session] += more

    def left(self, via: ReplicaId) -> None:
        """The process that served these sessions has ended: none of their heartbeats is on its way any more."""
        for session in [session for session, origin in self._via.items() if origin == via]:
            del self._via[session]

    def scan(self, sessions: Mapping[int, SessionView], now: Micros, *, read_only: bool = False) -> ScanResult:
        """Find the sessions that are due, and as many silences as fit beside the expiries.

        While the cell is read-only, nothing is due: nothing can be logged, and a client that lost its connection cannot
        attach again. When the cell is writable again, it has time to come back, as after an outage.
        """
        result = ScanResult()
        if read_only:
            self._was_read_only = True
            return result
        if self._was_read_only:
            self._was_read_only = False
            self._began, self._outage = now, max(self._outage, self._election_timeout)
        last = now // BUCKET
        while self._next_bucket <= last:
            due = self._buckets.pop(self._next_bucket, [])
            for at, session in enumerate(due):
                if self._bucket_of.get(session) != self._next_bucket:
                    continue
                if len(result.expire) >= RECORDS_PER_SCAN_MAX:
                    self._buckets[self._next_bucket] = due[at:]
                    return result
                self._check_session(session, sessions, now, result)
            self._next_bucket += 1
        budget = RECORDS_PER_SCAN_MAX - len(result.expire)
        for session in tuple(islice(self._silence_due, budget)):
            del self._silence_due[session]
            self._silence_proposed[session] = self._heard[session]
            result.silent.append((session, self._heard[session]))
        return result

    def _check_session(self, id_: int, sessions: Mapping[int, SessionView], now: Micros, result: ScanResult) -> None:
        heard = self._heard.get(id_)
        session = sessions.get(id_)
        if heard is None or session is None or id_ in self._expiring or id_ in self._due:
            return
        timeout = max(session.timeout_ms, self._longer.get(id_, (0, 0))[0]) * MILLISECOND
        # However long the silence before this leader was, a client has time to reach it.
        due = max(heard + timeout, self._began + self._hearing(timeout))
        if now >= due:
            self._due[id_] = heard
            self._silence_due.pop(id_, None)
            result.expire.append(id_)
            return
        is_young = now - self._began < timeout // 2
        threshold = min(self._election_timeout, timeout // 2) if is_young else timeout // 2
        if now - heard < threshold:
            self._put(id_, heard + threshold)
            return
        if self._awaits_repeat(id_, timeout, now):
            self._put(id_, min(due, now + self._election_timeout))
            return
        self.silent[id_] = None
        if session.silent_since_ms is None and id_ not in self._silence_proposed:
            self._silence_due[id_] = None
        # Check again soon: the session may be heard and fall silent again. Its record may also be dropped or cleared
        # without a heartbeat, by `extend` or by an identity that its origin states.
        self._put(id_, min(due, now + min(threshold, self._election_timeout)))

    def _awaits_repeat(self, session: int, timeout: Micros, now: Micros) -> bool:
        """Whether a refused heartbeat may still be on its way back, so that the silence since then is not logged yet.

        The origin repeats a heartbeat until it is acknowledged. From a distant origin each repeat would meet a new silence:
        a living client would get no answer, and a dead one would be heard forever. So the leader waits for half the
        timeout. If the refusals have lasted longer, it waits twice as long as they have.
        """
        since = self._refused_since.get(session)
        heard = self._heard[session]
        return since is not None and now - heard < max(timeout // 2, 2 * (heard - since))

    def _hearing(self, timeout: Micros) -> Micros:
        """How long after the beginning of a leader no session with this timeout expires."""
        return max(self._election_timeout, self._outage, timeout // 3) if self._outage else self._election_timeout

    def _put(self, session: int, due: Micros) -> None:
        bucket = max(due // BUCKET + 1, self._next_bucket + 1)
        if self._bucket_of.get(session) != bucket:
            self._bucket_of[session] = bucket
            self._buckets.setdefault(bucket, []).append(session)

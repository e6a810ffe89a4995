"""Session heartbeats: tell the leader which sessions are alive, and hold pings until the leader has acknowledged them.

A replica reports its active sessions in rounds, one round at a time. The pings of ten thousand sessions therefore cost
ten messages per second. A session's pings pass through these states:

    received    `pings`     until the next round starts
    reported    `_sent`     until the leader responds to that round; the ping is then answered or refused
    refused     `refused`   until an event may change the leader's response, or a retry is due

The leader refuses a heartbeat while a record of the session's silence or expiry is on its way through the log.
`_liveness` describes the leader's side.

A refused heartbeat is repeated as soon as the silence is cleared, and to each new leader. Otherwise the pause doubles,
up to an election timeout. A refusal that arrives after the repeat has left is ignored, and a heartbeat that is older
than four election timeouts is not sent.

The replica stops reading a connection that has `[limits] outstanding` requests in flight, so its pings stay unread. The
replica then reports that session itself after each half of its timeout, unless the client reads no responses. A replica
that lacks chosen slots closes the connection instead, so that a live client moves and a dead client loses its session.
While a socket is full, each byte that the client reads counts as activity. The server checks that every second, and at
least four times in `session.timeout_ms_min`. A read-only session holds no lock, so its silence counts only while its socket
is read.
"""

from collections import deque
from collections.abc import Container, Iterable
from typing import Final

from synod.base import Micros

from ._connection import Connection
from ._messages import SessionHeartbeat

LATE_MAX: Final = 8
"""Maximum number of rounds whose late answer is noted, and maximum wait for an answer as a multiple of the shortest one."""


class SessionHeartbeats:
    """The activity of this replica's sessions that the leader has not acknowledged yet.

    Args:
        interval: minimum time between two rounds.
        retry: an unanswered round is repeated after this time, and later repeats wait twice as long. Also the maximum
            time between two reports of a refused session.
        boot: makes round numbers unique, so that a response to an earlier process is not mistaken for a current one.
    """

    def __init__(self, interval: Micros, retry: Micros, boot: int = 0) -> None:
        self._interval = interval
        self._retry = retry
        self.heard: dict[int, Micros] = {}
        """Sessions for the next round, and when each was heard."""
        self.pings: dict[int, list[Connection]] = {}
        self._sent: dict[int, list[Connection]] = {}
        self.refused: dict[int, list[Connection]] = {}
        self._refused_at: dict[int, Micros] = {}
        self.probes = False
        """Whether rounds start even without a session to report, to learn whether a leader answers."""
        self._round = (boot & 0xFFFF_FFFF) << 32
        self._sessions: dict[int, Micros] = {}  # of the round, and when each was heard
        self._awaits_answer = False
        self._ack_timeout = retry
        self._late: deque[tuple[int, Micros]] = deque(maxlen=LATE_MAX)  # rounds that were repeated, and when each began
        self.next_at: Micros = 0
        """When the next round may start: the last one is answered, or its answer is late."""
        self.answered_at: Micros = 0
        """When a leader has answered last."""
        self.waits_since: Micros | None = None
        """Since when this replica waits for a leader's answer; None if it does not. Rounds start until one comes."""
        self.resumed_at: Micros = 0
        """When this process resumed after the pause that `note_pause` has counted last."""
        self._paused_at: Micros = 0  # when that pause began
        self._began_at: Micros = 0  # the latest round
        self._backoff = interval
        self._again_at: Micros = 0  # when refused sessions are reported again, if nothing changes the answer before

    # -- rounds ------------------------------------------------------------------------------------------

    def has_news(self, now: Micros) -> bool:
        """Whether a round has anything to say or to ask."""
        if self.heard or self.pings or self.probes or self.waits_since is not None:
            return True
        return bool(self.refused) and now >= self._again_at

    def set_probing(self, probes: bool) -> None:
        """Start or stop sending rounds that only test whether a leader responds."""
        self.probes = probes

    def note_wait(self, now: Micros) -> None:
        """Note that a round is due, whether a leader can hear it or not."""
        if self.waits_since is None:
            self.waits_since = self._paused_at if now - self.resumed_at < self._interval else now

    def note_pause(self, since: Micros, now: Micros) -> None:
        """Note that this process was paused. What it reads now may have waited in a socket since the pause began.

        That may be a leader's answer, too, so `resumed_at` moves. It moves only once while no answer comes: a replica that
        is cut off may be paused again and again.
        """
        if self.waits_since is None or self.answered_at >= self.resumed_at:
            self._paused_at, self.resumed_at = since, now
        if self.waits_since is not None:
            self.waits_since = min(self.waits_since, since)

    def next_deadline(self) -> Micros | None:
        """When the next round starts."""
        if self.heard or self.probes:
            return self.next_at
        return max(self._again_at, self.next_at) if self.refused else None

    def start(self, live: Container[int], now: Micros, oldest: Micros = 0) -> SessionHeartbeat:
        """Start a round with everything that was heard; the sessions of an unanswered round go along.

        Args:
            live: the sessions of the state.
            now: the leader will take the sessions for heard at about this time.
            oldest: sessions that were heard before this moment stay out.
        """
        for session, waiting in self.pings.items():
            self._sent.setdefault(session, []).extend(waiting)
        self.pings.clear()
        heard, self.heard = self.heard, {}
        sessions = self._sessions if self._awaits_answer else {}
        sessions = {**sessions, **{session: at for session, at in heard.items() if session in live}}
        self._sessions = {session: at for session, at in sessions.items() if at >= oldest}
        if self._awaits_answer:
            self._late.append((self._round, self._began_at))
            if self.next_at:
                self._ack_timeout = max(self._ack_timeout, 2 * self._retry)
        self._round += 1
        self._awaits_answer = True
        self._began_at = now
        self.next_at = now + self._ack_timeout
        return SessionHeartbeat(self._round, tuple(self._sessions))

    def awaits(self, round_: int) -> bool:
        """Whether an answer to this round counts: it is the latest one, and has no answer yet."""
        return self._awaits_answer and round_ == self._round

    def answered(self, round_: int, refused: Iterable[int], now: Micros) -> tuple[int, ...]:
        """The sessions whose heartbeat the leader has acknowledged by its answer to a round."""
        if not self.awaits(round_):
            # It does not count, since the sessions of the latest round were heard later. But it shows how long the way is.
            for late, began_at in self._late:
                if late == round_:
                    self._ack_timeout = min(max(self._ack_timeout, 2 * (now - began_at)), LATE_MAX * self._retry)
            return ()
        self._awaits_answer = False
        self._late.clear()
        self.waits_since = self._began_at if self.heard or self.pings else None
        self.next_at = self._began_at + self._interval
        if now - self._began_at < self._retry:
            self._ack_timeout = self._retry
        self.answered_at = now
        refusals = frozenset(refused)
        return tuple(session for session in self._sessions if session not in refusals)

    def reported_at(self, session: int) -> Micros:
        """When a session of the latest round was heard; 0 if it was not part of that round."""
        return self._sessions.get(session, 0)

    def take_pings(self, session: int) -> list[Connection]:
        """The connections whose pings may be answered, once for each ping."""
        refused = self.refused.pop(session, None)
        sent = self._sent.pop(session, [])
        return sent if refused is None else refused + sent

    # -- refusals ----------------------------------------------------------------------------------------

    def refuse(self, sessions: Iterable[int], now: Micros) -> None:
        """The leader refuses the heartbeat of these sessions for now: report them again, later each time."""
        is_planned = bool(self.refused)
        for session in sessions:
            self._refused_at[session] = now
            self.refused.setdefault(session, []).extend(self._sent.pop(session, ()))
        if not self.refused:
            self._backoff = self._interval
        elif not is_planned:
            self._again_at = now + self._backoff
            self._backoff = min(2 * self._backoff, self._retry)

    def retry_refused(self, now: Micros) -> None:
        """Report all refused sessions with the next round, if it is time to."""
        if self.refused and now >= self._again_at:
            self.ask_again()

    def ask_again(self, session: int | None = None) -> None:
        """Report refused sessions, all or this one, with the next round.

        They are as old as the refusal: so they are repeated for as long as the leader refuses them, and not after an
        absence in which the client may have died.
        """
        for id_ in tuple(self.refused) if session is None else (session,):
            waiting = self.refused.pop(id_)
            if waiting:
                self.pings[id_] = waiting + self.pings.get(id_, [])
            self.heard.setdefault(id_, self._refused_at.pop(id_, 0))

    def leader_changed(self) -> None:
        """The leader is another, or its connection was lost: report everything again immediately."""
        if self._awaits_answer:
            self.next_at = 0
        self._ack_timeout = self._retry
        self._late.clear()
        self._backoff = self._interval
        self.ask_again()

    # -- ends --------------------------------------------------------------------------------------------

    def take_unheard(self, oldest: Micros) -> list[Connection]:
        """The connections whose pings are older than this: they can no longer show the leader that the client lives."""
        unheard = [session for session in self.pings if self.heard.get(session, oldest) < oldest]
        return [connection for session in unheard for connection in self.pings.pop(session)]

    def ended(self, session: int) -> None:
        """The session is over."""
        self.heard.pop(session, None)
        self.pings.pop(session, None)
        self._sent.pop(session, None)
        self.refused.pop(session, None)
        self._refused_at.pop(session, None)

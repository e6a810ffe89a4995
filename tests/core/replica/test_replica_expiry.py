"""Sessions end neither early nor long after their client: docs/internals/decisions/consensus.md."""

from replica_driven import Driven, hello

from synod.base import MILLISECOND, SECOND, Ballot, Micros, ReplicaId
from synod.core.paxos import Heartbeat, Prepare, Probe, TakeOver
from synod.core.replica import Forward, ReplicaOptions, SessionHeartbeat
from synod.core.tree import encode_attach, encode_auth, encode_create_session, encode_group, encode_slice
from synod.wire import (
    CREATE_EPHEMERAL,
    OP_PING,
    XID_PING,
    ConnectRequest,
    Create,
    SetData,
    decode_connect_response,
    encode_connect_request,
    encode_request,
    frame,
    framed,
)

TIMEOUT = 4 * SECOND
SOON = 300 * MILLISECOND
"""Less than an election timeout, and more than the time between two looks at the sessions."""


class Leader(Driven):
    """Replica 1, which leads; its peers forward requests of their clients."""

    def __init__(self, options: ReplicaOptions | None = None) -> None:
        super().__init__(options=options)
        self.lead()
        self._groups: dict[ReplicaId, int] = {}

    def forward(self, item: bytes, via: ReplicaId = 2) -> None:
        self._groups[via] = self._groups.get(via, 0) + 1
        self.take(via, Forward((encode_group(via, 1, self._groups[via], [item]),)))

    def open(self, timeout: Micros = TIMEOUT, via: ReplicaId = 2) -> int:
        """Open a session for a client of a peer."""
        before = set(self.replica.tree.sessions)
        self.forward(encode_create_session(1, timeout // MILLISECOND, bytes(16)), via)
        (session,) = set(self.replica.tree.sessions) - before
        return session

    def lives(self, session: int) -> bool:
        return session in self.replica.tree.sessions


def write(session: int) -> bytes:
    return encode_slice(session, 1, 1, encode_request(1, Create("/mine", b"", flags=CREATE_EPHEMERAL)))


# -- none ends early -------------------------------------------------------------------------------------


def test_a_session_lives_on_after_a_write_that_was_in_the_log_when_its_time_was_over() -> None:
    """The write is acknowledged when it is applied. Otherwise the client would lose what it has just created."""
    leader = Leader()
    session = leader.open()
    leader.wait(TIMEOUT - 50 * MILLISECOND)
    leader.peer_hangs = True
    leader.forward(write(session))
    leader.wait(SOON)
    leader.peer_goes_on()
    assert b"/mine" in leader.replica.tree.nodes
    leader.wait(TIMEOUT // 2)
    assert b"/mine" in leader.replica.tree.nodes


def test_a_session_lives_on_when_its_client_was_back_before_its_time_was_over() -> None:
    """The leader has the new attachment, but has not proposed it yet, because another write is under way."""
    leader = Leader()
    session, other = leader.open(), leader.open(10 * TIMEOUT)
    leader.wait(TIMEOUT - 50 * MILLISECOND)
    leader.peer_hangs = True
    leader.forward(write(other))
    leader.forward(encode_attach(2, session, bytes(16), TIMEOUT // MILLISECOND), via=3)
    leader.wait(SOON)
    leader.peer_goes_on()
    leader.wait(TIMEOUT // 2)
    assert leader.lives(session)


def test_a_shorter_timeout_counts_once_the_client_knows_it() -> None:
    """The answer to an attachment may be lost. Then the client relies on the lease that it had."""
    leader = Leader()
    told, untold = leader.open(5 * TIMEOUT), leader.open(5 * TIMEOUT)
    for session in (told, untold):
        leader.forward(encode_attach(session, session, bytes(16), TIMEOUT // MILLISECOND), via=3)
    leader.wait(3 * TIMEOUT)
    leader.take(
        3, SessionHeartbeat(1, (told,))
    )  # it may be an old one, of a replica that was cut off with the connection before
    leader.wait(2 * TIMEOUT - SOON)
    assert leader.lives(told)
    assert leader.lives(untold)
    leader.wait(2 * SOON)
    assert not leader.lives(untold)
    leader.take(3, SessionHeartbeat(2, (told,)))
    leader.wait(TIMEOUT + SOON)
    assert not leader.lives(told)


def test_a_shorter_timeout_does_not_count_before_the_client_has_spoken() -> None:
    """Neither a touch by its replica nor another attachment shows that the client has got an answer."""
    leader = Leader()
    stated, twice = leader.open(5 * TIMEOUT), leader.open(5 * TIMEOUT)
    for session in (stated, twice, twice):
        leader.forward(encode_attach(session, session, bytes(16), TIMEOUT // MILLISECOND), via=3)
        leader.forward(encode_auth(session, leader.replica.tree.sessions[session].attach_epoch, 0, b"ip", b"10.1.2.3"))
    leader.wait(5 * TIMEOUT - SOON)
    assert leader.lives(stated)
    assert leader.lives(twice)
    leader.wait(2 * SOON)
    assert not leader.lives(stated)
    assert not leader.lives(twice)


def test_a_statement_of_the_replica_does_not_keep_a_session() -> None:
    leader = Leader()
    session = leader.open()
    leader.wait(TIMEOUT - SOON)
    leader.forward(encode_auth(session, leader.replica.tree.sessions[session].attach_epoch, 0, b"ip", b"10.1.2.3"))
    leader.wait(2 * SOON)
    assert not leader.lives(session)


def test_a_write_behind_the_attachment_does_not_end_the_longer_timeout() -> None:
    """A client may send it without waiting for the answer, which may then be lost."""
    leader = Leader()
    leader.connect(1, 5 * TIMEOUT // MILLISECOND)
    granted = decode_connect_response(leader.output[1][4:])
    leader.replica.client_closed(1, leader.now)
    leader.replica.client_opened(2, leader.now)
    resume = ConnectRequest(0, TIMEOUT // MILLISECOND, granted.session_id, granted.password)
    leader.say(2, framed(encode_connect_request(resume)) + encode_request(1, SetData("/", b"")))
    leader.replica.client_closed(2, leader.now)
    leader.wait(5 * TIMEOUT - SOON)
    assert leader.lives(granted.session_id)
    leader.wait(2 * SOON)
    assert not leader.lives(granted.session_id)


def test_a_ping_is_answered_while_the_writes_of_others_wait() -> None:
    """A replica with too many writes under way takes no more of them, but its other clients are alive."""
    leader = Leader(ReplicaOptions(outbox_bytes_max=1_000))
    for conn in (1, 2):
        leader.connect(conn)
    leader.peer_hangs = True
    for xid in (1, 2, 3):
        leader.say(1, encode_request(xid, SetData("/", bytes(1_000))))
    assert leader.replica.frontend.overloaded
    before = len(leader.output[2])
    leader.say(2, frame(XID_PING, OP_PING))
    leader.wait(SOON)
    assert len(leader.output[2]) > before


def test_a_client_whose_writes_wait_keeps_its_session() -> None:
    """The replica has not parsed the writes yet, but their bytes show that the client lives."""
    leader = Leader(ReplicaOptions(outbox_bytes_max=1_000))
    for conn in (1, 2):
        leader.connect(conn, TIMEOUT // MILLISECOND)
    _, session = leader.replica.tree.sessions
    leader.peer_hangs = True
    for xid in (1, 2, 3):
        leader.say(1, encode_request(xid, SetData("/", bytes(1_000))))
    for xid in range(1, 5):
        leader.wait(TIMEOUT // 2)
        leader.say(2, encode_request(xid, SetData("/", b"")))
    leader.peer_goes_on()
    leader.wait(TIMEOUT // 2)
    assert leader.lives(session)


# -- none lives on for long ------------------------------------------------------------------------------


def test_a_replica_that_starts_again_and_again_keeps_no_dead_client() -> None:
    """No touch of a process that has ended is on its way, however long its replica was away."""
    leader = Leader()
    session = leader.open(via=3)
    leader.take(3, SessionHeartbeat(1, (session,)))
    for boot in range(2, 6):
        leader.wait(TIMEOUT // 4)
        leader.meet(hello(3, boot=boot))
        leader.take(3, Probe(0))
    leader.wait(SOON)
    assert not leader.lives(session)


def test_a_replica_that_is_away_again_and_again_keeps_no_dead_client_for_long() -> None:
    """Its pauses do not count as silence of its clients, but only up to four election timeouts in all."""
    leader = Leader()
    session = leader.open(via=3)
    leader.take(3, SessionHeartbeat(1, (session,)))
    began = leader.now
    while leader.lives(session):
        assert leader.now < began + TIMEOUT + 3 * SECOND
        leader.wait(SECOND)
        leader.take(3, Probe(0))


def test_a_leader_that_stutters_keeps_no_dead_client() -> None:
    """Its pauses are too short for another election, and come again and again."""
    leader = Leader()
    session = leader.open()
    began = leader.now
    while leader.lives(session):
        assert leader.now < began + TIMEOUT + 3 * SECOND
        leader.now += SOON
        leader.wait(80 * MILLISECOND)


def test_a_silence_that_the_absence_of_a_replica_has_cleared_is_logged_again() -> None:
    """The replica is back while the record is on its way. The next leader would grant the dead client a whole timeout."""
    leader = Leader()
    session = leader.open(5 * TIMEOUT, via=3)
    leader.wait(3 * TIMEOUT)
    for round_ in (1, 2):  # the first touch is refused, and clears the silence until now
        leader.take(3, SessionHeartbeat(round_, (session,)))
    leader.wait(5 * TIMEOUT // 2 - 50 * MILLISECOND)
    leader.peer_hangs = True
    leader.wait(SOON)
    leader.take(3, Probe(0))
    leader.peer_goes_on()
    assert leader.replica.tree.sessions[session].silent_since_ms is None
    leader.wait(3 * SECOND)
    assert leader.replica.tree.sessions[session].silent_since_ms is not None


def test_a_silence_that_a_statement_of_the_replica_has_cleared_is_logged_again() -> None:
    """At feature level 1 an address that a replica states clears the mark, also that of a dead client."""
    leader = Leader()
    session = leader.open(5 * TIMEOUT)
    leader.wait(3 * TIMEOUT)
    since_ms = leader.replica.tree.sessions[session].silent_since_ms
    assert since_ms is not None
    leader.forward(encode_auth(session, 1, 0, b"ip", b"10.1.2.3"))
    leader.wait(SECOND)
    assert leader.replica.tree.sessions[session].silent_since_ms == since_ms


def die_before_an_upgrade(leader: Leader, last_bytes: bytes = b"") -> int:
    """Have a client with a certificate die, and the feature level rise a second before its session is due."""
    leader.replica.client_opened(1, leader.now)
    leader.replica.client_proved(1, "CN=holder", False, leader.now)
    leader.say(1, framed(encode_connect_request(ConnectRequest(0, 5 * TIMEOUT // MILLISECOND, 0, bytes(16)))))
    leader.say(1, last_bytes)
    tree = leader.replica.tree
    (session,) = tree.sessions
    leader.wait(5 * TIMEOUT - SECOND)
    leader.meet(*(hello(peer, leader.replica.paxos.ballot, tree.slot, boot=2, feature_level=2) for peer in (2, 3)))
    assert (b"x509", b"CN=holder") in tree.sessions[session].identities
    return session


def test_an_upgrade_and_a_new_leader_right_after_it_keep_no_dead_client() -> None:
    """Replicas state the certificates of all their clients when the feature level rises, also those of dead ones."""
    leader = Leader()
    session = die_before_an_upgrade(leader)
    between, slot = Ballot(leader.replica.paxos.ballot[0] + 1, 2), leader.replica.tree.slot
    leader.take(2, Prepare(between, slot + 1))
    for peer, ballot in ((3, Ballot(1, 3)), (2, between)):
        leader.take(peer, Heartbeat(ballot, slot, 1, quorum_connected=True, read_only=False))
    leader.take(2, TakeOver(between))
    assert leader.replica.tree.opening_ballot > between
    leader.wait(SECOND + 3 * SECOND)
    assert not leader.lives(session)


def test_an_upgrade_keeps_no_client_that_died_in_the_middle_of_a_request() -> None:
    """An answer shows that a client with unparsed bytes lives. The statement of its certificate is no answer."""
    leader = Leader()
    session = die_before_an_upgrade(leader, encode_request(1, SetData("/", bytes(5_000)))[:1_400])
    leader.wait(SECOND + SOON)
    assert not leader.lives(session)

"""The members of the cell, the connections to them, and the checks on a peer's hello."""

from __future__ import annotations

from typing import Final

from synod.base import BALLOT_ZERO, Ballot, Configuration, Micros, RemoteProtocolError, ReplicaId, Slot
from synod.core.tree import Tree

from ._feature_levels import level_refusal
from ._founding import UNKNOWN
from ._messages import Hello, decode_message
from ._peer_history import Departed, Overtaken, PeerHistory, RolledBackDisk
from ._ready import Ready

LATE_HELLOS_MAX: Final = 2
"""Maximum number of hellos in a row that show too little and are taken for late ones. A hello can arrive behind a later
connection that has shown more. It is no proof of a rolled-back disk, and to take it for one would stop a sound
replica."""


class Heard:
    """When a peer's last message arrived. The object is updated in place for every message."""

    __slots__ = ("at",)

    def __init__(self, at: Micros) -> None:
        self.at = at


class Peers:
    """The members as this replica knows them, and the state of the connection to each member.

    Args:
        first: the cell's initial configuration.
        configuration: the current configuration.
        history: what the peers have reported about their disks.
    """

    def __init__(
        self,
        me: ReplicaId,
        incarnation: int,
        first: Configuration,
        configuration: Configuration,
        history: PeerHistory,
        now: Micros = 0,
    ) -> None:
        self.me = me
        self.incarnation = incarnation
        self.first = first
        self.configuration = configuration
        self.history = history
        self.connected: dict[ReplicaId, None] = {}
        self.hellos: dict[ReplicaId, Hello] = {}
        """The latest accepted hello of each peer, which may be gone."""
        self.heard: dict[ReplicaId, Heard] = {}
        """Peers that have sent a message to this process, and so accepted it."""
        self._late_hellos: dict[ReplicaId, int] = {}  # in a row, by peer
        self._counts: dict[ReplicaId, bool] = {}  # answers of `counts` under this configuration
        self._releases: dict[ReplicaId, None] = {}  # members that refuse this replica because it has left
        self.is_released = False
        """Whether enough members have refused this replica because it has left. It ends then."""
        self._changed_at: Slot = 0  # the mark at which the current members were adopted
        self._began_at = now
        self._lost_at: dict[ReplicaId, Micros] = {}  # when the connection to a peer closed last
        self.has_strangers = False
        """Whether connections to peers that are no longer members may have to be closed."""

    # -- hellos ------------------------------------------------------------------------------------------

    def check_hello(self, data: bytes, tree: Tree, mark: Slot, *, main: bool, has_data: bool) -> Hello:
        """Read a peer's hello, and decide whether to talk to it.

        Args:
            data: the message.
            tree: the state.
            mark: what the disk of this replica knows to be chosen.
            main: whether it came on the peer's main connection.
            has_data: whether this replica has promised or accepted anything.

        Raises:
            RemoteProtocolError: the peer is refused; the text says why.
            RolledBackDisk: the peer is refused, and must be told why: it has not seen what its disk has lost.
        """
        hello = decode_message(data)
        first = self.first
        if not isinstance(hello, Hello):
            raise RemoteProtocolError("a peer did not begin with a hello")
        if hello.cell_id != bytes.fromhex(first.cell_id):
            raise RemoteProtocolError(
                f"the peer belongs to another cell, {hello.cell_id.hex()}. Check cell_id and the addresses in both "
                "configs"
            )
        if hello.configuration != first.digest():
            raise RemoteProtocolError(
                f"replica {hello.id} was formatted with another configuration: its [[peers]] have different ids or "
                "addresses, or it was not restored from the same backup as this replica "
                f"({first.backup or 'none here'})"
            )
        reason = (
            self._why_no_member(hello, mark)
            or self._why_misdirected(hello)
            or self._why_rolled_back(hello, tree, main=main, has_data=has_data)
            or level_refusal(hello, tree.feature_level, tree.supported_level)
        )
        if reason is not None:
            left = hello.id != self.me and self.configuration.has_left(hello.id, hello.incarnation)
            # The caller would count the answer as that of the member that it has called, which may not know of the removal.
            is_for_another = hello.to != self.me and self.configuration.member(hello.to) is not None
            raise (Departed if left and not is_for_another else RemoteProtocolError)(reason)
        self._late_hellos.pop(hello.id, None)
        return hello

    def _why_no_member(self, hello: Hello, mark: Slot) -> str | None:
        """Why the sender of a hello must be refused, as far as the members known here tell."""
        id_, known = hello.id, self.configuration
        if id_ == self.me:
            return f"replica {id_} connected to itself. Check the addresses and ids in the configs"
        member = known.member(id_)
        if known.has_left(id_, hello.incarnation):
            if mark < self._changed_at:
                return None  # after a restart this replica may have to learn of the removal from that very peer
            if member is None:
                return f"replica {id_} was removed from this cell. Stop it, and delete its data"
            return (
                f"replica {id_} connected as incarnation {hello.incarnation}, but was replaced by incarnation "
                f"{member.incarnation} on another disk"
            )
        if known.holds(id_, hello.incarnation):
            if member is not None and member.disk not in (0, hello.disk):
                return (
                    f"replica {id_} has another disk than the one that was promoted. Its disk was wiped or replaced, "
                    f"so it must not vote. Add it back with `synod member replace {id_}`"
                )
        elif hello.changes <= known.generation and known.holds(self.me, self.incarnation):
            return f"replica {id_} is not a member of this cell yet. Add it with `synod member add {id_} ADDRESS`"
        return None  # a member, or a peer that knows later members than this replica does

    def _why_misdirected(self, hello: Hello) -> str | None:
        """Why a hello is not for this replica: the address of another member leads here.

        Such a hello says nothing of its sender's disk. It may show only what the disk held at the start, and this replica
        may have seen more. Its connection must not take the place of the one that stands, either.
        """
        if hello.to in (0, self.me):
            return None
        return (
            f"replica {hello.id} tried to connect to replica {hello.to} but reached replica {self.me}. Check the "
            "addresses in `synod member list`"
        )

    def _why_rolled_back(self, hello: Hello, tree: Tree, *, main: bool, has_data: bool) -> str | None:
        """Why a peer's disk has lost something, or may have.

        Raises:
            Overtaken: another connection may have shown more since the hello was sent.
            RolledBackDisk: it has. A hello that comes while another main connection to the same process stands may have
                been sent before that one showed more. The first few of version 0.1.0 are no proof, and it calls again.
        """
        met = self.hellos.get(hello.id)
        member = self.configuration.member(hello.id)
        is_promoted = member is not None and member.disk == hello.disk != 0 and member.incarnation == hello.incarnation
        is_older = is_promoted and self.history.disk_of(hello.id) not in (0, None, hello.disk)
        is_voter = member is not None and member.role == "voter" and member.incarnation >= hello.incarnation
        may_be_promoted = hello.changes > self.configuration.generation and not is_voter
        if main and (is_older or may_be_promoted):
            # The history is of a disk that was formatted again before the promotion. Or the promotion is not known here
            # yet: then a replica that was promoted with another disk does not vote.
            self.history.meets_anew(hello)
        known = hello.id in self.connected and met is not None and (met.boot, met.disk) == (hello.boot, hello.disk)
        # A later version ignores the refusal of a late hello by itself, and is refused immediately. An older copy can count
        # as many starts as the process whose connection still seems to stand, and may vote before it has called again.
        known = known and hello.founding == UNKNOWN
        boot = tree.origins.get(hello.id, (0, 0))[0]
        are_first = self.first.votes(self.me, self.incarnation, 0) and self.first.votes(hello.id, hello.incarnation, 0)
        if main and has_data and are_first and self.history.is_outranked(hello):
            self.history.meets_anew(hello)
        if main and hello.id not in self.configuration.voters and self.history.shows_first_promise(hello):
            # The log does not name the disk of a learner or an observer, and the first one met may be a wiped one.
            self.history.meets_anew(hello)
        # Only the initial voters know each other's disks from the start. A later member that took a wiped disk for the
        # true one would refuse the true one, and so stop a sound replica. The wiped disk does not vote: see `_admission`.
        is_later = not self.first.votes(self.me, self.incarnation, 0)
        may_be_emptied = is_later and self.first.votes(hello.id, hello.incarnation, 0) and hello.promised == BALLOT_ZERO
        try:
            return self.history.refusal(hello, boot, main=main, begun=has_data, may_be_emptied=may_be_emptied)
        except RolledBackDisk as proof:
            late = self._late_hellos.get(hello.id, 0)
            if not known or late >= LATE_HELLOS_MAX:
                raise
            self._late_hellos[hello.id] = late + 1
            raise Overtaken(f"a hello of replica {hello.id} was overtaken by another one") from proof

    def has_own_disk(self, hello: Hello) -> bool:
        """Whether an accepted hello shows the disk of a current member, and not one that may have taken its place."""
        member = self.configuration.member(hello.id)
        if member is None or member.incarnation != hello.incarnation:
            return False
        if member.disk:
            return member.disk == hello.disk
        # A replica that is no founder remembers the first disk that it meets, perhaps from this very hello.
        is_known = self.history.is_founder and self.history.disk_of(hello.id) == hello.disk
        return is_known or hello.promised > BALLOT_ZERO

    # -- connections -------------------------------------------------------------------------------------

    def connect(self, hello: Hello) -> bool:
        """The main connection to a peer stands. True when it is another process than the one that was known."""
        peer = hello.id
        known = self.hellos.get(peer)
        is_new = known is not None and known.boot != hello.boot
        if is_new:
            self.heard.pop(peer, None)
        self.hellos[peer] = hello
        self._counts.clear()
        self.connected[peer] = None
        return is_new

    def disconnect(self, peer: ReplicaId, now: Micros) -> None:
        """The main connection to a peer is gone."""
        if peer in self.connected:
            del self.connected[peer]
            self._lost_at[peer] = now

    def absence(self, peer: ReplicaId, now: Micros) -> Micros:
        """For how long this process has had no connection to a peer; 0 if it has one."""
        return 0 if peer in self.connected else now - self._lost_at.get(peer, self._began_at)

    def note_heard(self, peer: ReplicaId, now: Micros) -> Micros | None:
        """A peer has sent a message: returns for how long it was silent before, or None if this is its first one."""
        heard = self.heard.get(peer)
        if heard is None:
            self.heard[peer] = Heard(now)
            return None
        gap = now - heard.at
        heard.at = now
        return gap

    def observe(self, peer: ReplicaId, promised: Ballot, slot: Slot) -> None:
        """Note what a message shows of a connected peer's disk, unless the history is that of its successor by now.

        A connection that only exchanges hellos can introduce a successor, and leaves the old main connection open.
        """
        hello = self.hellos.get(peer)
        if hello is None or self.history.is_about(hello):
            self.history.observe(peer, promised, slot)

    def is_displaced(self, peer: ReplicaId) -> bool:
        """Whether a peer is connected with one disk, and the history of its incarnation is that of another by now."""
        return peer in self.connected and self.history.has_other_disk(self.hellos[peer])

    def counts(self, peer: ReplicaId) -> bool:
        """Whether a connected peer is the incarnation that is a member: only then its votes count."""
        counts = self._counts.get(peer)
        if counts is None:
            counts = self._counts[peer] = self.configuration.holds(peer, self.hellos[peer].incarnation)
        return counts

    def disk_of(self, peer: ReplicaId) -> int | None:
        """The number of a connected peer's disk."""
        return self.hellos[peer].disk if peer in self.connected else None

    # -- members -----------------------------------------------------------------------------------------

    def adopt(self, configuration: Configuration, mark: Slot, disk: int, out: Ready) -> None:
        """Other members were chosen, at or before this mark; `disk` is the number of this replica's disk."""
        self.configuration = configuration
        self._counts.clear()
        self._changed_at = mark
        if not self.has_left:
            self.has_strangers = True
        members = configuration.members
        ids = ", ".join(f"{m.id} ({m.role})" if m.role != "voter" else str(m.id) for m in members)
        out.note("members", f"the members of the cell are {ids}")
        me = configuration.member(self.me)
        if me is not None and me.incarnation == self.incarnation and me.disk not in (0, disk):
            out.note(
                "members",
                "this replica was replaced by one with another disk, so it does not vote. To add it back, run `synod "
                f"member replace {self.me}`",
            )

    def strangers(self, mark: Slot) -> tuple[ReplicaId, ...]:
        """The connected peers that are no longer members, once this replica's disk knows that; after that, none."""
        if mark < self._changed_at:
            return ()
        self.has_strangers = False
        return tuple(peer for peer in self.connected if self._why_no_member(self.hellos[peer], mark))

    @property
    def has_left(self) -> bool:
        """Whether this replica was removed or replaced, as far as it knows."""
        return self.configuration.has_left(self.me, self.incarnation)

    def released(self, peer: ReplicaId, departed: bool) -> bool:
        """A peer refuses this replica; returns whether enough of them do because it has left. See `Replica.refused`."""
        met = self.hellos.get(peer)
        cannot_say = met is not None and met.founding == UNKNOWN  # the refusals of the first release are all alike
        if not (departed or (self.has_left and cannot_say)) or peer in self._releases:
            return False
        self._releases[peer] = None
        voters = [voter for voter in self.configuration.voters if voter != self.me]
        enough = len(voters) if self.has_left else len(voters) - 1
        self.is_released = 2 * sum(1 for voter in voters if voter in self._releases) > enough
        return self.is_released

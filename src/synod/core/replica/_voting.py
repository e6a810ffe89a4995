"""Decides when this replica votes, by applying the rules of `_admission` and `_founding`.

`Voting` feeds both with what the peers report, and tells Paxos when the replica may vote. It also suspends voting while
the disk is full or too slow.
"""

from __future__ import annotations

from typing import Final

from synod.base import BALLOT_ZERO, Ballot, Micros, ReplicaId
from synod.core.paxos import Paxos, Probe
from synod.core.paxos import encode as encode_paxos

from ._admission import Admission, Countdown, listed
from ._founding import UNKNOWN, Founding, vouches
from ._messages import Hello, Met
from ._options import ReplicaOptions
from ._peers import Peers
from ._ready import Ready

LATER_MEMBERS_TIMEOUTS: Final = 3
"""Minimum number of election timeouts that a replica leaves to members that it does not know, to call it. A member calls
twice a second, so this is time for two calls and a handshake."""


class Voting:
    """Keeps a replica from voting until its peers have checked its disk, and while its disk cannot keep up.

    Args:
        disk: the random number that identifies this replica's disk.
        is_empty: whether the disk holds no vote. It may be new or wiped.
        has_never_voted: whether the disk certainly never voted, because its log is intact.
    """

    def __init__(
        self,
        peers: Peers,
        paxos: Paxos,
        *,
        disk: int,
        is_empty: bool,
        has_never_voted: bool,
        options: ReplicaOptions,
        now: Micros,
    ) -> None:
        self._peers = peers
        self._paxos = paxos
        self._options = options
        self._has_never_voted = has_never_voted
        self.has_space = True
        """Whether the disk has free space."""
        self._is_late = False  # the disk: too much waits for it
        me, first, members = peers.me, peers.first, peers.configuration
        is_first_voter = first.votes(me, peers.incarnation, disk)
        fresh = is_empty and not peers.history.is_founder and is_first_voter
        voters = first.voters if fresh else members.voters if paxos.votes else ()
        is_alone = bool(voters) and not fresh and self._may_be_alone()
        if not fresh and len(voters) == 1:
            # The disk may be an older one, of a time before the others were promoted.
            voters = tuple(member.id for member in members.members)
        others = [voter for voter in voters if voter != me]
        self.admission = Admission(
            others,
            fresh=fresh,
            timeout=options.first_wait if fresh else self._timeout(is_alone=is_alone),
            timeout_if_known=options.paxos.election_timeout,
            may_be_called=is_alone,
            refused_by=peers.history.refused_by if fresh else (),
            members_changed=fresh and peers.history.members_changed,
        )
        self.founding: Founding | None = None
        """Of an initial voter that still has its first disk."""
        if is_first_voter:
            first_peers = (voter for voter in first.voters if voter != me)
            self.founding = Founding(first_peers, peers.history, has_voted=not is_empty)
        self._founded_by = 0  # the first write after which the disk holds a vote, and says that it is a founder's
        self._greeted_with: dict[ReplicaId, int] = {}  # `founding` of each peer's last hello, on any connection
        self._last_hellos: dict[ReplicaId, Hello] = {}  # on any connection
        self._changes_told = 0  # the most membership changes that any peer has told this process of
        self._later_members = self._wait_for_later_members()
        if fresh:
            waits = f"waiting to connect to {listed(others)}" if others else "there are no other replicas to wait for"
            if peers.history.refused_by or peers.history.members_changed:
                waits = f"{self.admission.why()}. Add it back with `synod member replace {me}`"
            paxos.abstain(True, now, f"this disk has no data yet: {waits}", remembers=False)
        elif self.admission.pending:
            paxos.only_learn(True)

    def _may_be_alone(self) -> bool:
        """Whether this voter must wait for calls of later members because no other voter can tell it of them."""
        return self._options.first_wait > 0 and len(self._peers.configuration.voters) == 1

    def _timeout(self, *, is_alone: bool) -> Micros:
        """How long a disk with data waits: for the other voters, and no less for later members if it may be alone."""
        timeout = self._options.paxos.election_timeout
        return max(self._options.first_wait, timeout) if is_alone else timeout

    def _wait_for_later_members(self) -> Countdown:
        return Countdown(max(self._options.first_wait, LATER_MEMBERS_TIMEOUTS * self._options.paxos.election_timeout))

    # -- what the peers say ------------------------------------------------------------------------------

    def met(self, hello: Hello, out: Ready, *, main: bool) -> None:
        """A peer's hello was accepted. One that is not of the main connection may be older than what is known here."""
        self._last_hellos[hello.id] = hello
        self._told_of(hello.changes)
        flags = self._greeted_with[hello.id] = hello.founding if hello.incarnation == 1 else 0
        if flags == UNKNOWN and hello.promised == BALLOT_ZERO and not self.admission.fresh:
            flags = 0  # it may be a wiped disk that another voter refuses, and the first release cannot say so
        if self.founding is not None and main:
            self.founding.says(hello.id, hello.disk, flags)
        if hello.changes and self.admission.fresh and self.admission.members_changed():
            self._peers.history.misses_members()
            self._paxos.write_soon()
            out.note(
                "members",
                "this disk has no data, and the membership has changed since it was formatted. It may have been "
                f"wiped, so this replica does not vote. Add it back with `synod member replace {self._peers.me}`",
            )

    def _told_of(self, changes: int) -> None:
        """A peer knows this many membership changes. No later hello and no lost connection takes that back."""
        if changes > self._changes_told:
            self._changes_told = changes
            self._later_members = self._wait_for_later_members()

    def replaced(self, peer: ReplicaId, now: Micros, *, was_founder: bool) -> None:
        """A peer has another disk, and this replica has not voted yet: write that down, and begin anew as a founder."""
        self._paxos.write_soon()
        founding = self.founding
        if founding is None:
            return
        founding.accepters.pop(peer, None)
        if was_founder:
            self.admission = Admission(
                founding.others, fresh=True, timeout=0, timeout_if_known=self._options.paxos.election_timeout
            )
            self.admission.tick(now)
            for accepter in founding.accepters:
                self.admission.disk_accepted(accepter)
            self._paxos.abstain(
                True, now, f"replica {peer} was reformatted, and all replicas must connect to it again", remembers=False
            )

    def connected(self, peer: ReplicaId, out: Ready) -> None:
        """The main connection to a peer stands."""
        if self.admission.pending:
            out.messages.append(
                (peer, encode_paxos(Probe(0)), False)
            )  # an answer says that the peer accepts this process
        self._tell_met(peer, out)

    def awaits(self, peer: ReplicaId) -> bool:
        """Whether a message of a peer is news: it shows that the peer has accepted this process."""
        return self.admission.pending or (
            self.founding is not None and not self._peers.history.is_founder and peer not in self.founding.accepters
        )

    def disk_checked(self, peer: ReplicaId, changes: int, now: Micros, out: Ready) -> None:
        """A peer has accepted this disk on a connection that does not stay; it knows this many membership changes."""
        self._told_of(changes)
        self._accepted(peer, vouches(self._greeted_with.get(peer, 0)), now, out)

    def accepted_by(self, peer: ReplicaId, now: Micros, out: Ready) -> None:
        """A connected peer has sent a message, and so has accepted the hello of this process."""
        self._accepted(peer, self.founding is not None and self.founding.is_founder(peer), now, out)

    def _accepted(self, peer: ReplicaId, by_founder: bool, now: Micros, out: Ready) -> None:
        """A peer has accepted the hello of this process, and so its disk.

        If the peer is a founder, an empty disk is a new one; unless its log was deleted, which leaves the number of the
        disk and the count of its starts.
        """
        founding = self.founding
        if founding is not None:
            founding.accepted_by(peer)
            if self.admission.fresh and self._has_never_voted and by_founder:
                self.admission.is_known()
        self._stop_waiting_for(peer)
        self._peers.history.accepts(peer)
        self.admit(now, out)
        self.found(out)

    def _stop_waiting_for(self, peer: ReplicaId) -> None:
        """Wait no longer for a peer that has accepted this disk, unless the peer's own disk may be a wiped one.

        Such a peer may have been removed since. It has forgotten the membership changes that it had accepted.
        """
        hello = self._last_hellos.get(peer)
        if self.admission.fresh or hello is None or self._peers.has_own_disk(hello):
            self.admission.disk_accepted(peer)

    def says(self, peer: ReplicaId, flags: int, now: Micros, out: Ready) -> None:
        """A peer says which initial voters it has met: see `_founding`."""
        if self.founding is not None:
            self.founding.says(peer, self._peers.hellos[peer].disk, flags)
            self.accepted_by(peer, now, out)

    def refused(self, peer: ReplicaId, reason: str, out: Ready) -> str | None:
        """A peer says that this disk was rolled back; returns why this replica must stop. See `Replica.disk_rolled_back`."""
        text = (
            f"replica {peer} rejected this replica: {reason}. Add it back with `synod member replace {self._peers.me}`"
        )
        if not self.admission.fresh:
            return text
        if self.admission.refused(peer, reason):
            self._peers.history.refuses(peer)
            self._paxos.write_soon()  # after a restart this peer may be down, and cannot refuse the disk again
            me = self._peers.me
            other = (
                f"If replica {me} runs on another machine, this machine was installed from the wrong file. In that "
                "case, install this machine's own file instead"
            )
            out.note("members", f"{text}. {other}")
        return None

    # -- what follows from it ----------------------------------------------------------------------------

    def tick(self, now: Micros) -> None:
        """Let time pass for the waits before a vote."""
        self._later_members.tick(now)
        if self.admission.pending:
            self.admission.tick(now)

    def admit(self, now: Micros, out: Ready) -> None:
        """Vote, once enough peers have checked this disk."""
        paxos, peers, admission = self._paxos, self._peers, self.admission
        if paxos.configuration is not peers.configuration:
            return  # other members may have to check this disk: see `members_changed`
        fresh = admission.fresh
        if not (admission.pending or paxos.only_learns):
            return
        if fresh and self.founding is not None:
            admission.all_have_met = self.founding.is_complete(peers.connected)
        if not fresh and self._later_members.left > 0 and self._misses_members():
            return  # this disk may be older than a change, and its new members must check it, too
        if not admission.ended():
            return
        # An empty disk may be an older one, too, whose votes only later members have seen.
        waits_again = fresh and (peers.configuration.generation > 0 or self._misses_members())
        paxos.only_learn(waits_again)
        peers.history.admitted()
        if fresh and self.has_space:
            paxos.abstain(False, now)
            paxos.write_soon()  # after a restart it need not wait for all others again
        self.found(out)
        if waits_again:
            self.members_changed(now, out)

    def _misses_members(self) -> bool:
        """Whether this disk or a peer knows of a change that the current members do not show. It may have been chosen.

        If not, acceptance by all current voters is enough: a quorum of them has accepted any next change that was chosen.
        """
        return max(self._changes_told, self._paxos.changes_known) > self._peers.configuration.generation

    def found(self, out: Ready) -> None:
        """Become a founder if all initial voters have met, and tell the peers what has changed."""
        founding, peers = self.founding, self._peers
        if founding is None:
            return
        if not peers.history.is_founder and not self.admission.fresh and founding.is_complete(peers.connected):
            peers.history.founds()
            self._paxos.write_soon()
        if founding.told != founding.flags:
            founding.told = founding.flags
            for peer in peers.connected:
                self._tell_met(peer, out)

    def _tell_met(self, peer: ReplicaId, out: Ready) -> None:
        if self.founding is not None and self.founding.told and self._peers.hellos[peer].founding >= 0:
            out.send(peer, Met(self.founding.told))

    def writing(self, write_id: int, promised: Ballot) -> None:
        """With this write the known disks of the peers go to this replica's disk, and so does this promise."""
        replaced = self._peers.history.replaced
        for peer in replaced:
            replaced[peer] = replaced[peer] or write_id
        if not self._founded_by and self._peers.history.is_founder and promised > BALLOT_ZERO:
            self._founded_by = write_id

    @property
    def will_vouch(self) -> bool:
        """Whether that write was given to the disk. It counts even if Paxos takes a promise back that found no space."""
        return self._founded_by > 0

    def persisted(self, write_id: int, out: Ready) -> None:
        """Everything up to this write is durable."""
        founding, history = self.founding, self._peers.history
        if history.replaced:
            history.replaced = {peer: by for peer, by in history.replaced.items() if not 0 < by <= write_id}
        if 0 < self._founded_by <= write_id and founding is not None and not founding.vouches:
            founding.vouches = True
            self.found(out)

    def members_changed(self, now: Micros, out: Ready) -> None:
        """Other members were adopted: a replica that does not vote yet lets the new voters check its disk."""
        peers = self._peers
        if not self._paxos.only_learns or self.admission.fresh:
            return
        others = (voter for voter in peers.configuration.voters if voter != peers.me)
        is_alone = self._paxos.votes and self._may_be_alone()
        timeout = self._timeout(is_alone=is_alone)
        self.admission = Admission(others, fresh=False, timeout=timeout, may_be_called=is_alone)
        self.admission.tick(now)
        for peer in peers.connected:
            if peer in peers.heard:
                self._stop_waiting_for(peer)
        self.admit(now, out)

    def abstain(self, abstaining: bool, now: Micros) -> None:
        """Record that the disk is full, or has space again."""
        self.has_space = not abstaining
        self._take_part(now)

    def watch_disk(self, waiting_bytes: int, now: Micros) -> None:
        """Accept nothing while too much waits for the disk, until nearly all of it is written."""
        most = self._options.unwritten_bytes_max
        is_late = waiting_bytes > (most // 4 if self._is_late else most)
        if is_late != self._is_late:
            self._is_late = is_late
            self._take_part(now)

    def _take_part(self, now: Micros) -> None:
        """Begin or end to abstain, as the disk allows. A replica that may not vote yet abstains anyway."""
        if not self.admission.fresh:
            why = "out of disk space" if not self.has_space else "the disk is hanging or too slow"
            self._paxos.abstain(self._is_late or not self.has_space, now, why)

    # -- for people --------------------------------------------------------------------------------------

    @property
    def awaited(self) -> tuple[ReplicaId, ...]:
        """The voters that must check this disk before this replica votes."""
        if not self.admission.pending:
            return ()
        missing = self.founding.missing if self.admission.fresh and self.founding is not None else ()
        return tuple({**dict.fromkeys(self.admission.waits_for), **dict.fromkeys(missing)})

    @property
    def why_cut_off(self) -> str:
        """What this replica lacks, when the cell does not answer it."""
        if self.admission.fresh:
            return "may not vote"
        if self._is_late:
            return "has a disk that is hanging or too slow"
        return "is not in contact with a leader" if self.has_space else "is out of disk space"

    def why_not(self) -> str:
        """What a disk that holds nothing waits for."""
        strangers = () if self.founding is None else self.founding.lacks(self._peers.connected)
        return f"this disk has no data yet: {self.admission.why(strangers)}"

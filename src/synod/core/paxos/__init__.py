"""Multi-Paxos: the replicas of a cell agree on one log of values, despite crashes and lost messages.

The log is a sequence of numbered *slots*. For each slot, at most one value is ever *chosen*, and every replica applies
the chosen values in slot order. A value is opaque bytes here; to the rest of synod it is a batch of client requests.
The cell makes progress as long as a *quorum*, a majority of the voters, can communicate and write to disk.

Each replica plays all three roles of Paxos:

- As an *acceptor*, it votes on proposals and records its votes on disk. The safety of the protocol rests on its rules.
- As a *proposer*, it tries to get values chosen under a *ballot*: a pair (round, replica) that is totally ordered and
  belongs to one replica. A proposer is a *candidate* in phase 1 and the *leader* in phase 2.
- As a *learner*, it finds out which slots are chosen. Its *chosen mark* (`mark` in the code) is the slot up to which it
  holds every chosen value. Raft calls this the commit index.

A member that does not vote yet is also called a learner. It receives every proposal, but counts toward no quorum.

Phase 1 runs once per ballot and covers all slots. Phase 2 runs once per slot, so under a stable leader a write costs
one round trip and one disk sync on each replica, in parallel:

    proposer                               acceptors
       | -- Prepare(ballot, from_slot) ------> |   1a  "reject lower ballots from now on"
       | <------- Promise(accepted entries) -- |   1b  sent after the promise is on disk
       |                                       |       a quorum has promised: the candidate is the leader
       | -- Accept(ballot, slot, value) -----> |   2a
       | <--------- Accepted(ballot, slot) --- |   2b  sent after the entry is on disk
       |                                       |       a quorum has accepted: the value is chosen
       | -- Chosen(ballot, mark) ------------> |       or the mark travels with the next Accept

An earlier leader may have had values chosen that the new leader has never seen. So the new leader first proposes again,
for every slot past its chosen mark, the value with the highest ballot in the Promises, and fills gaps with no-ops.
`_acceptor` explains why this preserves every chosen value. The leader then proposes an *opening* batch. Once that slot
is chosen, the leader knows the entire log, and starts to serve writes and reads.

The papers leave the rest to the implementation:

| problem                     | solution                                                            | module           |
|-----------------------------|---------------------------------------------------------------------|------------------|
| when to start phase 1       | after a pre-vote: a quorum must agree that the leader is gone       | `_election`      |
| crashes                     | no vote is sent or counted before it is durable                     | `_write_barrier` |
| linearizable reads          | read index: a quorum confirms the leader; no clock is trusted       | `_read_index`    |
| replicas that fall behind   | they fetch chosen slots, or a snapshot, from a peer                 | `_catch_up`      |
| high latency                | the leader keeps several slots in flight                            | `_pipelining`    |
| edge sites on slow links    | fewer heartbeats, and a small send window                           | `_sites`         |
| membership changes          | a change is a log value; the new voters need a new phase 1          | `_paxos`         |
| corrupted log records       | the acceptor reports the slot as unknown, never as empty            | `_acceptor`      |
| a full disk                 | the replica *abstains*: it stops voting, but still confirms reads   | `_paxos`         |

The package does no I/O, reads no clock, and imports only `base`. Its *host* (`core.replica`) passes messages, the time
and finished disk writes to a `Paxos` object. It then calls `Paxos.ready`, which returns the messages to send, the data
to write and the chosen entries to apply (`_host`).

Read `_acceptor` next, then `_candidate` (phase 1), `_leader` (phase 2) and `_learner`. `_paxos` connects these parts
and handles the messages, which `_messages` lists. docs/internals/protocol.md specifies their encoding.

Ref: Lamport 1998, 2001; van Renesse & Altinbuken 2015; Chandra, Griesemer & Redstone 2007.
"""

lazy from ._codec import decode, encode
lazy from ._host import Durable, LogRead, Note, PaxosReady, Write
lazy from ._messages import (
    Accept,
    Accepted,
    Chosen,
    Fetch,
    Heartbeat,
    HeartbeatAck,
    PaxosMessage,
    Preempted,
    Prepare,
    Probe,
    ProbeAnswer,
    Promise,
    ReadAsk,
    ReadGrant,
    Slots,
    TakeOver,
)
lazy from ._options import PaxosOptions
lazy from ._paxos import Paxos
lazy from ._pipelining import slots_for
lazy from ._quorum import is_quorum, quorum_mark, quorum_size
lazy from ._sites import SITE_HEARTBEAT

__all__ = [
    "SITE_HEARTBEAT",
    "Accept",
    "Accepted",
    "Chosen",
    "Durable",
    "Fetch",
    "Heartbeat",
    "HeartbeatAck",
    "LogRead",
    "Note",
    "Paxos",
    "PaxosMessage",
    "PaxosOptions",
    "PaxosReady",
    "Preempted",
    "Prepare",
    "Probe",
    "ProbeAnswer",
    "Promise",
    "ReadAsk",
    "ReadGrant",
    "Slots",
    "TakeOver",
    "Write",
    "decode",
    "encode",
    "is_quorum",
    "quorum_mark",
    "quorum_size",
    "slots_for",
]

"""The limits of the state machine, and the reason for each.

The limits are part of the behavior of `apply`. Changing one would make the same batch produce different results on
different versions, so it requires a new feature level. The `..._WORK` values are an exception: they only determine how
much is applied in one call.
"""

from typing import Final

MULTI_OPS_MAX: Final = 8_192
"""Maximum number of operations in a multi: about 20 ms of apply. ZooKeeper's own tools send a thousand in one multi."""

ACL_ENTRIES_MAX: Final = 256
"""Maximum number of entries in an ACL. A check of an ACL that is not open to the world searches all of them."""

IDENTITIES_MAX: Final = 64
"""Maximum number of identities per session. They are part of the state, and each check of an ACL searches them."""

ACL_ENTRIES_STORED_MAX: Final = ACL_ENTRIES_MAX * IDENTITIES_MAX
"""Maximum number of entries in a stored ACL: `auth` is replaced by every identity of the session."""

ACL_AUTH_BYTES_MAX: Final = 4_096
"""Maximum size of the identities that replace `auth` in one ACL. It is enough for 64 identities of 17 characters each.

Every znode may have a different ACL. So without this limit, a request of 100 bytes could take 75,000 bytes of each
replica's memory and of each snapshot. Applies from feature level 2 on."""

MULTI_ACL_ENTRIES_MAX: Final = 16_384
"""Maximum number of entries in the different ACLs of one multi, after `auth` was replaced: about 50 ms of apply.
Applies from feature level 2 on."""

ENTRY_WORK: Final = 50
"""Work for one ACL entry. The unit is the time to apply one byte of small requests: see `Tree.apply`."""

OPERATION_WORK: Final = 200
"""Work for one operation of a multi, in most cases."""

EVENT_WORK: Final = 30
"""Work for each watch that is checked or notified."""

EVENTS_AT_ONCE_MAX: Final = 20_000
"""If the changes of a transaction times the watching connections exceed this (about 20 ms of work), the events are sent
in parts, and `apply` may pause between two changes."""

ENDING_WORK: Final = 200
"""Work for each ephemeral znode that is deleted with its session."""

COUNT_WORK: Final = 20
"""Work for each znode that is counted for a new quota."""

SESSIONS_MAX: Final = 131_072
"""Maximum number of sessions: ten times the ten thousand that a cell is built for. Each takes about 600 bytes."""

SESSION_TIMEOUT_MS_MAX: Final = 86_400_000
"""Maximum session timeout: one day. The replica's options set a far lower limit; this one holds for any bytes in the
log."""

ACLS_SHARED_MAX: Final = 4_096
"""Maximum number of ACLs in the table of shared ones. Beyond it the table is cleared, which costs only memory."""

SEQUENCE_MAX: Final = 2_147_483_647
"""The last suffix of a sequential znode. A larger one would not sort after the others, and a lock would go to the wrong
contender."""

WATCHES_PER_CONNECTION_MAX: Final = 65_536
"""Maximum number of watches per connection: about 20 MB. Watches are local, so replicas may have different limits."""

WATCH_BYTES_PER_CONNECTION_MAX: Final = 16 << 20
"""Maximum total size of the paths that one connection watches. A single path may be as long as a frame."""

ZOOKEEPER_LEVEL: Final = 2
"""From this feature level on, the tree has ZooKeeper's TTL znodes, quotas and form of `/zookeeper/config`, and deletes
empty containers within 10 s."""

CONTAINER_REAP_FIRST_MS: Final = 60_000
"""At feature level 1, empty containers are deleted when the cell time passes a multiple of this."""

CONTAINER_REAP_MS: Final = 10_000
"""The same from feature level 2 on. A lock that is used every few seconds keeps its directory."""

TTL_REAP_MS: Final = 1_000
"""Znodes whose time to live is over are deleted when the cell time passes a multiple of this."""

REAPED_MAX: Final = 1_000
"""Maximum number of containers, and of TTL znodes, that are deleted together, to limit the work of a batch. The others
follow at the next multiple. So up to a thousand TTL znodes a second can end."""

QUOTA_ZNODES_MAX: Final = 100_000
"""Maximum number of znodes below a path that gets a quota. Counting more would stop every replica for too long: 100,000
take 30 ms."""

VALUES_STAY_LEVEL: Final = 2
"""From this feature level on, a container whose value or ACL was set is not deleted automatically.

Recipes use containers as the directories of their contenders. A value or ACL that a program has set on the znode that
it locks must not disappear with the last contender."""

SILENCE_STAYS_LEVEL: Final = 2
"""From this feature level on, an identity that a replica states for a client leaves the session marked as silent.

Replicas state the certificates of all their clients when the level rises, also those of dead ones. Without the mark, the
next leader would grant these a whole timeout."""

DIGEST_SLOTS: Final = 1_024
"""The replicas compute a digest of the state at every slot that is a multiple of this."""

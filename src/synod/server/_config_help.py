"""What the keys of a replica's config mean, for `synod serve --help` and the manual. `_config` has the defaults and bounds."""

from typing import Final

_IDENTITY: Final = {
    "id": (
        '1 to 255, or `"hostname"`. The replica\'s ID. `"hostname"` uses the last number in the host name plus '
        "1, so the pods synod-0, synod-1 and synod-2 can share one config."
    ),
    "cell_id": "String. The cell's ID, the same in all configs. Replicas of different cells reject each other.",
    "data_dir": (
        "Path. The directory for the log and the snapshots. A relative path starts at the config file's directory."
    ),
    "listen.client, listen.peer": (
        '`"IP:PORT"`. Where the replica listens for clients and for other replicas. `0.0.0.0` means all IPv4 '
        "addresses of the machine, and `[::]` includes IPv6."
    ),
    "listen.http": (
        '`"IP:PORT"`. Where the replica serves health checks, metrics, the dashboard and operator actions. '
        "Optional, but `synod member`, `transfer-leader`, `backup` and `stoppable` need it. See "
        "docs/reference/metrics.md."
    ),
    "advertise.client, advertise.http": (
        '`"HOST:PORT"`. The addresses that other machines are told to use. Needed only if the replica listens '
        "on `0.0.0.0` and its own entry in `[[peers]]` does not give its host."
    ),
    "[[peers]]": (
        "One table per replica, with `id` and `address`. The initial members of the cell, and the addresses "
        "at which they reach each other, such as `db2.example.com:7101`, `10.0.0.2:7101` or `[fd00::2]:7101`. "
        "Leave them as they are after a membership change, because the cell stores its current members "
        "itself. Of any two replicas, the one with the higher ID opens the connection, so the replica with "
        "the highest ID does not have to be reachable on its peer port. Host names are resolved for every "
        "connection attempt. If DNS does not respond, the replica uses the last known addresses."
    ),
    "tls.ca, tls.cert, tls.key": (
        "Paths of PEM files, relative to the config file. Required for any address other than loopback, "
        "unless you set `insecure`. `tls.ca` may contain both an old and a new certificate authority (CA). "
        "The replica checks the three files for changes every 10 s, and immediately on SIGHUP, so you can "
        "renew certificates without a restart."
    ),
}

_OPTIONAL: Final = {
    "reads": (
        "A linearizable read sees every write that was acknowledged before it. A sequential read is served "
        "from the replica's local data, as in ZooKeeper. It is faster, but may be stale."
    ),
    "io_uring": (
        "Write the log through io_uring if the kernel and the file system allow it. With `false`, the replica "
        "always uses a thread."
    ),
    "log": (
        "The format of the log on standard error. JSON has one object per line, with `time`, `level`, "
        "`replica`, `kind` and `text`."
    ),
    "insecure": (
        "Allow unencrypted connections from other machines. Anyone who can reach a port can then read and "
        "change the cell. You cannot enable this key with `--set`."
    ),
    "accept_plain": "The kinds of connections that may stay unencrypted while you migrate a cell to TLS. Requires `tls`.",
    "words": (
        "Four-letter commands to enable. They are off by default because they reveal znode paths to every caller."
    ),
    "reconfig": (
        "Let operators change the members with ZooKeeper's `reconfig` request. Each request can do one step "
        "of `synod member`."
    ),
    "auth.required": "Require clients to log in. If `tls` is set, the default is `true`.",
    "auth.operators": (
        'Users who bypass all ACLs, such as `["CN=admin,O=prod"]`. With `tls`, the listed certificates may '
        "also run operator commands. `digest:super:HASH` is ZooKeeper's super user."
    ),
    "auth.open_metrics": "Serve `/metrics` without credentials.",
    "session.timeout_ms_min": "The shortest session timeout, in milliseconds. A client that requests less gets this value.",
    "session.timeout_ms_max": "The longest session timeout, in milliseconds. A client that requests more gets this value.",
    "timing.heartbeat_ms": "The interval between the leader's heartbeats.",
    "timing.election_timeout_ms": (
        "How long the followers wait for a heartbeat before they elect a new leader. A lower value gives "
        "faster failover, but more unnecessary elections. It must be at least three times "
        "`timing.heartbeat_ms`."
    ),
    "timing.first_wait_ms": (
        "How long the initial voter with the lowest ID waits before it creates a new cell. If the cell "
        "already exists and all of its initial voters were wiped, a member that was added later connects "
        "during that time, and prevents the creation. With 0, they create an empty cell beside that member. A "
        "replica that has data does not wait."
    ),
    "limits.connections": "The maximum number of client connections. Further connections are closed immediately.",
    "limits.connections_per_address": "The maximum number of connections from one client IP address.",
    "limits.outstanding": "The maximum number of requests in flight per connection. Further requests wait in the socket.",
    "limits.write_buffer_bytes": (
        "The buffer for responses and watch events that a client has not read yet. The client's read requests "
        "are paused once 1 MB is buffered. Its connection is closed at four times this size."
    ),
    "limits.snapshot_log_bytes": (
        "How much the log grows between two snapshots. A larger value means less disk I/O, but a slower start. "
        "A replica also takes a snapshot every 6 hours, until the cell is idle."
    ),
    "limits.stale_max_s": (
        "The maximum staleness, in seconds, of the data that a replica serves to read-only clients while it "
        "cannot reach a leader."
    ),
    "recorder.bytes": (
        "Disk space for a recording of all the replica's inputs, for debugging. 0 turns recording off. "
        "A recording keeps deleted values until you delete its file."
    ),
}

_GENERATED: Final = {
    "incarnation": "Integer, 1 by default. How many times a replica with this ID has been added to the cell.",
    "[[contacts]]": (
        "As for `[[peers]]`. The members that a joining replica contacts first, in case the initial members are gone."
    ),
    "began_with.backup, began_with.slot": "A digest and a log slot. The backup from which the cell was restored.",
    "began_with.clock": (
        "`true`. Derive the cell's first transaction ID (zxid) from the wall clock, so that its fencing "
        "tokens are higher than any earlier cell's. Set it in all configs before the first `synod format`. "
        "`synod init` and `synod up` set it for you."
    ),
}

CONFIG_HELP: Final = {
    "Keys for identity, addresses and TLS": _IDENTITY,
    "Optional keys": _OPTIONAL,
    "Keys that init, member and restore write (set only began_with.clock yourself)": _GENERATED,
}

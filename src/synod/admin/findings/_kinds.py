"""Every kind of finding, by check. `synod doctor --ignore` accepts these ids, and the manual's list is generated from them."""

from __future__ import annotations

from typing import Final, NamedTuple

from ._finding import Level


class Kind(NamedTuple):
    """The levels that a kind of finding can have, what it means, and what to do about it."""

    levels: tuple[Level, ...]
    meaning: str
    advice: str


KINDS: Final[dict[str, dict[str, Kind]]] = {
    "majority": {
        "majority-lost": Kind(
            ("critical",),
            "Too few voters are running with their disks, as far as this machine can see.",
            "Start the missing replicas. If their disks are gone, delete nothing, and recover from a survivor. "
            "See docs/operations/recovery.md.",
        ),
        "no-leader": Kind(
            ("critical",),
            "A majority is running, but no replica that responds has a leader.",
            "Resolve the findings about ports and disks.",
        ),
        "cell-not-created": Kind(
            ("critical",),
            "No replica that responds has data. A new cell waits for all of its replicas. If they reject each "
            "other, the finding says why.",
            "See docs/operations/troubleshooting.md.",
        ),
        "read-only": Kind(
            ("critical",),
            "A majority of the disks is full.",
            "Free disk space. See docs/operations/troubleshooting.md.",
        ),
        "two-voters": Kind(("note",), "The cell stops if either voter fails.", "Add a third machine."),
    },
    "access": {
        "connection-refused": Kind(
            ("critical",), "Nothing listens at the address.", "Start the replica, or correct the address."
        ),
        "connection-timeout": Kind(
            ("critical",),
            "The machine is down, or a firewall drops the connection.",
            "Check the machine and the firewall.",
        ),
        "no-response": Kind(
            ("critical",), "The port accepts connections, but the process does not respond.", "Restart the replica."
        ),
        "unknown-host": Kind(("critical", "warning"), "The host name does not resolve.", "Correct the name, or DNS."),
        "tls-failed": Kind(
            ("critical", "warning"),
            "The TLS handshake failed. The finding says why.",
            "Use this cell's credentials. See docs/operations/own-ca-maintenance.md.",
        ),
        "login-required": Kind(
            ("critical", "warning"),
            "The replica requires TLS or a login, and you have none.",
            "Set `SYNOD_CONFIG` or `SYNOD_SECRET`.",
        ),
        "login-rejected": Kind(
            ("critical", "warning"),
            "The replica rejects your token.",
            "Issue a new token. See docs/operations/security.md.",
        ),
        "not-a-replica": Kind(
            ("critical", "warning"), "Another kind of server responded.", "Use the replica's client port."
        ),
        "not-a-member": Kind(
            ("warning",),
            "The address gives no status, and all members respond elsewhere.",
            "Update the addresses. See docs/operations/own-ca-maintenance.md.",
        ),
        "wrong-cell": Kind(
            ("critical",),
            "The address belongs to another cell than the other addresses.",
            "Remove it from the list. If it is a member's address, the machines were set up from different runs "
            "of a restore or of `synod init`: install the newest files. See docs/operations/recovery.md.",
        ),
        "access-denied": Kind(
            ("warning", "note"),
            "An ACL or your rights hide znodes from a check, which is the subject. It is a note on the dashboard.",
            "Use an operator's credentials or your application's chroot, or pass `--ignore` with the check's name.",
        ),
        "chroot-missing": Kind(
            ("warning",), "The chroot in `--cell`, which is the subject, does not exist.", "Correct the chroot."
        ),
        "chroots-not-searched": Kind(
            ("note",),
            "The tree is too large to search all of it for chroots.",
            "If you have a chroot that the report does not list, add it to `--cell`.",
        ),
    },
    "disks": {
        "disk-lost": Kind(
            ("warning",),
            "The data directory was wiped, replaced or restored from a copy, and the cell rejects it.",
            "With `--join`, keep the machine running. Otherwise, replace the disk. See "
            "docs/operations/own-ca-maintenance.md.",
        ),
        "disk-deleted": Kind(
            ("critical",),
            "The data directory was deleted, and the replica is still running.",
            "Take a backup, and then replace the disk.",
        ),
        "disk-low": Kind(
            ("warning",),
            "Free space is below both 20% and 2 GiB, or below twice the size of the cell's data.",
            "Free disk space. See docs/operations/troubleshooting.md.",
        ),
        "disk-full": Kind(
            ("warning",),
            "The replica has stopped voting for lack of disk space.",
            "Free disk space. See docs/operations/troubleshooting.md.",
        ),
        "disk-corrupted": Kind(
            ("warning",),
            "The replica is repairing corrupted data from its peers.",
            "See docs/operations/troubleshooting.md.",
        ),
        "disk-slow": Kind(
            ("warning",),
            "The median of the last 100 syncs is 50 ms or more, or three syncs in ten minutes took over 0.5 s.",
            "Use a faster or a dedicated disk.",
        ),
    },
    "replicas": {
        "replica-down": Kind(
            ("warning",),
            "The replica does not respond, and no other replica is connected to it.",
            "See docs/operations/troubleshooting.md.",
        ),
        "replica-hung": Kind(
            ("warning",),
            "Its connections are open, but it does not respond, and no leader has heard from it recently. It may "
            "have been cut off moments ago.",
            "Check its machine, and restart it.",
        ),
        "replica-not-ready": Kind(
            ("warning",),
            "It responds, but serves no clients, although the cell does.",
            "Follow the reason in the finding.",
        ),
        "replica-behind": Kind(
            ("warning",),
            "It is more than 1,000 log slots behind.",
            "Wait. If the lag grows, check its disk, CPU and network.",
        ),
        "replica-not-promoted": Kind(
            ("warning",),
            "It was added or replaced, and does not vote yet.",
            "With `--join`, wait, or give the full list to the machines that the finding names. Otherwise, run "
            "`synod member promote`.",
        ),
        "list-outdated": Kind(
            ("warning",),
            "Its `--join` list lacks a majority of the members, and the secret can still create a cell.",
            "Restart its machine with the full list. See docs/operations/machines.md.",
        ),
        "two-cells": Kind(
            ("critical",), "One secret has created two cells.", "Keep one of them. See docs/operations/machines.md."
        ),
        "restore-left-over": Kind(
            ("note",), "A machine runs with `--restore`, and the secret can still create a cell.", "Remove the option."
        ),
        "site-offline": Kind(
            ("warning", "note"),
            "An edge site is not connected. Findings about sites are warnings only at the site itself.",
            "Check its machine and its link, or remove it.",
        ),
        "site-behind": Kind(
            ("warning", "note"),
            "An edge site is connected, but its data may be over a minute old.",
            "Wait. If the age grows, check its link, disk and CPU.",
        ),
        "site-rejected": Kind(
            ("warning", "note"),
            "The cell rejects an edge site. The finding says why.",
            "Upgrade the site, or remove it and add it again.",
        ),
        "site-never-connected": Kind(
            ("warning", "note"), "An edge site was added, but has never connected.", "Start `synod run --edge` there."
        ),
    },
    "ports": {
        "client-port-blocked": Kind(
            ("warning", "note"),
            "The replica is running, but its client port cannot be reached from here.",
            "Open the port, 2181 by default.",
        ),
        "peer-port-blocked": Kind(
            ("warning",),
            "Another replica cannot reach this replica's peer port. Replicas check both directions when you run "
            "the command.",
            "Open the port, 7101 by default, between all replicas.",
        ),
        "peer-rejected": Kind(
            ("warning",),
            "The port is open, but the handshake fails, for example because of a certificate or a different config.",
            "Follow the reason in the finding.",
        ),
        "http-port-blocked": Kind(
            ("warning", "note"),
            "The replica's HTTP port cannot be reached from here. It is a note if you log in with a token and all "
            "HTTP ports are closed to you.",
            "Open the port, 8101 by default.",
        ),
    },
    "clocks": {
        "clock-skew": Kind(
            ("warning",),
            "The replica's clock is more than 2 s from the median of the replicas' clocks.",
            "Turn on NTP on its machine.",
        ),
        "local-clock-skew": Kind(
            ("note",), "The same is true of the machine on which you run the command.", "Turn on NTP."
        ),
    },
    "certificates": {
        "certificate-expiring": Kind(
            ("warning",),
            "The replica's certificate or its CA expires within 30 days, and is in the last quarter of its validity.",
            "Renew the certificates. See docs/operations/own-ca-maintenance.md.",
        ),
        "certificate-expired": Kind(
            ("critical",),
            "It has expired. From another machine, this usually appears as `tls-failed`.",
            "Renew the certificates.",
        ),
        "certificate-unusable": Kind(
            ("warning",),
            "The certificate files were replaced with unusable ones, so a restart would fail.",
            "Put the right files back.",
        ),
        "login-expiring": Kind(
            ("warning",), "Your own client certificate is due for renewal.", "Get a new certificate."
        ),
        "plaintext": Kind(
            ("note",),
            "A replica has `insecure = true` or `accept_plain`.",
            "Use TLS, unless the network is private. See docs/operations/own-ca-maintenance.md.",
        ),
    },
    "backup": {
        "backup-failing": Kind(
            ("warning",),
            "The last attempt of a machine with `--backups` has failed. The machine retries.",
            "Make the directory writable, or free disk space. See docs/operations/backup.md.",
        ),
        "backup-missing": Kind(
            ("note", "warning"),
            "No backup of this cell has been recorded.",
            "Schedule backups. See docs/operations/backup.md.",
        ),
        "backup-old": Kind(
            ("warning",),
            "The last backup is older than `--max-backup-age`, or than two days by default.",
            "Check why the backups have stopped.",
        ),
    },
    "versions": {
        "mixed-versions": Kind(
            ("warning",),
            "The replicas run different versions of synod.",
            "Finish the upgrade. See docs/operations/upgrading.md.",
        ),
        "pure-build": Kind(
            ("note",),
            "A replica runs the pure-Python build, and the cell has averaged at least 500 requests per second "
            "since its replicas started.",
            "Install the compiled build. See docs/start/quickstart.md.",
        ),
    },
    "locks": {
        "deadlock": Kind(
            ("critical", "warning"),
            "Holders of locks wait for each other. It is a warning if synod cannot tell the clients' tasks apart.",
            "Stop a holder, or break a lock. See docs/operations/dashboard.md.",
        ),
        "lock-wait": Kind(
            ("warning",),
            "A client has waited for a minute or more.",
            "Check the holder. If the waiter is a standby, pass `--ignore lock-wait:PATH`.",
        ),
    },
    "services": {
        "service-down": Kind(
            ("warning",),
            "The service has no running instance.",
            "Start the service, or remove its znodes if you have retired it.",
        ),
        "service-not-running": Kind(
            ("warning",),
            "`synod run` serves no requests on a machine, because the application does not start, keeps crashing, or "
            "cannot open its port. The subject is `HOST:PID`.",
            "Read the log on that machine. Fix the cause, or roll the release back.",
        ),
        "service-store-failing": Kind(
            ("warning", "critical"),
            "Instances cannot read their state from PostgreSQL, or their saves are rejected. It is critical if no "
            "other instance can own the keys.",
            "Check the database, the network and the credentials.",
        ),
        "service-stuttering": Kind(
            ("warning",),
            "An instance has paused at least five times in 30 s, for 4 s in total. It keeps its keys.",
            "Drain it with `synod services NAME --drain INSTANCE`, and check its machine.",
        ),
        "service-key-overloaded": Kind(
            ("warning",),
            "Within a minute, five writes in one instance were refused because of one key, or kept losing seconds to restarts. "
            "The finding lasts for 10 more minutes, or until that instance exits.",
            "Move slow work out of the key's handlers, or spread its data over several keys.",
        ),
        "service-draining": Kind(("warning",), "All of its instances are draining.", "Start or resume an instance."),
        "service-stalled": Kind(
            ("warning",),
            "An instance is blocked, paused, dead or cut off from the cell.",
            "Check its machine and its log.",
        ),
        "service-port-blocked": Kind(
            ("warning",),
            "Instances cannot reach each other, so forwarded writes fail.",
            "Open the ports that `synod run --internal-ports` selects.",
        ),
        "service-mixed-versions": Kind(
            ("note", "warning"),
            "The instances run several versions. It is a warning if no instance has started for an hour.",
            "Finish the rollout, or roll it back.",
        ),
    },
    "jobs": {
        "job-failed": Kind(("warning",), "The last run failed.", "Read the error, and the log of the process."),
        "job-no-process": Kind(
            ("warning",),
            "No running process has the job, whether it is paused or not.",
            "Start the application, or run `synod jobs forget`.",
        ),
        "job-overdue": Kind(("warning",), "The job has missed a run.", "Read the application's log."),
        "job-blocked": Kind(
            ("warning",),
            "A run is still going, and delays the next one.",
            "Restart the process if it hangs, and give the job a timeout.",
        ),
        "job-paused": Kind(
            ("note", "warning"), "The job is paused. It is a warning after a day.", "Run `synod jobs resume`."
        ),
        "job-pause-ignored": Kind(
            ("warning",),
            "The job is paused, but a process with an older synod may still run it.",
            "Upgrade or stop that process.",
        ),
        "job-interrupted": Kind(("note",), "The process stopped during the last run.", "Check the result of that run."),
        "job-more": Kind(("note", "warning"), "There are more than ten findings about jobs.", "Run `synod jobs`."),
    },
    "state": {
        "state-calls-failing": Kind(
            ("warning",),
            "The last attempt of a stored call failed. See docs/operations/dashboard.md.",
            "Fix the cause of the error, or drop the call.",
        ),
        "state-calls-incompatible": Kind(
            ("warning",),
            "A pending call does not fit the name, parameters or key of its function in the latest release.",
            "Restore the old function, or drop the call.",
        ),
        "state-calls-set-aside": Kind(
            ("warning",),
            "A stored call has used its attempts, or has repeatedly ended or blocked its process.",
            "Fix the cause, then retry or drop the call.",
        ),
        "state-calls-overdue": Kind(
            ("warning",),
            "A stored call was due more than a minute ago.",
            "Start the service, or look for a slow function or a busy key.",
        ),
        "state-not-backed-up": Kind(
            ("note",),
            "The cell is backed up, but a service keeps its state in PostgreSQL, which those backups do not contain.",
            "Back up the database too.",
        ),
        "state-model-misfit": Kind(
            ("warning",),
            "A stored record does not fit the model of its table or view in the running release.",
            "Make the model accept the record, or repair the records that `synod state NAME --check` lists.",
        ),
        "state-release-refused": Kind(
            ("warning",),
            "Within the last hour, a release could not start, because stored records do not fit the new model of a table.",
            "Correct the model, convert the records, or allow the release with `synod state NAME --accept-release`.",
        ),
        "state-limit": Kind(
            ("warning", "critical"),
            "A service's state is at 80% of a limit, or its stored responses are at 50%. It is critical from 99%. "
            "Stored calls are measured against the part of their limit that requests may fill.",
            "Delete keys, or raise the limit with the command in the finding.",
        ),
    },
}

NOTES: Final = {
    "access": (
        "The subject is an address, unless the meaning names another one. A finding is critical if no replica "
        "gave its status."
    ),
    "disks": (
        "From this check to the check of versions, the subject is a replica's id unless the finding concerns "
        "the whole cell. A replica that does not start because its data directory is empty appears as "
        "`replica-down`. Its log gives the reason."
    ),
    "ports": "For the ports between a service's instances, see `service-port-blocked`.",
    "backup": (
        "A cell that only holds locks needs no backup, so a cell that was never backed up is healthy. If your "
        "cell needs backups, pass `--max-backup-age`, which makes a missing backup a warning."
    ),
    "locks": "The subject is the path of each lock.",
    "services": "The subject is the service's name, or `/CHROOT/NAME` for a service in another chroot than yours.",
    "jobs": "The subject is `APP/JOB`, or `/CHROOT/APP/JOB` for a job in another chroot than yours.",
}
"""What applies to all findings of a check."""

IDS: Final = frozenset(id_ for kinds in KINDS.values() for id_ in kinds)

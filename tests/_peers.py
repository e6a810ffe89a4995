"""The systems that tests compare with, from `bench.peers`: Apache ZooKeeper as the oracle, etcd beside it."""

import sys
from pathlib import Path

from bench._zookeeper import nudge
from bench.peers import (
    COMPILED_PYTHON,
    Etcd,
    Peer,
    Processes,
    SynodCell,
    ZooKeeper,
    four_letter_word,
    free_ports,
    zookeeper_command,
)

JVM = ("-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Dzookeeper.forceSync=no")
"""Options of Java for servers of ZooKeeper that compute and wait little. No test cuts the power, so nothing is synced."""

CLICKHOUSE = "/usr/sbin/clickhouse-server"
"""Debian's ClickHouse, an application that depends on the details of ZooKeeper's sequence numbers."""

__all__ = [
    "CLICKHOUSE",
    "COMPILED_PYTHON",
    "JVM",
    "Etcd",
    "Peer",
    "Processes",
    "SynodCell",
    "ZooKeeper",
    "four_letter_word",
    "free_ports",
    "nudge",
    "uwsgi_command",
    "zookeeper_command",
]


def uwsgi_command() -> list[str] | None:
    """Return the command of the uWSGI that `make .venv/.uwsgi` has built for this Python."""
    program = Path(sys.executable).with_name("pyuwsgi")
    return [str(program)] if program.exists() else None

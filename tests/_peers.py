"""The systems that tests compare with, from `bench.peers`: Apache ZooKeeper as the oracle, etcd beside it."""

from __future__ import annotations

import shutil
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
    """Return the command of Debian's uWSGI, if its plugin has the version of this Python, whose packages it will load."""
    plugin = f"python{sys.version_info.major}{sys.version_info.minor}"
    if shutil.which("uwsgi") is None or not Path(f"/usr/lib/uwsgi/plugins/{plugin}_plugin.so").exists():
        return None
    return ["uwsgi", "--plugin", plugin]

"""The four-letter words, which monitoring uses, have the same keys with ZooKeeper and with a cell."""

import contextlib
import re
import socket
from collections.abc import Callable

import pytest
from interop_wire import CREATE, EXISTS, SILENT_S, Wire, create, read
from kazoo.client import KazooClient

from _peers import Peer, four_letter_word
from _waiting import wait_for

pytestmark = pytest.mark.slow

MONITORED = {
    "zk_version",
    "zk_server_state",
    "zk_avg_latency",
    "zk_max_latency",
    "zk_min_latency",
    "zk_packets_received",
    "zk_packets_sent",
    "zk_num_alive_connections",
    "zk_outstanding_requests",
    "zk_znode_count",
    "zk_watch_count",
    "zk_ephemerals_count",
    "zk_approximate_data_size",
    "zk_open_file_descriptor_count",
    "zk_max_file_descriptor_count",
    "zk_uptime",
    "zk_global_sessions",
}
"""The keys of `mntr` that Telegraf, Datadog, Netdata, the exporters for Prometheus and the usual Nagios checks read."""
OF_A_LEADER = {"zk_learners", "zk_synced_followers", "zk_quorum_size"}
TELEGRAF = re.compile(r"^zk_(\w[\w.\-]*)\s+([\w.\-]+)")
"""Telegraf rejects the whole answer if a line does not match this."""


def said_by(system: Peer, word: bytes, number: int = 0) -> str:
    return four_letter_word(system.ports[number], word, SILENT_S)


def lines_of(system: Peer, word: bytes, number: int = 0) -> list[str]:
    return said_by(system, word, number).splitlines()


def lines_of_all(system: Peer, word: bytes, state: str) -> list[list[str]]:
    """Get each server's answer to a word, when one of them leads and the others follow. A busy machine may elect again.

    `state` is the text before the state in its line.
    """
    said: list[list[str]] = []

    def is_settled() -> bool:
        said[:] = [lines_of(system, word, number) for number in range(3)]
        states = [line.removeprefix(state) for lines in said for line in lines if line.startswith(state)]
        return sorted(states) == ["follower", "follower", "leader"]

    wait_for(is_settled)
    return said


def keys_in(lines: list[str]) -> dict[str, str]:
    assert all(TELEGRAF.match(line) for line in lines), lines
    return dict(line.split("\t", 1) for line in lines)


def keys_of(system: Peer, number: int) -> dict[str, str]:
    """Get the keys of a server that serves clients. It does not during an election."""
    lines: list[str] = []

    def serves() -> bool:
        lines[:] = lines_of(system, b"mntr", number)
        return lines != ["This ZooKeeper instance is not currently serving requests"]

    wait_for(serves)
    return keys_in(lines)


def test_are_you_ok(system: Peer) -> None:
    """The answer is exactly `imok`, without a newline."""
    assert {said_by(system, b"ruok", number) for number in range(3)} == {"imok"}


def test_is_it_read_only(system: Peer) -> None:
    """A server with a majority accepts writes."""
    wait_for(lambda: {said_by(system, b"isro", number) for number in range(3)} == {"rw"})


def test_a_word_may_have_an_end_of_line(system: Peer) -> None:
    """`echo` and Telegraf send a newline, and telnet sends two bytes."""
    for end in (b"\n", b"\r\n"):
        with socket.create_connection(("127.0.0.1", system.ports[0]), timeout=SILENT_S) as connection:
            connection.sendall(b"ruok" + end)
            assert connection.recv(100) == b"imok"


def test_mntr_has_the_keys_that_are_looked_for(system: Peer) -> None:
    """Every value is a number, except for version and state. One server leads, and knows its followers."""
    for found in map(keys_in, lines_of_all(system, b"mntr", "zk_server_state\t")):
        assert found.keys() >= MONITORED
        for key in MONITORED - {"zk_version", "zk_server_state"}:
            assert float(found[key]) >= 0, key
        assert int(found["zk_open_file_descriptor_count"]) < int(found["zk_max_file_descriptor_count"])
        if found["zk_server_state"] == "leader":
            assert found.keys() >= OF_A_LEADER
            assert int(found["zk_quorum_size"]) == 3

    # A server that has returned may still be catching up.
    wait_for(lambda: any("zk_synced_followers\t2" in lines_of(system, b"mntr", number) for number in range(3)))


def test_mntr_counts_what_there_is(system: Peer, wire: Callable[..., Wire], root: str) -> None:
    """The numbers of znodes, ephemerals, watches, connections and requests follow the actions of a client.

    The test first waits until the sessions of earlier tests have expired, since their end also changes the numbers.
    """
    wait_for(lambda: keys_of(system, 0)["zk_global_sessions"] == "0")
    before = keys_of(system, 0)
    one = wire(0)
    for i in range(3):
        assert one.ask(CREATE, create(f"{root}-{i}", b"x" * 1_000, int(i == 2))).err == 0
    assert one.ask(EXISTS, read(f"{root}-0", watch=True)).err == 0
    after = keys_of(system, 0)

    def grown(key: str) -> int:
        return int(after[key]) - int(before[key])

    assert (grown("zk_znode_count"), grown("zk_ephemerals_count")) == (3, 1)
    assert (grown("zk_watch_count"), grown("zk_global_sessions")) == (1, 1)
    assert 3_000 <= grown("zk_approximate_data_size") < 6_000
    assert grown("zk_packets_received") >= 4
    assert grown("zk_packets_sent") >= 4
    assert int(after["zk_num_alive_connections"]) >= 1


SRVR = (
    r"Zookeeper version: \d+\.\d+\.\d+-.*, built on .+",
    r"Latency min/avg/max: \d+/[\d.]+/\d+",
    r"Received: \d+",
    r"Sent: \d+",
    r"Connections: \d+",
    r"Outstanding: \d+",
    r"Zxid: 0x[0-9a-f]+",
    r"Mode: (leader|follower)",
    r"Node count: \d+",
)


def test_srvr_is_read_line_by_line(system: Peer) -> None:
    """Scripts rely on ZooKeeper's order of the lines. A leader may add lines at the end."""
    for lines in lines_of_all(system, b"srvr", "Mode: "):
        for line, form in zip(lines, SRVR, strict=False):
            assert re.fullmatch(form, line), line
        assert len(lines) >= len(SRVR)


def test_stat_lists_the_clients_before_it(system: Peer, wire: Callable[..., Wire]) -> None:
    """There is one line per connection, an empty line, and the output of `srvr`. Datadog counts the lines."""
    one = wire(0)
    host, port = one.socket.getsockname()[:2]
    lines: list[str] = []

    def is_listed() -> bool:
        """Whether the connection is listed, with a 1 in brackets.

        The test must wait for the 1: ZooKeeper does not show it while it handles a request.
        """
        lines[:] = lines_of(system, b"stat")
        return any(line.startswith(f" /{host}:{port}[1]") for line in lines)

    wait_for(is_listed)
    assert re.fullmatch(SRVR[0], lines[0])
    assert lines[1] == "Clients:"
    end = lines.index("")
    clients = lines[2:end]
    for client in clients:
        assert re.fullmatch(r" /[\d.]+:\d+\[\d+\]\(queued=\d+,recved=\d+,sent=\d+\)", client), client
    for line, form in zip(lines[end + 1 :], SRVR[1:], strict=False):
        assert re.fullmatch(form, line), line


def test_envi_tells_the_version(system: Peer, connect: Callable[..., KazooClient]) -> None:
    """kazoo reads the version to decide which operations it may use."""
    lines = lines_of(system, b"envi")
    assert lines[0] == "Environment:"
    found = dict(line.split("=", 1) for line in lines[1:])
    assert re.match(r"3\.\d+\.\d+", found["zookeeper.version"])
    assert found.keys() >= {"zookeeper.version", "host.name", "os.name", "user.name"}
    assert connect().server_version() >= (3, 8)


def test_a_word_that_is_not_allowed_or_not_known(system: Peer) -> None:
    """An unknown word is an invalid connect request: the server closes the connection and continues to serve."""
    with socket.create_connection(("127.0.0.1", system.ports[0]), timeout=15) as connection:
        connection.sendall(b"zzzz")
        connection.shutdown(socket.SHUT_WR)
        with contextlib.suppress(ConnectionError):
            assert connection.recv(100) == b""
    assert said_by(system, b"ruok") == "imok"


CONF = {
    "clientPort", "secureClientPort", "dataDir", "dataDirSize", "dataLogDir", "dataLogSize", "tickTime", "maxClientCnxns",
    "minSessionTimeout", "maxSessionTimeout", "clientPortListenBacklog", "serverId", "initLimit", "syncLimit", "electionAlg",
    "electionPort", "quorumPort", "peerType",
}  # fmt: skip
SERVER = r"server\.\d=127\.0\.0\.1:\d+:\d+:participant(;[\d.]+:\d+)?"


def test_conf_has_the_settings_and_the_members(system: Peer) -> None:
    """Solr's page of the cluster reads them, up to the line `membership:` and behind it."""
    lines = lines_of(system, b"conf", 1)
    at = lines.index("membership: ")
    found = dict(line.split("=", 1) for line in lines[:at])
    assert found.keys() == CONF
    assert (found["clientPort"], found["serverId"]) == (str(system.ports[1]), "2")
    assert len(lines[at + 1 : -1]) == 3
    assert all(re.fullmatch(SERVER, line) for line in lines[at + 1 : -1]), lines
    assert re.fullmatch(r"version=[0-9a-f]+", lines[-1])


def test_cons_describes_each_session(system: Peer, wire: Callable[..., Wire]) -> None:
    """The same keys in the same order. ZooKeeper leaves `lcxid` out before the first request."""
    one = wire(0)
    host, port = one.socket.getsockname()[:2]
    keys = [
        "queued",
        "recved",
        "sent",
        "sid",
        "lop",
        "est",
        "to",
        "lzxid",
        "lresp",
        "llat",
        "minlat",
        "avglat",
        "maxlat",
    ]
    lines: list[str] = []

    def is_listed() -> bool:
        lines[:] = [line for line in lines_of(system, b"cons") if line.startswith(f" /{host}:{port}[1](")]
        return bool(lines)

    wait_for(is_listed)
    found = dict(pair.split("=") for pair in lines[0].partition("(")[2].rstrip(")").split(","))
    assert [key for key in found if key != "lcxid"] == keys
    assert (int(found["sid"], 16), found["to"]) == (one.session, str(one.timeout_ms))


def test_dirs_has_two_sizes(system: Peer) -> None:
    """Of snapshots and log, in bytes."""
    assert re.fullmatch(r"datadir_size: \d+\nlogdir_size: \d+\n", said_by(system, b"dirs"))


def test_watches_and_ephemerals_are_listed(system: Peer, wire: Callable[..., Wire], root: str) -> None:
    """By connection, by path, and only their number."""
    one, other = wire(0), wire(0)
    assert one.ask(CREATE, create(f"{root}-e", b"", 1)).err == 0
    for who in (one, other):
        assert who.ask(EXISTS, read(f"{root}-e", watch=True)).err == 0
    assert re.fullmatch(r"\d+ connections watching \d+ paths\nTotal watches:\d+\n", said_by(system, b"wchs"))
    sessions = {f"0x{one.session:x}", f"0x{other.session:x}"}
    by_path = said_by(system, b"wchp").split("\n")
    at = by_path.index(f"{root}-e")
    assert {line.strip("\t") for line in by_path[at + 1 : at + 3]} == sessions
    assert sessions | {f"\t{root}-e"} <= set(said_by(system, b"wchc").split("\n"))
    dump = said_by(system, b"dump").split("\n")
    assert dump[0] == "SessionTracker dump:"
    assert f"0x{one.session:x}\t{one.timeout_ms}ms" in dump
    assert dump[dump.index(f"0x{one.session:x}:") + 1] == f"\t{root}-e"

"""Benchmarks over TLS: the generator's socket, and the table that compares with plain text."""

import socket
import ssl
import threading

import pytest
from bench._load import TlsSocket
from bench._report import markdown

from _certificates import authority, replica_files
from synod.certs import Pem, client_context, load


@pytest.fixture
def ends(tmp_path):
    """Both ends of a connection: the generator's and the server's."""
    ours, theirs = socket.socketpair()
    context = load(replica_files(tmp_path)).server
    served: list[ssl.SSLSocket] = []
    server = threading.Thread(target=lambda: served.append(context.wrap_socket(theirs, server_side=True)))
    server.start()
    with ours:
        client = TlsSocket(ours, client_context(Pem(authority("ca").cert, "ca")))
        server.join()
        with served[0]:
            yield client, served[0]


def test_the_tls_socket_returns_whole_records(ends) -> None:
    """An answer may be larger than a record, and arrive in pieces."""
    client, server = ends
    client.sendall(b"request")
    assert server.recv(100) == b"request"
    server.sendall(b"one")
    server.sendall(b"two")
    assert client.recv(65_536) == b"onetwo"
    answer = bytes(range(256)) * 100
    server.sendall(answer)
    found = b""
    while len(found) < len(answer):
        found += client.recv(7_000)
    assert found == answer


def test_a_closed_tls_socket_returns_no_data(ends) -> None:
    """So the load ends with an error, and does not wait."""
    client, server = ends
    server.close()
    assert client.recv(100) == b""


def test_the_table_compares_tls_with_plain_text() -> None:
    """The ratio uses measurements of the same turn. A row without one has an empty cell."""
    names = {"synod": "1", "synod over TLS": "1", "ZooKeeper over TLS": "3.8"}
    values = {"synod": 30, "synod over TLS": 27, "ZooKeeper over TLS": 9}
    one = {"title": "write", "unit": "1/s", "values": values, "ratios": {"synod": 3.3, "synod over TLS": 3}}
    whole = {"rows": [one | {"over_plain": {"synod over TLS": 0.9}}, one], "systems": names, "ours": list(names)[:2]}
    table = markdown(whole)
    assert "| write | 30 | 27 | 9 | 0.90 | 3.00 |" in table
    assert "| write | 30 | 27 | 9 |  | 3.00 |" in table

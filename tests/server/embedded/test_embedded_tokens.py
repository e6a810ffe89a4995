"""The nodes inside a program admit only that process, on every operating system."""

import contextlib
import socket

import pytest

import synod
from _waiting import PATIENCE_S
from synod.base import Address
from synod.client._internal import port_tokens
from synod.server.embedded._token_gate import TOKEN_BYTES, WAITING_MAX

NAMES = ["a", "b", "c"]


def addresses(system: synod.DistributedSystem) -> list[Address]:
    return list(system._connection.backend.cell.hosts)


def is_served(address: Address, token: bytes) -> bool:
    with socket.create_connection(address, PATIENCE_S) as line, contextlib.suppress(ConnectionError):
        line.sendall(token + b"ruok")
        return line.recv(4) == b"imok"
    return False


def test_every_node_needs_its_token_through_changes_and_a_restart(tmp_path, caplog):
    def check(count: int) -> None:
        assert len(addresses(system)) == count
        for address in addresses(system):
            assert is_served(address, port_tokens[address])
            assert not is_served(address, b"")
            assert not is_served(address, bytes(TOKEN_BYTES))

    before = dict(port_tokens)
    with synod.DistributedSystem(NAMES, data_dir=str(tmp_path), join=False) as system:
        check(3)
        system.stop_node("a")
        system.start_node("a")
        system.add_node("d")
        system.remove_node("b")
        check(3)
    with synod.DistributedSystem(["a", "c", "d"], data_dir=str(tmp_path), join=False) as system:
        check(3)
    assert "admit only that process" in caplog.text
    assert port_tokens.keys() <= before.keys()


def test_another_client_of_the_process_is_admitted():
    with synod.DistributedSystem(["a"], join=False) as system:
        system.cell.create("/shared", b"1")
        with synod.BlockingCell(str(addresses(system)[0]), tls=False) as other:
            assert other.get("/shared")[0] == b"1"


def test_no_client_dials_the_port_of_a_stopped_node():
    """Any account can listen there."""
    with synod.DistributedSystem(NAMES, join=False) as system:
        address = addresses(system)[0]
        system.stop_node("a")
        with socket.create_server(address) as listener:
            with pytest.raises(synod.Unavailable):
                synod.BlockingCell(str(address), tls=False, timeout=0.3)
            listener.setblocking(False)
            with pytest.raises(BlockingIOError):
                listener.accept()


def test_silent_connections_are_limited_and_keep_no_client_out():
    with contextlib.ExitStack() as stack:
        with synod.DistributedSystem(["a"], join=False) as system:
            (address,) = addresses(system)
            lines = [stack.enter_context(socket.create_connection(address, 10)) for _ in range(WAITING_MAX + 2)]
            assert lines[0].recv(1) == b""
            assert is_served(address, port_tokens[address])
        assert lines[-1].recv(1) == b""

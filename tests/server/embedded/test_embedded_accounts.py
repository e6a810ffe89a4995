"""A local cell admits only its program's account and root, and keeps working wherever the program runs."""

import asyncio
import contextlib
import errno
import os
import socket
import subprocess
import sys
import textwrap
from unittest.mock import Mock

import psutil
import pytest

import synod
from _cells import clean_environment
from _waiting import PATIENCE_S
from synod.runtime import platform
from synod.runtime.socket_owners import SocketOwners
from synod.server.embedded import _account_filter, local_with_dashboard
from synod.server.embedded._socket_table import uids_connected_to

pytestmark = pytest.mark.skipif(not platform.HAS_SOCKET_OWNERS, reason="only Linux tells who has connected")

OTHER = 54_321


def socket_of(uid: int, family: int = socket.AF_INET) -> socket.socket:
    """Return a socket as a process of that account creates it. Only root can do that."""
    line = socket.socket(family)
    os.fchown(line.fileno(), uid, -1)
    line.settimeout(PATIENCE_S)
    return line


def is_served(port: int, line: socket.socket) -> bool:
    with line, contextlib.suppress(ConnectionError):
        line.connect(("127.0.0.1" if line.family == socket.AF_INET else "::ffff:127.0.0.1", port))
        line.sendall(b"ruok")
        return line.recv(4) == b"imok"
    return False


def listening_ports() -> set[int]:
    return {one.laddr.port for one in psutil.Process().net_connections("tcp") if one.status == "LISTEN"}


def run(program: str, *prefix: str) -> str:
    """Run a program that must succeed, and return its log."""
    command = [*prefix, sys.executable, "-c", textwrap.dedent(program)]
    done = subprocess.run(command, env=clean_environment(), capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == 0, done.stderr
    return done.stderr


def port_of(cell: synod.LocalCell) -> int:
    return int(cell.hosts.split(":")[1])


def responds(port: int, line: socket.socket) -> bool:
    """Whether a port sends anything. Each of a cell's protocols responds to these bytes, if only with an error."""
    with line, contextlib.suppress(ConnectionError):
        line.connect(("127.0.0.1", port))
        line.sendall(b"ruok / HTTP/1.0\r\n\r\n")
        return bool(line.recv(1))
    return False


@pytest.mark.requires("root")
@pytest.mark.parametrize("offset", [0, 1, 2], ids=["client", "peer", "dashboard"])
def test_every_port_rejects_another_account(offset, caplog):
    before = listening_ports()
    cell, _ = local_with_dashboard(Mock())
    with cell:
        assert sorted(listening_ports() - before) == [port_of(cell), port_of(cell) + 1, port_of(cell) + 2]
        assert responds(port_of(cell) + offset, socket_of(0))
        assert not responds(port_of(cell) + offset, socket_of(OTHER))
        cell.cut()  # which must not count the rejected connection as a client
    assert f"rejected a connection from uid {OTHER}" in caplog.text


@pytest.mark.requires("root")
def test_rejections_are_logged_at_a_limited_rate(caplog, monkeypatch):
    monkeypatch.setattr("synod.server._host.WARNING_INTERVAL_S", 3_600.0)
    with synod.local() as cell:
        assert not any(is_served(port_of(cell), socket_of(OTHER)) for _ in range(20))
    assert caplog.text.count(f"uid {OTHER}") == 1


def test_only_the_owner_can_read_the_files_in_a_folder_that_is_open_to_all(tmp_path):
    tmp_path.chmod(0o755)
    (tmp_path / "cell").mkdir(0o755)
    with synod.local(str(tmp_path / "cell")) as cell:
        cell.create("/salary", b"52000")
    with synod.DistributedSystem(["a"], data_dir=str(tmp_path / "nodes"), join=False) as system:
        system.write("salary", 52_000)
        system.add_node("b")
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert files
    assert not [path for path in files if path.stat().st_mode & 0o077]


@pytest.mark.requires("root")
def test_a_socket_that_is_bound_to_the_loopback_device_has_its_owner():
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as line:
        line.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        line.connect(listener.getsockname())
        with contextlib.closing(SocketOwners()) as owners:
            assert owners.uid_of(local=line.getsockname(), remote=listener.getsockname()) == os.geteuid()


@pytest.mark.requires("root")
def test_a_shortage_of_descriptors_does_not_switch_the_filter_off(monkeypatch, caplog):
    def no_descriptor(*_, **__):
        raise OSError(errno.EMFILE, "Too many open files")

    with synod.local() as cell:
        port = port_of(cell)
        with monkeypatch.context() as patch:
            patch.setattr(SocketOwners, "uid_of", no_descriptor)
            assert not is_served(port, socket_of(OTHER))
        assert "Too many open files" in caplog.text
        assert not is_served(port, socket_of(OTHER))
        cell.create("/key")


@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_INET6])
def test_only_an_open_socket_has_an_owner(family):
    """The kernel reports uid 0 for a closed socket, and a listener instead of a connection that does not exist."""
    with socket.create_server(("127.0.0.1", 0)) as listener, contextlib.closing(SocketOwners()) as owners:
        ours = listener.getsockname()
        try:
            client = socket.socket(family)
        except OSError:
            pytest.skip("this machine has no IPv6")
        with client:
            client.connect(ours if family == socket.AF_INET else ("::ffff:127.0.0.1", ours[1]))
            accepted, theirs = listener.accept()
            client.shutdown(socket.SHUT_WR)
            assert owners.uid_of(local=theirs, remote=ours) == os.geteuid()
        with accepted:
            assert owners.uid_of(local=theirs, remote=ours) is None
        assert owners.uid_of(local=ours, remote=("127.0.0.1", 1)) is None


@pytest.mark.parametrize("lack", ["netlink", "tcp_diag"])
def test_without_sock_diag_the_cell_works_and_warns_once(lack, monkeypatch, caplog):
    def unsupported(_):
        raise OSError(errno.EPROTONOSUPPORT, "Protocol not supported")

    monkeypatch.setattr(_account_filter, "_has_warned", False)
    if lack == "netlink":
        monkeypatch.setattr(platform, "netlink_socket", unsupported)
    else:
        monkeypatch.setattr(SocketOwners, "uid_of", lambda *_, **__: None)
    for _ in range(2):
        with synod.local() as cell:
            cell.create("/key")
    assert caplog.text.count("other accounts on this machine can read and write") == 1


@pytest.mark.slow
@pytest.mark.requires("root")
@pytest.mark.parametrize("call", ["setuid", "seteuid"])
@pytest.mark.parametrize("moment", ["before", "after"])
def test_a_program_that_drops_its_privileges_keeps_working(call, moment):
    program = f"""
        import os, synod

        def use(cell):
            with cell.connect_blocking() as client:
                client.ensure_path("/key")

        with synod.local() as cell:
            use(cell)  # which also imports what the other account may be unable to read
            if {moment == "after"}:
                os.{call}({OTHER})
                use(cell)
        os.{call}({OTHER})
        with synod.local() as cell:
            use(cell)
            if {call == "seteuid"}:
                os.seteuid(0)
                use(cell)
    """
    assert not run(program)


@pytest.mark.slow
@pytest.mark.requires("namespaces")
@pytest.mark.parametrize(("options", "warnings"), [(["--map-root-user"], 0), (["--map-user=1000"], 0), ([], 1)])
def test_a_program_in_a_user_namespace_works_and_warns_only_if_it_is_unmapped(options, warnings):
    program = """
        import synod
        with synod.local() as cell:
            cell.create("/key")
    """
    log = run(program, "unshare", "--user", *options)
    assert len(log.splitlines()) == log.count("all unmapped accounts") == warnings


# -- NAT ----------------------------------------------------------------------------------------------

ROUTER = """
import os, socket, subprocess, synod

os.environ["PATH"] += ":/usr/sbin:/sbin"
subprocess.run(["sh", "-ec", '''
    ip link set lo up
    ip link add lan type veth peer name other
    ip address add 192.0.2.5/24 dev lan
    ip link set lan up
    nft add table ip nat
    nft 'add chain ip nat leaving { type nat hook postrouting priority 100; }'
'''], check=True)

def set_rule(rule):
    subprocess.run(["nft", f"flush chain ip nat leaving; add rule ip nat leaving {rule}"], check=True)

def serves(cell, uid):
    port = int(cell.hosts.split(":")[1])
    with socket.socket() as line:
        os.fchown(line.fileno(), uid, -1)
        try:
            line.connect(("127.0.0.1", port))
            line.sendall(b"ruok")
            return line.recv(4) == b"imok"
        except ConnectionError:
            return False
"""


@pytest.mark.slow
@pytest.mark.requires("root", "namespaces", "nft")
@pytest.mark.parametrize("rule", ["masquerade", "masquerade fully-random", "snat to 127.0.0.1 fully-random"])
def test_behind_nat_a_cell_serves_only_its_account(rule):
    program = f"""
        set_rule({rule!r})
        with synod.local() as cell:
            cell.create("/key")
            assert not serves(cell, {OTHER})
            assert serves(cell, 0)
        with synod.DistributedSystem(list("abc"), join=False) as system:
            system.write("key", 1)
    """
    (line,) = run(ROUTER + textwrap.dedent(program), "unshare", "--net").splitlines()
    assert f"rejected a connection from uid {OTHER}" in line


def test_a_closed_socket_among_a_listeners_clients_hides_their_accounts():
    """Behind NAT, it may be the one that has just connected."""
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()):
        assert uids_connected_to(listener.getsockname()) == {os.geteuid()}
        socket.create_connection(listener.getsockname()).close()
        assert uids_connected_to(listener.getsockname()) == set()


def test_what_another_account_sends_before_it_closes_is_not_read():
    """The kernel knows the owner of a closed socket as little as that of a socket behind NAT."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        socket.create_connection(listener.getsockname()).close()
        accepted, theirs = listener.accept()
        with accepted, contextlib.closing(_account_filter.AccountFilter(Mock())) as accounts:
            client, transport = Mock(asyncio.Protocol), Mock(asyncio.Transport)
            transport.get_extra_info = {"peername": theirs, "sockname": accepted.getsockname()}.get
            accounts.protocol(lambda: client).connection_made(transport)
    assert (transport.abort.called, client.connection_made.called) == (True, False)


@pytest.mark.parametrize("how", ["overtaken", "no ports"])
def test_a_disturbed_test_connection_does_not_count_as_nat(how, monkeypatch):
    create_server = socket.create_server

    def disturbed(address):
        if how == "no ports":
            raise OSError(errno.EADDRINUSE, "Address already in use")
        listener = create_server(address)
        socket.create_connection(listener.getsockname()).close()
        return listener

    monkeypatch.setattr(socket, "create_server", disturbed)
    with contextlib.closing(SocketOwners()) as owners:
        assert not owners.misses_own_connection()

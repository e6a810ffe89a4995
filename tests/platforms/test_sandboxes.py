"""An emulator or a sandbox may refuse a call that synod can do without, or respond only in part. That must fail no work."""

import asyncio
import errno
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from synod.runtime import platform, socket_owners
from synod.runtime.callers import Caller

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="these sandboxes imitate Linux")


def refusal(number):
    def refuse(*_):
        raise OSError(number, os.strerror(number))

    return refuse


@pytest.mark.parametrize(
    "getsockopt",
    [
        pytest.param(lambda *_: b"\x01\0\0\0", id="four bytes, as from QEMU"),
        pytest.param(lambda *_: b"", id="nothing"),
        pytest.param(lambda *arguments: bytes(arguments[-1]), id="zeros"),
        pytest.param(refusal(errno.ENOPROTOOPT), id="refused"),
    ],
)
def test_a_caller_has_not_left_because_the_kernel_cannot_describe_its_connection(monkeypatch, getsockopt):
    monkeypatch.setattr(socket.socket, "getsockopt", getsockopt)
    with socket.socket() as connection:
        caller = Caller(asyncio.BaseTransport({"socket": connection}), lambda: False)
        caller.ask_kernel()
    assert not caller.has_left


@pytest.mark.parametrize("refused", ["SO_KEEPALIVE", "TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_USER_TIMEOUT"])
def test_a_connection_gets_the_keepalive_options_that_the_kernel_has(refused):
    """Replicas set these options on each connection to a peer, so an error would keep them from forming a cell."""
    wanted = {"SO_KEEPALIVE": 1, "TCP_KEEPIDLE": 7, "TCP_KEEPINTVL": 3, "TCP_USER_TIMEOUT": 9_000}
    del wanted[refused]

    class Connection(socket.socket):
        def setsockopt(self, level, option, value):
            if option == getattr(socket, refused):
                raise OSError(errno.ENOPROTOOPT, "Protocol not available")
            super().setsockopt(level, option, value)

    with Connection() as connection:
        platform.detect_dead_peer(connection, idle_s=7, interval_s=3, timeout_ms=9_000)
        for name, value in wanted.items():
            level = socket.SOL_SOCKET if name == "SO_KEEPALIVE" else socket.IPPROTO_TCP
            assert connection.getsockopt(level, getattr(socket, name)) == value


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.EPERM])
def test_a_key_is_loaded_from_a_private_folder_without_files_in_memory(monkeypatch, number):
    monkeypatch.setattr(os, "memfd_create", refusal(number), raising=False)
    with platform.secret_as_file("key") as name:
        path = Path(name)
        assert (path.read_text(), path.parent.stat().st_mode & 0o777) == ("key", 0o700)
    assert not path.parent.exists()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has files in memory")
def test_a_key_stays_off_the_disk_with_a_python_that_lacks_the_call(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with platform.secret_as_file("key") as name:
        assert Path(name).read_text() == "key"
        assert str(Path(name).readlink()).startswith("/memfd:")
        assert not os.get_inheritable(int(Path(name).name))


def test_a_key_stays_off_the_disk_when_descriptors_run_short(monkeypatch):
    monkeypatch.setattr(os, "memfd_create", refusal(errno.EMFILE), raising=False)
    with pytest.raises(OSError, match="Too many open files"), platform.secret_as_file("key"):
        pass


def test_a_backup_starts_where_priorities_cannot_change(monkeypatch):
    monkeypatch.setattr(os, "nice", refusal(errno.EPERM))
    subprocess.run(["true"], preexec_fn=platform.lower_priority, check=True)


def test_a_busy_replica_continues_where_it_cannot_yield(monkeypatch):
    monkeypatch.setattr(os, "sched_yield", refusal(errno.ENOSYS))
    platform.yield_processor()


def test_emptied_files_of_proc_count_as_missing(monkeypatch):
    """Containers hide a file by putting /dev/null in its place."""
    monkeypatch.setattr(socket_owners, "Path", lambda _: Path(os.devnull))
    assert socket_owners.unmapped_uid() is None

"""How children are started and reached on Windows. `_posix` says what each function does.

Every child runs the `synod` command, and inherits one pipe. The pipe brings a line with the child's sockets, and then one byte
for each signal. Each child is in a job object, to which only its parent has a handle. When that handle closes, even through a
crash, Windows kills the child and all of its descendants.

If the child owned the job object, it would have to notice the crash itself, and a hung child would outlive its
parent.
"""

import asyncio
import base64
import contextlib
import faulthandler
import json
import msvcrt
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from ctypes import byref, sizeof
from ctypes.wintypes import DWORD
from pathlib import Path
from typing import IO, Any, Final

from synod.runtime import kernel32
from synod.runtime.libraries import PYTHON, require
from synod.runtime.platform import SIGKILL, SIGQUIT

assert sys.platform == "win32"

_PIPE: Final = "SYNOD_PARENT_PIPE"
_POLL_S: Final = 0.02
_TRANSFER_S: Final = 5.0
"""Longest time for passing sockets to a running child."""

_EXTENDED_LIMITS: Final = 9
_KILL_ON_JOB_CLOSE: Final = 0x2000
_BREAKAWAY_OK: Final = 0x800
_SET_QUOTA_AND_TERMINATE: Final = 0x101

_inherited: Final[dict[int, socket.socket]] = {}
"""The sockets from the parent, by the parent's descriptors."""


# -- in the parent --------------------------------------------------------------------------------------------------------


class GroupLeader(subprocess.Popen[bytes]):
    """A child that calls `watch_parent`. Ctrl-C does not reach it."""

    def __init__(
        self,
        command: Sequence[str | Path],
        environment: Mapping[str, str],
        descriptors: Sequence[int] = (),
        **options: Any,  # noqa: ANN401 -- those of `Popen`
    ) -> None:
        python, *arguments = command
        if sys.prefix != sys.base_prefix:
            # A virtualenv's python.exe only launches the real one, which has another pid. `multiprocessing` skips it too.
            environment = {**environment, "__PYVENV_LAUNCHER__": str(python)}
            require(PYTHON, sys, "_base_executable")
            python = sys._base_executable  # type: ignore[attr-defined]  # noqa: SLF001 -- see above
        reading, writing = os.pipe()
        with os.fdopen(reading, "rb"), contextlib.ExitStack() as resources:
            self._signals = resources.enter_context(os.fdopen(writing, "wb", buffering=0))
            handle = msvcrt.get_osfhandle(reading)
            os.set_handle_inheritable(handle, True)
            super().__init__(
                [python, *arguments],
                env={**environment, _PIPE: str(handle)},
                startupinfo=subprocess.STARTUPINFO(lpAttributeList={"handle_list": [handle]}),
                creationflags=subprocess.CREATE_NEW_PROCESS_GROUP,
                **options,
            )
            resources.enter_context(_in_job(self.pid))
            self._signals.write(_encode_sockets(descriptors, self.pid))  # only now can the child start others
            self.kill_group = weakref.finalize(self, resources.pop_all().close)
            self.kill_group.atexit = False  # other exit handlers still stop the child in order

    def send_signal(self, sig: int) -> None:
        """Send a signal, unless the child has exited."""
        if sig == SIGKILL:
            self.kill()
        elif self.poll() is None:
            with contextlib.suppress(OSError):  # it has just exited
                self._signals.write(bytes([sig]))

    def terminate(self) -> None:
        """Ask the child to stop. `Popen.terminate` would kill it."""
        self.send_signal(signal.SIGTERM)


@contextlib.contextmanager
def _in_job(pid: int) -> Iterator[None]:
    """Kill a process and its descendants when the block or this process ends."""
    with contextlib.ExitStack() as handles:
        job = kernel32.CreateJobObject(None, None)
        handles.callback(kernel32.CloseHandle, job)
        limits = kernel32.JobLimits()
        limits.basic.flags = _KILL_ON_JOB_CLOSE | _BREAKAWAY_OK
        kernel32.SetInformationJobObject(job, _EXTENDED_LIMITS, byref(limits), sizeof(limits))
        process = kernel32.OpenProcess(_SET_QUOTA_AND_TERMINATE, False, pid)
        handles.callback(kernel32.CloseHandle, process)
        kernel32.AssignProcessToJobObject(job, process)
        yield


def start_child(
    command: Sequence[str | Path],
    environment: Mapping[str, str],
    *,
    stdout: int | IO[bytes],
    stderr: int | IO[bytes],
    **_posix_only: object,
) -> subprocess.Popen[bytes]:
    """Without a fork, nothing can be prepared in the child. An orphan is always killed."""
    return GroupLeader(command, environment, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, bufsize=0)


def wait_readable(pipe: int, timeout: float) -> bool:
    """`select` takes only sockets."""
    deadline, available = time.monotonic() + timeout, DWORD()
    while True:
        try:
            kernel32.PeekNamedPipe(msvcrt.get_osfhandle(pipe), None, 0, None, byref(available), None)
        except BrokenPipeError:
            return True
        if available.value or time.monotonic() >= deadline:
            return available.value > 0
        time.sleep(_POLL_S)


async def start_group(
    command: Sequence[str], environment: Mapping[str, str], directory: Path | None, descriptors: Sequence[int]
) -> GroupLeader:
    """A child with a list of handles inherits redirected output only if that is named too."""
    return GroupLeader(command, environment, descriptors, cwd=directory, stdout=sys.stdout, stderr=sys.stderr)


async def wait_for_group(leader: GroupLeader) -> int:
    """The job object is the group."""
    while (code := leader.poll()) is None:  # noqa: ASYNC110 -- a selector loop cannot wait for a process
        await asyncio.sleep(_POLL_S)
    leader.kill_group()
    return code


def remember_terminal() -> Callable[[], None]:
    """The shells of Windows set the console's modes again at each prompt."""
    return lambda: None


# -- in the child ---------------------------------------------------------------------------------------------------------


def watch_parent() -> None:
    """In a `GroupLeader`, take the sockets, and from now on raise the signals that the parent sends."""
    handle = os.environ.pop(_PIPE, "")
    if not handle.isdecimal():
        return
    os.set_handle_inheritable(int(handle), False)
    pipe = os.fdopen(msvcrt.open_osfhandle(int(handle), os.O_RDONLY), "rb", buffering=0)
    line = pipe.readline()
    if not line:  # the parent has ended before it made the job
        raise SystemExit(0)
    _inherited.update(_decode_sockets(line))

    def follow() -> None:
        while received := pipe.read(1):
            if received[0] == SIGQUIT:
                faulthandler.dump_traceback()
            else:
                signal.raise_signal(received[0])

    threading.Thread(target=follow, name="synod-parent", daemon=True).start()


def inherited_socket(number: int) -> socket.socket:
    """The socket has another descriptor in this process."""
    return _inherited.pop(number)


def inherited_channel(number: int) -> int:
    """A channel is a socket pair."""
    return inherited_socket(number).detach()


def dump_stacks_on_sigquit() -> None:
    """`watch_parent` does that, unless C code holds the interpreter lock."""


def parent_signaler() -> Callable[[int], None] | None:
    """Signals go only from the parent to the child."""
    return None


# -- between them ---------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def _borrowed(descriptor: int) -> Iterator[socket.socket]:
    """Yield a non-blocking socket for a descriptor, which stays open."""
    sock = socket.socket(fileno=descriptor)
    try:
        sock.setblocking(False)
        yield sock
    finally:
        sock.detach()


def _encode_sockets(descriptors: Sequence[int], pid: int) -> bytes:
    shared = {}
    for descriptor in descriptors:
        with _borrowed(descriptor) as sock:
            shared[descriptor] = base64.b64encode(sock.share(pid)).decode()
    return json.dumps(shared).encode() + b"\n"


def _decode_sockets(line: bytes) -> dict[int, socket.socket]:
    sockets = {int(number): socket.fromshare(base64.b64decode(text)) for number, text in json.loads(line).items()}
    for sock in sockets.values():
        sock.set_inheritable(False)
    return sockets


def open_channel() -> tuple[int, int]:
    """Return a pair of sockets, which can be non-blocking."""
    reading, writing = socket.socketpair()
    return reading.detach(), writing.detach()


def read_channel(channel: int, size: int) -> bytes:
    """Windows resets the connections of a process that ends."""
    with contextlib.suppress(ConnectionError), _borrowed(channel) as sock:
        return sock.recv(size)
    return b""


def write_channel(channel: int, message: bytes) -> None:
    """`os.write` does not take sockets."""
    with _borrowed(channel) as sock:
        sock.send(message)


close_channel: Final = socket.close


async def connect_reader(sock: socket.socket, protocol: asyncio.Protocol) -> asyncio.BaseTransport:
    """A socket pair is a TCP connection."""
    transport, _ = await asyncio.get_running_loop().create_connection(lambda: protocol, sock=sock)
    return transport


def send_sockets(pipe: socket.socket, sockets: Sequence[socket.socket], pid: int) -> None:
    """Windows copies a socket for one particular process."""
    pipe.settimeout(_TRANSFER_S)
    pipe.sendall(_encode_sockets([sock.fileno() for sock in sockets], pid))


def receive_sockets(pipe: socket.socket, _count_max: int) -> list[socket.socket]:
    """The line may arrive in parts."""
    pipe.settimeout(_TRANSFER_S)
    with pipe.makefile("rb") as stream:
        line = stream.readline()
    return list(_decode_sockets(line).values()) if line.endswith(b"\n") else []

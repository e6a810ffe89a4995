"""The guard process, which kills the command of `synod lock` when `synod lock` itself cannot, and the command's process tree.

One guard runs alongside every such command, in a separate session. It reads from a pipe whose write end only `synod lock` holds.
Each line contains the command's process group and its deadline: `GROUP MICROSECONDS`, on the clock that includes suspend. The
guard kills the command when the deadline passes (`synod lock` was paused for too long) or when the pipe closes (`synod lock` was
killed). After the command has exited, `synod lock` kills the guard.

This file runs as a script and imports nothing from synod, which would cost a tenth of a second and several MiB.
"""

import os
import select
import signal
import sys
import time

MARKS = "SYNOD_LOCK_RUNS"
"""The environment variable with the ids of the runs of `synod lock` around a process, joined by colons."""

PAUSE_S = 0.02
"""Interval between checks of whether killed processes have ended."""

KILL_S = 10.0
"""Maximum time for which the guard kills: a process of another user never ends by it."""

_BOOT_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""The same clock as that of `synod.runtime.platform.boot_time_ns`, which this script cannot import."""


class ProcessTree:
    """A command and all processes that it has started.

    `timeout`, shells with job control, and daemons move into their own process groups or sessions. A process therefore belongs to
    the tree if it is in the command's group, if it has inherited the run's id in its environment, or if its parent belongs to the
    tree. Without `/proc`, as on macOS, only the command's process group can be stopped.

    Args:
        group: the command's process group.
        run: the id of this run of `synod lock`.
    """

    def __init__(self, group: int, run: str) -> None:
        self.group = group
        self._run = run.encode()

    def signal_group(self, number: int) -> bool:
        """Send a signal to the process group; return whether the group still has a process."""
        try:
            os.killpg(self.group, number)
        except ProcessLookupError:
            return False
        except PermissionError:  # there are only processes of other users
            return True
        return True

    def signal(self, number: int, *, with_group: bool = True) -> None:
        """Send a signal to all processes, or to those outside the process group only."""
        if with_group:
            self.signal_group(number)
        for pid, (group, is_running) in self._find().items():
            if group != self.group and is_running:
                try:
                    os.kill(pid, number)
                except ProcessLookupError, PermissionError:
                    continue

    def are_running(self) -> bool:
        """Whether there is a process that has not ended.

        A process that has ended stays in its group as a zombie until its parent collects it. In a container, the parent of
        orphans is process 1, which may be `synod lock` or another process that never collects them.
        """
        has_group = self.signal_group(0)
        if has_group and not os.access("/proc/1/stat", os.R_OK):  # no /proc, or it hides the processes of other users
            return True
        found = self._find()
        if has_group and not any(group == self.group for group, _ in found.values()):
            return self.signal_group(0)
        # A process may start another one and end while /proc is read: so only the same zombies twice mean the end.
        return any(is_running for _, is_running in found.values()) or self._find() != found

    def are_beyond_reach(self) -> bool:
        """Whether the process group has processes, and this user may signal none of them."""
        try:
            os.killpg(self.group, 0)
        except ProcessLookupError:
            return False
        except PermissionError:
            return True
        return False

    def _find(self) -> dict[int, tuple[int, bool]]:
        """Return the process group of each process by its id, and whether the process still runs."""
        groups: dict[int, tuple[int, bool]] = {}
        children: dict[int, list[int]] = {}
        found: list[int] = []
        try:
            names = os.listdir("/proc")  # noqa: PTH208 -- as in `_read`
        except OSError:
            return {}
        for name in names:
            if name.isdigit():
                try:
                    # The name in parentheses may contain anything.
                    fields = _read(f"/proc/{name}/stat").rpartition(b")")[2].split()
                except OSError:  # the process is gone
                    continue
                pid, group, threads = int(name), int(fields[2]), int(fields[17])
                # The first thread may end before others.
                groups[pid] = group, fields[0] not in (b"Z", b"X") or threads > 1
                children.setdefault(int(fields[1]), []).append(pid)
                if group == self.group or self._has_mark(name):
                    found.append(pid)
        started: dict[int, tuple[int, bool]] = {}
        while found:
            pid = found.pop()
            if pid not in started:
                started[pid] = groups[pid]
                found += children.get(pid, [])
        return started

    def _has_mark(self, name: str) -> bool:
        try:
            return self._run in _read(f"/proc/{name}/environ")
        except OSError:  # a process of another user, or one that is gone
            return False


def _read(path: str) -> bytes:
    with open(path, "rb", buffering=0) as file:  # noqa: PTH123 -- importing pathlib takes longer than the rest
        return file.read()


def guard(pipe: int, run: str) -> None:
    """Enforce the deadlines that come from the pipe, until it ends."""
    group, until, unread = 0, 0, b""
    while True:
        left = (until - time.clock_gettime_ns(_BOOT_CLOCK) // 1000) / 1_000_000
        if group and left <= 0:
            break
        if not select.select([pipe], [], [], left if group else None)[0]:
            continue
        data = os.read(pipe, 65_536)
        if not data:
            break
        *lines, unread = (unread + data).split(b"\n")
        if lines:
            group, until = map(int, lines[-1].split())
    if group:
        _kill(ProcessTree(group, run))


def _kill(started: ProcessTree) -> None:
    """Kill the processes, and any that they start while they are being killed."""
    until = time.monotonic() + KILL_S
    started.signal(signal.SIGKILL)
    while started.are_running() and time.monotonic() < until:
        time.sleep(PAUSE_S)  # between two looks: these processes are no children of this one
        started.signal(signal.SIGKILL)


if __name__ == "__main__":
    # Another `synod lock` around this one ends with TERM whatever runs below it; the guard must outlive the command.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, signal.SIG_IGN)
    guard(int(sys.argv[1]), sys.argv[2])

"""The memory limit of this process's container or systemd unit, and the kernel's kills for lack of memory.

Linux keeps both in cgroups. A process is in one group, and the limit of every group above that one applies too. A container
usually sees only its own part of that tree, so the mount table says where a group's files are.

    what        cgroup v1                           cgroup v2
    ----------  ----------------------------------  -----------------------------------
    the limit   memory.stat, with those above it    memory.max, or memory.high if lower
    its use     memory.stat                         memory.stat
    the kills   memory.oom_control                  memory.events

At `memory.high` (systemd's `MemoryHigh=`), the kernel kills nothing, but stalls the processes, which then miss their heartbeats.

Nothing here raises. On other systems, and if the files cannot be read, there is no limit and no kill.
"""

import contextlib
import os
import re
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

PROC: Final = Path("/proc")

LOW_SHARE: Final = 0.8
"""The share of a limit from which memory is low. The alert `SynodMemoryLow` has the same number."""

_USED_V1: Final = ("total_rss", "total_shmem")
_USED_V2: Final = ("anon", "shmem", "kernel_stack", "pagetables", "percpu", "slab_unreclaimable", "sock")
"""What the kernel cannot free without swap. `shmem` includes the files of a tmpfs. Version 1 does not tell the kernel's own
memory from its cache of file names, which can fill a limit harmlessly."""

_KILLING_LIMIT: Final = "memory.max"
_STALLING_LIMIT: Final = "memory.high"

_UNLIMITED_V1: Final = 1 << 62
"""Version 1 shows the absence of a limit as a number just below 2**63, which depends on the page size."""

_SIGKILL: Final = 9
"""Windows has no `signal.SIGKILL`."""


class Memory(NamedTuple):
    """A limit, and what all processes under that limit use. The page cache does not count, because the kernel frees it."""

    used_bytes: int
    limit_bytes: int

    @property
    def share(self) -> float:
        """The part of the limit that is in use."""
        return self.used_bytes / max(self.limit_bytes, 1)

    @property
    def is_low(self) -> bool:
        """Whether an operator should raise the limit now."""
        return self.share >= LOW_SHARE

    def after(self, growth_bytes: int) -> Memory:
        """Return the memory once the processes use so much more."""
        return Memory(self.used_bytes + growth_bytes, self.limit_bytes)


def limited_memory(growth_bytes: int = 0) -> Memory | None:
    """Return the limit that is the fullest once this process has grown by so much, with its present use; None without a limit."""
    return _fullest((_KILLING_LIMIT, _STALLING_LIMIT), growth_bytes)


def _fullest(files_v2: Sequence[str], growth_bytes: int = 0) -> Memory | None:
    is_v1, groups = _own_groups()
    limits = _limits_v1(groups) if is_v1 else _limits_v2(groups, files_v2)
    return max(limits, key=lambda memory: memory.after(growth_bytes).share, default=None)


class OomWatch:
    """Tells whether the kernel has killed a child process for lack of memory. Create the watch before the child starts.

    Such a kill is an ordinary SIGKILL. The kernel counts these kills for each cgroup, but names the victim only in its own
    log, which needs privileges. So a child counts as the victim if the count has risen since the child was last seen alive.
    """

    def __init__(self) -> None:
        is_v1, groups = _own_groups()
        files = (group / ("memory.oom_control" if is_v1 else "memory.events") for group in groups)
        self._counter = next((file for file in files if "oom_kill" in _numbers(file)), None)
        self._kills = self._count()

    def note_alive(self, pid: int) -> None:
        """Forget the kills that the child has survived. Call this regularly while the child runs."""
        kills = self._count()
        if kills > self._kills and not _is_dying(pid):
            self._kills = kills

    def explain(self, exit_code: int | None) -> str:
        """Return the cause and the cure if the child was killed for lack of memory, or else an empty string.

        Call this as soon as the child has exited, because a later kill of another process would count too.
        """
        if exit_code != -_SIGKILL or self._count() <= self._kills:
            return ""
        memory = _fullest([_KILLING_LIMIT])  # the limit of a pod is invisible in its containers
        limit = "" if memory is None else f" ({memory.limit_bytes >> 20} MiB)"
        return (
            f"The kernel killed it for lack of memory. Raise the memory limit of its container or systemd unit{limit}, "
            "or add memory to the machine"
        )

    def _count(self) -> int:
        return 0 if self._counter is None else _numbers(self._counter).get("oom_kill", 0)


def _is_dying(pid: int) -> bool:
    """A large process takes a while to exit. Its SIGKILL stays pending until its parent has collected the exit code."""
    pending = re.search(r"(?m)^ShdPnd:\s*([0-9a-f]+)$", _text(PROC / str(pid) / "status"))
    return pending is None or bool(int(pending[1], 16) & (1 << (_SIGKILL - 1)))


def _limits_v1(groups: list[Path]) -> Iterator[Memory]:
    for group in groups:
        if os.path.exists(group / "release_agent"):  # noqa: PTH110 -- `Path.exists` can raise
            return  # the machine's root group has no limit, and its statistics can take long to read
        stat = _numbers(group / "memory.stat")
        limit = stat.get("hierarchical_memory_limit", _UNLIMITED_V1)
        if limit >= _UNLIMITED_V1:
            return
        yield Memory(sum(stat.get(name, 0) for name in _USED_V1), limit)


def _limits_v2(groups: list[Path], files: Sequence[str]) -> Iterator[Memory]:
    for group in groups:
        texts = [_text(group / file).strip() for file in files]
        limits = [int(text) for text in texts if text.isdecimal()]
        if limits and (stat := _numbers(group / "memory.stat")):
            yield Memory(sum(stat.get(name, 0) for name in _USED_V2), min(limits))


def _own_groups() -> tuple[bool, list[Path]]:
    """Return whether version 1 controls the memory, and the directories of this process's group and of those above it."""
    memberships = _text(PROC / "self/cgroup")
    in_v1 = re.search(r"(?m)^\d+:(?:[^:\n]*,)?memory(?:,[^:\n]*)?:(/.*)$", memberships)
    membership = in_v1 or re.search(r"(?m)^0::(/.*)$", memberships)
    if membership is None:
        return False, []
    is_v1, own = in_v1 is not None, PurePosixPath(membership[1])
    with contextlib.suppress(OSError):
        for root, directory in _mounts(PROC, is_v1=is_v1):
            if own.is_relative_to(root) and ".." not in (below := own.relative_to(root)).parts:
                return is_v1, [directory / group for group in (below, *below.parents)]
    return is_v1, []


@cache
def _mounts(proc: Path, *, is_v1: bool) -> list[tuple[str, Path]]:
    """Return the top group and the directory of each mount, the latest first. The table is cached, since it can be long."""
    kind = r"cgroup \S+ (?:\S*,)?memory(?:,\S*)?" if is_v1 else r"cgroup2 .*"
    table = os.fsdecode((proc / "self/mountinfo").read_bytes())
    found = re.findall(rf"(?m)^\d+ \d+ \S+ (\S+) (\S+) .* - {kind}$", table)
    return [(_unescaped(root), Path(_unescaped(directory))) for root, directory in reversed(found)]


def _unescaped(field: str) -> str:
    """The mount table has octal escapes for spaces, and for the backslashes in the names of systemd's units."""
    return re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), field)


def _numbers(path: Path) -> dict[str, int]:
    return {name: int(number) for name, number in re.findall(r"(?m)^(\w+) (\d+)$", _text(path))}


def _text(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""

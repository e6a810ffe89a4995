"""Imitated cgroup files in a temporary folder. Their formats are those of Linux 6.1 for version 2, and of Linux 7.3 for version 1."""

import os
import signal
from pathlib import Path

MIB = 1 << 20
UNLIMITED_V1 = 9223372036854771712


class Cgroups:
    """A folder for `synod.runtime.memory.PROC`, with one mounted hierarchy.

    Args:
        directory: holds the files.
        version: of the cgroups.
        own: the group of the process, as `/proc/self/cgroup` names it.
        top: the group at the top of the mount.
        controllers: those that share the hierarchy, in version 1.
    """

    def __init__(
        self, directory: Path, version: int = 2, *, own: str = "/", top: str = "/", controllers: str = "memory"
    ) -> None:
        self.proc, self.mount, self._version = directory / "proc", directory / "c group", version
        (self.proc / "self").mkdir(parents=True)
        mounts = ["22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw"]
        if version == 1:
            memberships = f"9:name=systemd:/\n4:{controllers}:{own}\n1:cpu:/\n0::/\n"
            mounts.append(f"40 22 0:36 {_escaped(top)} {_escaped(self.mount)} rw - cgroup cgroup rw,{controllers}")
            mounts.append(f"41 22 0:37 / {_escaped(directory / 'cpu')} rw - cgroup cgroup rw,cpu")
            mounts.append(f"46 22 0:42 / {_escaped(directory / 'unified')} rw - cgroup2 cgroup2 rw")
        else:
            memberships = f"0::{own}\n"
            mounts.append(f"25 22 0:22 {_escaped(top)} {_escaped(self.mount)} rw shared:9 - cgroup2 cgroup2 rw")
        (self.proc / "self/cgroup").write_text(memberships)
        (self.proc / "self/mountinfo").write_text("\n".join(mounts) + "\n")
        self.kills = 0
        self.set_kills(0)

    def set(self, group: str = "", *, limit: int | None, anon: int = 0, shmem: int = 0, cache: int = 0) -> None:
        """Write a group below the mount, in MiB. In version 1, `limit` is the lowest of the group and those above it."""
        anon, shmem, cache = anon * MIB, shmem * MIB, cache * MIB
        if self._version == 1:
            stat = {"cache": 0, "rss": 0, "shmem": 0, "total_cache": cache + shmem, "total_rss": anon}
            stat |= {"total_rss_huge": anon, "total_shmem": shmem, "total_inactive_file": cache}
            stat["hierarchical_memory_limit"] = UNLIMITED_V1 if limit is None else limit * MIB
        else:
            stat = {"anon": anon, "file": cache + shmem, "kernel": cache, "shmem": shmem, "anon_thp": anon}
            stat |= {"inactive_file": cache, "slab_reclaimable": cache, "slab_unreclaimable": 0, "slab": cache}
            self._write(group, "memory.max", "max\n" if limit is None else f"{limit * MIB}\n")
        self._write(group, "memory.stat", "".join(f"{name} {number}\n" for name, number in stat.items()))

    def set_high(self, limit: int | None, group: str = "") -> None:
        """Write the limit in MiB at which version 2 stalls a group's processes."""
        self._write(group, "memory.high", "max\n" if limit is None else f"{limit * MIB}\n")

    def set_kills(self, kills: int, group: str = "") -> None:
        """Write the number of a group's processes that the kernel has killed."""
        self.kills = kills
        if self._version == 1:
            self._write(group, "memory.oom_control", f"oom_kill_disable 0\nunder_oom 0\noom_kill {kills}\n")
        else:
            self._write(group, "memory.events", f"low 0\nhigh 0\nmax 35\noom 0\noom_kill {kills}\noom_group_kill 0\n")

    def show(self, pid: int, *, is_dying: bool = False) -> None:
        """Write the status of a process. A process without one counts as dying."""
        (self.proc / str(pid)).mkdir(exist_ok=True)
        pending = 0x100 if is_dying else 0x4000
        (self.proc / f"{pid}/status").write_text(f"Name:\tpython\nSigPnd:\t{0:016x}\nShdPnd:\t{pending:016x}\n")

    def kill(self, pid: int) -> None:
        """Kill a process as the kernel does when memory has run out."""
        self.set_kills(self.kills + 1)
        os.kill(pid, signal.SIGKILL)

    def environment(self) -> dict[str, str]:
        """Return the variables with which Python processes and their children read these files."""
        (self.proc / "sitecustomize.py").write_text(
            f"import pathlib, synod.runtime.memory\nsynod.runtime.memory.PROC = pathlib.Path({str(self.proc)!r})\n"
        )
        return {"PYTHONPATH": os.pathsep.join(filter(None, [str(self.proc), os.environ.get("PYTHONPATH")]))}

    def _write(self, group: str, name: str, text: str) -> None:
        """Like the kernel's files, these never appear half written."""
        directory = self.mount / group
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "new").write_text(text)
        (directory / "new").replace(directory / name)


def _escaped(path: Path | str) -> str:
    return str(path).replace("\\", r"\134").replace(" ", r"\040")

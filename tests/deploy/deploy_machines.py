"""Machines and containers for tests: podman in its own namespaces, with a network between the containers.

`make machines` prepares a small Debian with systemd, and the wheels that synod needs. Everything else is in temporary
file systems inside the namespaces, which disappear when their first process ends.
"""

import itertools
import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

from _waiting import wait_for

ROOT = Path(__file__).parents[2]
PARTS = ROOT / ".machines"
COMMAND_S = 240.0
"""Longest time for one command; building an image takes longest."""

NETWORK = "10.77.0"
ULIMITS = ("--ulimit=nofile=4096:4096", "--ulimit=nproc=4096:4096")
"""Limits of open files and processes: podman's defaults need CAP_SYS_RESOURCE."""

SETUP = f"""
set -e
umount /sys/fs/cgroup/unified 2>/dev/null || true  # crun refuses a machine that has both kinds of cgroups
for place in /var/lib/containers /run/containers /run/crun /run/libpod /run/netns /var/lib/cni /etc/cni/net.d; do
  mkdir -p $place
  mount -t tmpfs tmpfs $place
done
mount --bind "$1" /etc/hosts
ip link set lo up
podman network create --subnet {NETWORK}.0/24 --disable-dns lan >/dev/null
echo ready
exec cat
"""


class Machines:
    """Containers that reach each other by name, and programs of this machine in the same network.

    Args:
        directory: for its files.
        names: of all containers that will run.
    """

    def __init__(self, directory: Path, names: Sequence[str]) -> None:
        self.addresses = {name: f"{NETWORK}.{number}" for number, name in enumerate(names, 10)}
        self._numbers = itertools.count(1)
        hosts = directory / "hosts"
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for name, address in self.addresses.items())]
        hosts.write_text("\n".join(lines) + "\n")
        spaces = ("--mount", "--net", "--pid", "--fork", "--mount-proc", "--kill-child")
        self._first = subprocess.Popen(
            ["unshare", *spaces, "sh", "-c", SETUP, "sh", str(hosts)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self._first.stdout is not None
        assert self._first.stdout.readline() == "ready\n", "podman cannot be used here"
        self._inside = Path(f"/proc/{self._first.pid}/task/{self._first.pid}/children").read_text().split()[0]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        assert self._first.stdin is not None
        self._first.stdin.close()  # ends the first process, and the kernel then ends all others
        self._first.wait()
        assert self._first.stdout is not None
        self._first.stdout.close()

    def here(
        self, *command: object, check: bool = True, cwd: Path = ROOT, environment: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a program of this machine in the network of the containers."""
        enter = ("nsenter", f"--target={self._inside}", "--mount", "--net", "--pid")
        done = subprocess.run(
            [*enter, "sh", "-c", 'cd "$0" && exec "$@"', cwd, *map(str, command)],
            capture_output=True,
            text=True,
            timeout=COMMAND_S,
            env={**os.environ, **(environment or {})},
            check=False,
        )
        assert not check or done.returncode == 0, f"{command}: {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done

    def build(self) -> None:
        """Build the images: `machine`, a Debian with systemd, and `synod`, with the steps of deploy/Containerfile."""
        self.here("podman", "import", "--quiet", PARTS / "debian.tar", "machine")
        (PARTS / "pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
        self.here(
            *(
                "podman",
                "build",
                *ULIMITS,
                "--quiet",
                "--layers=false",
                "--network=none",
                "--build-arg=BASE=localhost/machine",
                "--build-arg=SYNOD_COMPILE=0",  # there is no network to install a compiler from
            ),
            *(f"--volume={PARTS / 'wheels'}:/wheels:ro", f"--volume={PARTS / 'pip.conf'}:/etc/pip.conf:ro"),
            *("--file", ROOT / "deploy" / "Containerfile", "--tag=synod", ROOT),
        )

    def start(self, name: str, image: str, *options: str, command: Sequence[str] = ()) -> None:
        """Run a container in the background; its name is its host name."""
        self.here(
            *("podman", "run", "--detach", f"--name={name}", f"--hostname={name.partition('.')[0]}"),
            *("--network=lan", f"--ip={self.addresses[name]}", *ULIMITS, *options, image, *command),
        )

    def start_machine(self, name: str) -> None:
        """Start a machine with systemd and synod in /opt/synod, and wait until it has booted."""
        self.start(name, "synod", "--privileged", "--systemd=always", "--user=0", "--entrypoint=/sbin/init")
        wait_for(lambda: self.on(name, "systemctl", "is-system-running", check=False).stdout == "running\n", "systemd")
        self.on(name, "mount", "--make-rshared", "/")  # as systemd does outside containers; credentials need it

    def on(
        self, name: str, *command: object, check: bool = True, environment: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a command on a machine, or in a container."""
        variables = [f"--env={key}={value}" for key, value in (environment or {}).items()]
        return self.here("podman", "exec", *variables, name, *command, check=check)

    def copy(self, path: Path, name: str, target: str) -> None:
        """Copy files between machines, as `scp` does."""
        self.here("podman", "cp", path, f"{name}:{target}")

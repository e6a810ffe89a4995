"""Records what a power failure would leave of a directory, before each file operation of this process.

A file system may keep more than was synced, so each moment yields three states: only what was synced, all names with only the
synced content, and everything, which is also what a kill leaves.
"""

import contextlib
import os
import shutil
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from synod.runtime import platform

State = dict[str, tuple[int, bytes | None]]
"""The mode and the content of each path. A directory has no content, and comes before its files."""


class Node(NamedTuple):
    inode: int
    mode: int


class CrashPoints:
    """The states of a directory. What it holds at the start counts as synced.

    Attributes:
        states: each different state that a crash could have left.
    """

    def __init__(self, root: Path) -> None:
        self.states: list[State] = []
        self._root = root
        self._open: dict[int, int] = {}  # keeps the numbers of deleted inodes from being used again
        self._synced_names, self._synced_data = self._read()

    @contextlib.contextmanager
    def recording(self) -> Iterator[CrashPoints]:
        """Record the states before each operation of the body, and after the last one."""
        with pytest.MonkeyPatch.context() as patch:
            for name in ("replace", "rename", "unlink", "mkdir", "rmdir"):
                patch.setattr(os, name, self._after_recording(getattr(os, name)))
            for name in ("sync_file", "sync_data"):
                patch.setattr(platform, name, lambda fd: self._sync(os.fstat(fd).st_ino))
            patch.setattr(platform, "sync_directory", lambda path: self._sync(Path(path).stat().st_ino))
            try:
                yield self
                self._record()
            finally:
                for fd in self._open.values():
                    os.close(fd)

    def synced(self) -> State:
        """Return the least that a power failure would leave now."""
        return self._state(self._synced_names, self._synced_data)

    def restore(self, state: State) -> None:
        """Let the directory hold a state."""
        shutil.rmtree(self._root)
        self._root.mkdir()
        for name, (mode, content) in state.items():
            path = self._root / name
            if content is None:
                path.mkdir()
            else:
                path.write_bytes(content)
            path.chmod(mode)

    def _after_recording(self, operation: Callable[..., None]) -> Callable[..., None]:
        def recorded(*arguments: object, **options: object) -> None:
            self._record()
            operation(*arguments, **options)

        return recorded

    def _sync(self, inode: int) -> None:
        self._record()
        names, data = self._read()
        if inode in names:
            self._synced_names[inode] = names[inode]
        if inode in data:
            self._synced_data[inode] = data[inode]

    def _record(self) -> None:
        names, data = self._read()
        for state in (self.synced(), self._state(names, self._synced_data), self._state(names, data)):
            if state not in self.states:
                self.states.append(state)

    def _read(self) -> tuple[dict[int, dict[str, Node]], dict[int, bytes]]:
        """Return the entries of each directory and the content of each file, by inode."""
        names, data = {}, {}
        for path in (self._root, *self._root.rglob("*")):
            inode = path.stat().st_ino
            if inode not in self._open:
                self._open[inode] = os.open(path, os.O_RDONLY)
            if path.is_dir():
                names[inode] = {child.name: Node(child.stat().st_ino, child.stat().st_mode) for child in path.iterdir()}
            else:
                data[inode] = path.read_bytes()
        return names, data

    def _state(self, names: dict[int, dict[str, Node]], data: dict[int, bytes]) -> State:
        state: State = {}

        def add(prefix: str, directory: int) -> None:
            for name, node in names.get(directory, {}).items():
                is_directory = stat.S_ISDIR(node.mode)
                state[prefix + name] = stat.S_IMODE(node.mode), None if is_directory else data.get(node.inode, b"")
                if is_directory:
                    add(f"{prefix}{name}/", node.inode)

        add("", self._root.stat().st_ino)
        return state


@contextlib.contextmanager
def all_durable(root: Path) -> Iterator[CrashPoints]:
    """Record the crash points of the body, and check that a power failure after it would undo none of its changes."""
    with CrashPoints(root).recording() as points:
        yield points
    with CrashPoints(root).recording() as present:
        assert _contents(points.synced()) == _contents(present.synced())


def _contents(state: State) -> dict[str, bytes | None]:
    return {name: content for name, (_, content) in state.items()}

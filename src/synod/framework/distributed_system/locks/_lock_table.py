"""What `system.locks` returns: the holders of a namespace's locks, read from their queues in the cell."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from synod.base import BadArguments, NoNode
from synod.client import Cell
from synod.framework.distributed_system.nodes import text_table
from synod.framework.key_locks import LOCKS, Key, key_bytes, key_name, key_text, queue_of

from ._locks import Locks

_READS_MAX: Final = 100  # at one time, so that a listing does not crowd out requests


@dataclass(frozen=True, slots=True)
class LockInfo:
    """One locked key at one moment, as `DistributedSystem.locks` shows it.

    Attributes:
        key: The key as text. Another system's key is abbreviated if its percent-encoding exceeds 200 characters.
        holder: The thread or task, with its process and host. For a client that states none, its session.
        fencing_token: The holder's token.
        waiting: How many callers wait in the cell's queue. It is `None` if the cell was not asked.

    Example:
        ```python
        for key, lock in system.locks.items():
            print(key, lock.holder, lock.fencing_token)
        ```
    """

    key: str
    holder: str
    fencing_token: int
    waiting: int | None = None


class LockTable(Mapping[Key, LockInfo]):
    """The locked keys at one moment. `17`, `"17"` and `b"17"` find the same lock."""

    def __init__(self, named: Iterable[tuple[str, LockInfo]]) -> None:
        self._by_name = dict(named)
        self._by_key: dict[Key, LockInfo] = {lock.key: lock for _, lock in sorted(self._by_name.items())}

    def __getitem__(self, key: Key) -> LockInfo:
        with contextlib.suppress(BadArguments, KeyError):
            return self._by_name[key_name(key)]
        return self._by_key[key]

    def __iter__(self) -> Iterator[Key]:
        return iter(self._by_key)

    def __len__(self) -> int:
        return len(self._by_key)

    def __repr__(self) -> str:
        return text_table(self.values(), ("key", "holder", "fencing_token", "waiting")) or "no locks"


class AwaitableLockTable(LockTable):
    """The locks that one asyncio system holds. Awaiting it returns those of all processes."""

    def __init__(self, locks: Locks, read: Callable[[], Awaitable[LockTable]]) -> None:
        super().__init__(own_locks(locks))
        self._read = read

    def __await__(self) -> Generator[Any, None, LockTable]:
        return self._read().__await__()

    def __repr__(self) -> str:
        return f"{super().__repr__()}\n(this system only; `await system.locks` includes other processes)"


def own_locks(locks: Locks) -> Iterator[tuple[str, LockInfo]]:
    """Yield the locks that this system holds, each with the name of its znode."""
    for lock in locks.held():
        key = key_bytes(lock.key).decode(errors="surrogateescape")
        yield key_name(lock.key), LockInfo(key, lock.holder, lock.fencing_token)


async def read_locks(cell: Cell, namespace: str, locks: Locks) -> LockTable:
    """Read the locks of all clients. Each key is read separately, so the result is not an atomic snapshot."""
    root, own = f"{LOCKS}/{key_name(namespace)}", dict(own_locks(locks))
    found = {}

    async def read(name: str) -> None:
        with contextlib.suppress(NoNode):  # the empty queue was removed
            queue = await queue_of(cell, f"{root}/{name}")
            while queue and name not in found:
                with contextlib.suppress(NoNode):  # released meanwhile, so the next in the queue holds the lock
                    data, stat = await cell.get(f"{root}/{name}/{queue.pop(0)}")
                    holder = data.decode(errors="replace") or f"session {stat.ephemeral_owner:#x}"
                    key = own[name].key if name in own else key_text(name)
                    found[name] = LockInfo(key, holder, stat.czxid, len(queue))

    await cell.sync()
    with contextlib.suppress(NoNode):
        names = await cell.children(root)
        for start in range(0, len(names), _READS_MAX):
            await asyncio.gather(*map(read, names[start : start + _READS_MAX]))
    return LockTable(found.items())

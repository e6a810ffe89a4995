"""A lock does not wait for the contenders of other libraries, and says so."""

from __future__ import annotations

import uuid

import pytest

from synod.recipes import Lock


@pytest.mark.parametrize("blocking", [True, False])
@pytest.mark.parametrize(
    ("child", "count"),
    [
        *((f"_c_{uuid.UUID(int=1)}-{mark}0000000000", 1) for mark in ("lock-", "latch-", "__WRIT__")),
        (f"_c_{'a' * 32}-lock-0000000000", 1),
        ("lock-0000000000", 1),
        ("x-72057594-0000000000", 1),
        ("leases", 1),
        ("note-0000000000", 0),
        ("block-7", 0),
    ],
)
async def test_a_path_shared_with_curator_is_logged_once(client, local_hosts, caplog, blocking, child, count):
    cell = await client(local_hosts)
    path = f"/{uuid.uuid4()}"
    await cell.ensure_path(f"{path}/{child}")
    for _ in range(2):
        lock = Lock(cell, path)
        assert await lock.acquire(blocking=blocking)
        await lock.release()
    assert caplog.text.count(f"Curator client also uses the lock {path}") == count

"""A lock is refused beside the contenders of other libraries, which would not wait for it."""

import uuid

import pytest

from synod.base import UserError
from synod.recipes import Lock


@pytest.mark.parametrize("blocking", [True, False])
@pytest.mark.parametrize(
    "children",
    [
        *([f"_c_{uuid.UUID(int=1)}-{mark}0000000000"] for mark in ("lock-", "latch-", "__WRIT__")),
        [f"_c_{'a' * 32}-lock-0000000000"],
        ["lock-0000000000"],
        ["x-72057594-0000000000"],
        ["leases", "locks"],
    ],
)
async def test_a_path_shared_with_another_library_is_refused(client, local_hosts, blocking, children):
    cell, path = await client(local_hosts), f"/{uuid.uuid4()}"
    for child in children:
        await cell.ensure_path(f"{path}/{child}")
    lock = Lock(cell, path)
    with pytest.raises(UserError, match=f"another library also uses the lock {path}"):
        await lock.acquire(blocking=blocking)
    for child in children:
        await cell.delete(f"{path}/{child}")
    assert await Lock(await client(local_hosts), path).acquire(timeout=30)


@pytest.mark.parametrize("child", ["leases", "note-0000000000", "block-7", "release-1767225600", "lock-1767225600"])
async def test_other_children_are_no_contenders(client, local_hosts, child):
    cell, path = await client(local_hosts), f"/{uuid.uuid4()}"
    await cell.ensure_path(f"{path}/{child}")
    assert await Lock(cell, path).acquire(blocking=False)

"""The fixture's clock ends the `ttl_s` of a system's keys, whether or not the test has disconnected the clients."""

import pytest

import synod
from synod.testing import CellFixture


@pytest.mark.parametrize("chroot", ["", "/staging"])
def test_the_clock_ends_only_the_lifetimes_that_it_has_passed(synod_cell: CellFixture, chroot: str) -> None:
    client = synod_cell.connect_blocking()
    client.run(client.cell.create("/znode", ttl_ms=60_000))
    with (
        synod.DistributedSystem(["a"], synod_cell.hosts + chroot) as system,
        synod.DistributedSystem(["a"], namespace="other", state_ttl_s=3600) as other,
        system.lock("held"),
    ):
        system.update(["hour", "week", "kept"], lambda *_: (1, 1, 1), ttl_s={"hour": 3600, "week": 7 * 86_400})
        system.write("renewed", 1, ttl_s=3600)
        other.write("by default", 1)
        other.write("own", 1, ttl_s=600)
        synod_cell.clock.advance(minutes=40)
        assert system.read("hour") == 1
        system.write("renewed", 1, ttl_s=3600)
        synod_cell.clock.advance(minutes=40)
        assert (system.keys(), other.keys()) == (["kept", "renewed", "week"], ["by default"])
    assert client.exists("/znode")


@pytest.mark.parametrize("is_everyone_cut", [False, True])
async def test_the_clock_does_not_need_a_connected_client(synod_cell: CellFixture, is_everyone_cut: bool) -> None:
    """The partition outlasts the test, unless the test ends it."""
    async with synod_cell.connect() as cell, synod.AsyncDistributedSystem(["a"], cell) as system:
        await system.write("key", 1, ttl_s=3600)
        changes = system.watch(prefix="key")
        assert await anext(changes) == ("key", 1)
        client = cell if not is_everyone_cut else None
        synod_cell.cut(client, seconds=3600)
        synod_cell.clock.advance(hours=2)
        synod_cell.cut(client)
        assert await anext(changes) == ("key", None)
        assert await system.read("key") is None

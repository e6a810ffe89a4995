"""The compiled build accepts the arguments that the pure build accepts, although mypyc checks types at run time.

These tests are in the quick tier, which `make test-compiled` repeats on the compiled build.
"""

import dataclasses
from array import array
from collections import UserString
from functools import partial

import pytest

import synod
from synod import base, sim, wire
from synod.recipes import Queue

BUFFERS = pytest.mark.parametrize("buffer", [bytearray, memoryview, pytest.param(partial(array, "B"), id="array")])


class Integer:
    """An integer that is no `int`, as those of NumPy are."""

    def __init__(self, value):
        self._value = value

    def __index__(self):
        return self._value


@pytest.fixture
async def cell():
    async with synod.local() as local, local.connect() as client:
        yield client


@BUFFERS
async def test_any_buffer_of_bytes_is_a_value(cell, buffer):
    await cell.create("/a", buffer(b"created"))
    assert (await cell.get("/a"))[0] == b"created"
    await cell.set("/a", buffer(b"set"))
    assert (await cell.get("/a"))[0] == b"set"
    await cell.multi([synod.SetData("/a", buffer(b"\xff")), synod.Create("/b", buffer(b""))])
    assert [(await cell.get(path))[0] for path in ("/a", "/b")] == [b"\xff", b""]

    queue = Queue(cell, "/queue")
    await queue.put(buffer(b"item"))
    assert (await queue.take()).data == b"item"


@pytest.mark.parametrize("value", ["text", 3, [1, 2], array("i", [-1, -1, -1, -1])], ids=repr)
async def test_another_value_is_refused_and_changes_nothing(cell, value):
    """The array's length is a quarter of its size. Its other bytes must not be taken for the request's version."""
    await cell.create("/a", b"kept")
    with pytest.raises(TypeError, match="Nothing was sent"):
        await cell.set("/a", value)
    assert (await cell.get("/a"))[0] == b"kept"


async def test_any_integer_is_a_version(cell):
    await cell.create("/a")
    await cell.set("/a", b"", version=Integer(0))
    with pytest.raises(synod.BadVersion):
        await cell.delete("/a", version=Integer(0))
    await cell.multi([synod.Check("/a", Integer(1)), synod.Delete("/a", Integer(1))])
    assert await cell.exists("/a") is None


def test_records_take_what_stands_for_an_integer_a_boolean_or_a_string():
    assert (
        wire.Create("/a", flags=Integer(5), ttl_ms=Integer(9)).encode() == wire.Create("/a", flags=5, ttl_ms=9).encode()
    )
    assert wire.GetData("/a", watch=1).encode() == wire.GetData("/a", watch=True).encode()
    assert wire.ACL(Integer(1), "digest", UserString("ann")).encode() == wire.ACL(1, "digest", "ann").encode()
    assert wire.pack_strings([UserString("a")]) == wire.pack_strings(["a"])
    with pytest.raises(base.LocalProtocolError):
        wire.pack_int(1.5)


@BUFFERS
def test_any_buffer_of_bytes_is_framed_and_parsed(buffer):
    stream, splitter = wire.framed(buffer(wire.pack_string("café"))), wire.FrameSplitter()
    assert splitter.feed(buffer(stream[:6])) == []
    [frame] = splitter.feed(buffer(stream[6:]))
    assert wire.Reader(buffer(frame)).take_string() == "café"
    assert base.is_change(buffer(b"\xfe"))


def test_an_invariant_takes_any_truth_value():
    base.invariant([1], "the list has items")
    with pytest.raises(base.InvariantViolation):
        base.invariant([], "the list has items")


def test_a_local_cell_takes_a_computed_timeout():
    with synod.local(session_timeout_ms_min=0.5 * 1_000) as cell:
        assert cell.create("/a") == "/a"


def test_a_simulation_takes_a_computed_duration():
    def run(heartbeat):
        plan = dataclasses.replace(sim.Plan.calm(), heartbeat=heartbeat)
        return sim.run(lambda simulation: None, seed=1, seconds=1, plan=plan)

    assert run(0.05 * base.SECOND).trace == run(50_000).trace

"""A client over TLS receives responses of any size, without the large allocation for each record that fragments its heap."""

import asyncio
import os
import tracemalloc

import pytest

from _tls import TlsCell, client_context, user_files
from synod import connect


@pytest.fixture(scope="module")
def cell(tmp_path_factory):
    with TlsCell(tmp_path_factory.mktemp("cell"), 1) as cell:
        yield cell


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request):
    with asyncio.Runner(loop_factory=pytest.importorskip(request.param).new_event_loop) as runner:
        yield runner.run


def client_of(cell, directory):
    return connect(f"localhost:{cell.ports[0]}", tls=client_context(user_files(directory)))


def test_responses_of_any_size_arrive_whole(cell, run, tmp_path):
    values = [os.urandom(size) for size in (0, 1, 16_296, 16_384, 16_385, 300_000, 1_000_000)]

    async def main():
        async with client_of(cell, tmp_path) as client:
            paths = [await client.create("/value-", value, sequential=True) for value in values]
            return await asyncio.gather(*(client.get(path) for path in paths * 3))

    assert [data for data, _ in run(main())] == values * 3


def test_a_small_response_needs_no_large_allocation(cell, run, tmp_path):
    async def main():
        async with client_of(cell, tmp_path) as client:
            await client.exists("/")
            tracemalloc.start()
            try:
                await client.exists("/")
                return tracemalloc.get_traced_memory()[1]
            finally:
                tracemalloc.stop()

    assert run(main()) < 128 << 10

"""Mistakes that would let a program run beside a lock's holder are reported, and their lookalikes keep working."""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

import synod
from synod.base import LocalProtocolError
from synod.client import _lock

REFUSED_RELEASE = "whose acquire() had failed"


@pytest.fixture
def blocking(hosts):
    with synod.BlockingCell(hosts) as cell:
        yield cell


def test_a_timeout_of_minus_one_tries_once_and_warns_once(blocking, root, caplog):
    def acquire(**options):
        return pool.submit(blocking.lock(root).acquire, **options).result()

    _lock._warn_of_minus_one.cache_clear()
    with ThreadPoolExecutor(1) as pool, blocking.lock(root):
        assert (acquire(timeout=-0.25), acquire(timeout=-1, blocking=False)) == (False, False)
        assert "timeout=None" not in caplog.text
        assert (acquire(timeout=-1), acquire(timeout=-1.0)) == (False, False)
    assert caplog.text.count("timeout=None") == 1


def test_a_refused_thread_that_releases_the_holders_lock_is_reported(blocking, root, caplog):
    def work():
        try:
            shared.acquire(timeout=1)
        finally:
            shared.release()

    shared = blocking.lock(root)
    with ThreadPoolExecutor(1) as pool:
        assert shared.acquire()
        assert isinstance(pool.submit(work).exception(), LocalProtocolError)
    assert not shared.held
    assert REFUSED_RELEASE in caplog.text


async def test_a_task_that_was_refused_while_the_holder_waited_is_reported(hosts, root, caplog):
    async with synod.connect(hosts) as cell:
        shared = cell.lock(root)
        holding = asyncio.create_task(shared.acquire())
        await asyncio.sleep(0)  # the task begins
        with pytest.raises(LocalProtocolError):
            await shared.acquire()
        assert await holding
        await shared.release()
    assert REFUSED_RELEASE in caplog.text


def test_the_holder_and_a_later_job_of_a_refused_thread_release_quietly(blocking, root, caplog):
    shared = blocking.lock(root)
    with ThreadPoolExecutor(1) as pool:
        assert shared.acquire()
        refused = pool.submit(shared.acquire)
        assert isinstance(refused.exception(), LocalProtocolError)
        pool.submit(shared.release).result()
    with shared, contextlib.suppress(LocalProtocolError):
        try:
            shared.acquire()
        finally:
            shared.release()
    assert not shared.held
    assert REFUSED_RELEASE not in caplog.text


def test_a_refusal_ends_with_its_acquisition(blocking, root, caplog):
    shared = blocking.lock(root)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(shared.acquire).result()
        with pytest.raises(LocalProtocolError):
            shared.acquire()
        pool.submit(shared.release).result()
    assert shared.acquire()
    shared.release()
    assert REFUSED_RELEASE not in caplog.text

"""The private parts of the standard library behave as synod expects."""

import asyncio
import contextlib
import gc
import signal
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.pool import ThreadPool

import pytest

from server.tls_pair import Pair, at_once
from synod.client.fences._lock_owner import this_caller
from synod.client.locks._lock_blocks import _has_cancellation_pending


@pytest.mark.parametrize("kind", [ThreadPoolExecutor, ThreadPool])
def test_two_jobs_in_a_pool_thread_are_two_callers(kind):
    with kind(1) as pool:
        first, second = pool.map(lambda _: this_caller(), range(2))
    assert first.thread is second.thread
    assert first is not second


@pytest.mark.parametrize("make", [threading.Lock, threading.RLock])
def test_a_signal_handler_that_raises_never_leaves_a_mutex_locked(make):
    """Ctrl-C or a time limit can come between any two steps of `with mutex:`. Python 3.14 fails this test."""

    def interrupt(*_):
        raise TimeoutError

    mutex, previous = make(), signal.signal(signal.SIGVTALRM, interrupt)
    try:
        for _ in range(100):
            with contextlib.suppress(TimeoutError):
                signal.setitimer(signal.ITIMER_VIRTUAL, 0.0001)
                while True:
                    with mutex:
                        pass
            assert not mutex.locked()
    finally:
        signal.signal(signal.SIGVTALRM, previous)


@pytest.mark.parametrize("awaited", ["nothing", "future", "gather"])
async def test_a_pending_cancellation_is_noticed(awaited):
    async def wait():
        await (asyncio.gather(asyncio.Future()) if awaited == "gather" else asyncio.Future())

    task = asyncio.create_task(wait())
    if awaited != "nothing":
        await asyncio.sleep(0)
    assert not _has_cancellation_pending(task)
    task.cancel()
    assert _has_cancellation_pending(task)
    await asyncio.wait([task])


@pytest.mark.parametrize("is_logged", [True, False])
async def test_an_abandoned_task_can_be_kept_out_of_the_log(is_logged):
    reports = []
    asyncio.get_running_loop().set_exception_handler(lambda _, report: reports.append(report["message"]))
    asyncio.create_task(asyncio.Event().wait())._log_destroy_pending = is_logged
    await asyncio.sleep(0)
    gc.collect()
    assert bool(reports) == is_logged


def test_an_event_loop_can_run_a_callback():
    loop, seen = asyncio.new_event_loop(), []
    asyncio._set_running_loop(loop)
    try:
        asyncio.Handle(lambda: seen.append(asyncio._get_running_loop()), (), loop)._run()
    finally:
        asyncio._set_running_loop(None)
        loop.close()
    assert (seen, asyncio._get_running_loop()) == ([loop], None)


class PublicOnly:
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self.inner, name)


@pytest.mark.parametrize("is_gone", [False, True])
async def test_tls_works_with_and_without_the_inner_object(is_gone, tmp_path, monkeypatch):
    wrap = ssl.SSLContext.wrap_bio
    if is_gone:
        monkeypatch.setattr(ssl.SSLContext, "wrap_bio", lambda *args, **options: PublicOnly(wrap(*args, **options)))
    pair = Pair(tmp_path, at_once)
    await pair.greet()
    pair.client.write(b"ping")
    await pair.pass_on()
    pair.server.write(b"pong")
    await pair.pass_on()
    assert (pair.above.data, pair.read()) == (b"ping", b"pong?")


async def test_a_transport_reads_no_more_than_its_max_size():
    class Receiver(asyncio.Protocol):
        def data_received(self, data):
            parts.put_nowait(data)

    ours, theirs = socket.socketpair()
    parts = asyncio.Queue()
    with theirs:
        transport, _ = await asyncio.get_running_loop().create_connection(Receiver, sock=ours)
        transport.max_size = 2
        theirs.sendall(b"abc")
        assert await parts.get() == b"ab"
        transport.close()

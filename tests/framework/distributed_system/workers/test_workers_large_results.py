"""A worker's slots limit the results that it holds for a slow caller, and a frozen caller keeps neither a slot nor a key."""

import asyncio
import contextlib

import pytest

import synod
from _waiting import PATIENCE_S, wait_until
from framework.distributed_system.system_twins import NODES
from synod import Request
from synod.framework.distributed_system.workers.common._channel import Channel
from synod.framework.distributed_system.workers.serving import _exchange
from synod.framework.http.serving import _internal_port

RESULT_BYTES = 16 << 20  # more than the kernel's buffers take

pytestmark = pytest.mark.slow


@pytest.fixture(params=["asyncio", "asyncio with TLS", "uvloop", "uvloop with TLS"])
def run(request, monkeypatch):
    """Return a function that runs a coroutine on each kind of transport."""
    monkeypatch.setattr(_internal_port, "needs_tls", lambda *_: "TLS" in request.param)
    module = pytest.importorskip("uvloop") if "uvloop" in request.param else asyncio
    return lambda main: asyncio.run(asyncio.wait_for(main, PATIENCE_S), loop_factory=module.new_event_loop)


@contextlib.asynccontextmanager
async def worker_and_callers(hosts, namespace, handler):
    options = {"nodes": NODES, "cell": hosts, "namespace": namespace, "session_timeout_ms": 40_000}
    async with (
        synod.AsyncDistributedSystem(**options, handler=handler, concurrency=1) as worker,
        synod.AsyncDistributedSystem(**options, handler="remote") as caller,
    ):
        yield worker, caller


def test_handlers_do_not_run_ahead_of_a_slow_download(run, local_hosts, unique, monkeypatch):
    monkeypatch.setattr(_exchange, "SILENT_S", 1e6)  # so only the end of a download can free the slot
    receive, received, ahead = Channel.data_received, [0], []

    def receive_slowly(channel, data):
        receive(channel, data)
        received[0] += len(data)
        if len(data) > 10_000 and channel.is_open:
            channel.transport.pause_reading()
            asyncio.get_running_loop().call_later(len(data) / 40e6, channel.transport.resume_reading)

    async def render(request, system):
        ahead.append(len(ahead) - received[0] / RESULT_BYTES)
        return bytes([request.value]) * RESULT_BYTES

    async def main():
        async with worker_and_callers(local_hosts, unique, render) as (_, caller):
            outcomes = await asyncio.gather(*(caller.process_request(Request("read", value=n)) for n in range(4)))
            assert all(outcome.value == bytes([n]) * RESULT_BYTES for n, outcome in enumerate(outcomes))

    monkeypatch.setattr(Channel, "data_received", receive_slowly)
    run(main())
    assert max(ahead) < 1.5, "this many results were undelivered when a handler started"


def test_a_frozen_caller_keeps_no_key_and_soon_no_slot(run, local_hosts, unique, monkeypatch):
    monkeypatch.setattr(_exchange, "SILENT_S", 1e6)
    receive, frozen = Channel.data_received, []

    def freeze_once(channel, data):
        receive(channel, data)
        if len(data) > 10_000 and not frozen:
            frozen.append(channel)
            channel.transport.pause_reading()

    async def render(request, system):
        return bytes(request.value)

    async def main():
        async with worker_and_callers(local_hosts, unique, render) as (other, caller):
            download = asyncio.create_task(caller.process_request(Request("write", "page", RESULT_BYTES)))
            await wait_until(lambda: frozen, "the start of the download")
            async with other.lock("page"):
                with pytest.raises(synod.NotApplied):
                    await other.process_request(Request("read", value=1), timeout=0)
            frozen[0].transport.resume_reading()
            assert len((await download).value) == RESULT_BYTES

            monkeypatch.setattr(_exchange, "SILENT_S", 2.0)
            frozen.clear()
            download = asyncio.create_task(caller.process_request(Request("write", "page", RESULT_BYTES)))
            await wait_until(lambda: frozen, "the start of the download")
            assert await other.process_request(Request("write", "page", 1))
            frozen[0].transport.resume_reading()
            assert len((await download).value) == RESULT_BYTES

    monkeypatch.setattr(Channel, "data_received", freeze_once)
    run(main())

"""A burst of requests to one key queues rather than fails. Two instances run in the simulator, so waiting takes no time."""

import asyncio
from collections import Counter

import pytest

import synod
from framework.service.keys.saving.simulated_world import CALM_CELL
from framework.service.shop_world import repeatable, until
from framework.service.tasks.simulated_bank import _use_one_bucket_per_shard
from synod.sim import run

KEY = "/items/{item}"


class Burst:
    """Each instance gets half of `count` simultaneous writes to one key, so half of them are forwarded."""

    def __init__(self, count, work_s, *, keyed=None, body=b"", as_calls=False, leave_s=None, **options):
        self.statuses = Counter()
        self.rejected_after_s = set()
        self.handled_by = Counter()
        self._count, self._work_s, self._body, self._as_calls, self._leave_s = count, work_s, body, as_calls, leave_s
        self._keyed, self._options = keyed or {}, options
        worlds = []

        def start(world):
            self.world = world
            worlds.append(self)
            for number in range(2):
                world.process(self._instance, number)

        with repeatable(0, worlds), pytest.MonkeyPatch.context() as patch:
            _use_one_bucket_per_shard(patch)
            assert run(start, seed=0, plan=CALM_CELL, seconds=0.1, patience=200.0).violation is None

    async def _instance(self, number):
        async def work(item: str) -> int:
            self.handled_by[number] += 1
            if self._options.get("state"):
                synod.state()["sold"] = synod.state().get("sold", 0) + 1
            await asyncio.sleep(self._work_s(self.handled_by.total()) if callable(self._work_s) else self._work_s)
            return 200

        async def app(_scope, _receive, send):
            await send({"type": "http.response.start", "status": await work("hot"), "headers": []})
            await send({"type": "http.response.body"})

        async def write():
            started = self.world.now
            status = await (function("hot") if self._as_calls else self._post(service))
            self.statuses[status] += 1
            if status != 200:
                self.rejected_after_s.add(round(self.world.now - started))

        keys = {f"POST {KEY}": synod.Keyed(**self._keyed)} if self._keyed else {}
        service = synod.Service(
            "shop", app, key=KEY, keys=keys, cell=self.world.hosts, host="127.0.0.1", atomic=False, **self._options
        )
        function = service.writes(key=KEY)(work)
        async with service:
            await asyncio.sleep(8.0 - self.world.now)  # the shards have been divided by then
            writes = asyncio.gather(*(write() for _ in range(self._count // 2)))
            if self._leave_s is not None:
                await asyncio.sleep(self._leave_s / 2)
                if self.handled_by[number]:
                    await asyncio.sleep(self._leave_s / 2)
                    await service._instance.ownership.drain()
            await writes
            await until(lambda: self.statuses.total() == self._count)

    async def _post(self, service):
        received, sent = asyncio.Queue(), asyncio.Queue()
        received.put_nowait({"type": "http.request", "body": self._body})
        scope = {"type": "http", "http_version": "1.1", "method": "POST", "path": "/items/hot", "query_string": b""}
        await service({**scope, "headers": [(b"content-length", b"%d" % len(self._body))]}, received.get, sent.put)
        return sent.get_nowait()["status"]


@pytest.mark.slow
@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("as_calls", [False, True], ids=["requests", "calls"])
@pytest.mark.parametrize(
    "options", [{}, {"state": True}, {"state": True, "pipelined": True}], ids=["stateless", "state", "pipelined"]
)
def test_1000_simultaneous_writes_succeed(options, as_calls):
    """They take 10 s, which is more than the default wait."""
    assert Burst(1000, 0.01, as_calls=as_calls, **options).statuses == {200: 1000}


def test_a_forwarded_write_with_a_short_time_limit_waits_as_long_as_a_local_one():
    assert Burst(100, 0.1, keyed={"run_s": 1}).statuses == {200: 100}


def test_a_long_queue_follows_its_key_to_another_instance():
    burst = Burst(140, 0.1, leave_s=5.0)
    assert (burst.statuses, len(burst.handled_by)) == ({200: 140}, 2)


@pytest.mark.parametrize(
    ("count", "work_s", "keyed", "wait_s"),
    [
        pytest.param(60, 0.1, {"wait_s": 4.0}, 4, id="explicit"),
        pytest.param(60, 10.0, {}, 4, id="stuck"),
        pytest.param(60, 0.9, {}, 4, id="slow"),
        pytest.param(60, lambda number: 0.01 if number < 20 else 12.0, {}, 8, id="stuck-later"),
        pytest.param(220, 0.3, {}, 60, id="endless"),
    ],
)
def test_the_wait_has_a_limit(count, work_s, keyed, wait_s):
    burst = Burst(count, work_s, keyed=keyed)
    assert (set(burst.statuses), burst.rejected_after_s) == ({200, 423}, {wait_s})


def test_requests_beyond_the_first_100_are_limited_in_bytes(monkeypatch):
    monkeypatch.setattr("synod.framework.shards._queue.WAITING_BYTES_MAX", 100_000)
    burst = Burst(110, lambda number: 2.0 if number == 1 else 0.0, body=bytes(30_000))
    assert (burst.statuses, burst.rejected_after_s) == ({200: 1 + 100 + 2, 423: 7}, {0})

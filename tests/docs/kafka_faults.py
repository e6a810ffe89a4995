"""Run a script of the Kafka guide unchanged, with a fault: `python kafka_faults.py SCRIPT [SIGNAL STEP]`.

The process prints each step, so that a test can wait for it, and sends itself the signal when it first reaches STEP.
"""

import contextlib
import os
import runpy
import signal
import sys
from typing import Any

from confluent_kafka import aio

import synod

script, *fault = sys.argv[1:]
pending = {fault[1]: signal.Signals[fault[0]]} if fault else {}


def reached(step: str) -> None:
    print(step, flush=True)
    if step in pending:
        signal.raise_signal(pending.pop(step))


async def new_session() -> None:
    """A long pause ends the session, and the next transaction fails. The script would exit without trying its late batch."""
    while True:
        with contextlib.suppress(synod.Unavailable):
            return await sys.modules["meters"].add([])


class Consumer(aio.AIOConsumer):
    def __init__(self, config: dict[str, Any]) -> None:
        # With the defaults, each rebalance would take 45 s.
        super().__init__(config | {"session.timeout.ms": 3_000, "heartbeat.interval.ms": 300})
        self.commits_automatically = config.get("enable.auto.commit", True)
        self.has_batch = False

    async def consume(self, *args: Any, **kwargs: Any) -> Any:
        records = await super().consume(*args, **kwargs)
        self.has_batch = bool(records)
        if records:
            if self.commits_automatically:  # the worst moment for the library's timer
                await super().commit(asynchronous=False)
            reached("fetched")
            if fault == ["SIGSTOP", "fetched"]:
                await new_session()
        return records

    async def commit(self) -> Any:
        if self.has_batch:
            reached("applied")
        return await super().commit()


class Producer(aio.AIOProducer):
    keys: tuple[str, ...] = ()

    async def produce(self, topic: str, value: str | None, key: str) -> Any:
        reached(f"sending {key}")
        self.keys += (key,)
        return await super().produce(topic, value, key)

    async def flush(self) -> Any:
        remaining = await super().flush()
        for key in self.keys:
            reached(f"delivered {key}")
        self.keys = ()
        return remaining


aio.AIOConsumer, aio.AIOProducer = Consumer, Producer
sys.path.insert(0, os.curdir)
runpy.run_path(script, run_name="__main__")

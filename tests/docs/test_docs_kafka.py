"""The recipes of the Kafka guide run as written, in real processes that are killed, against librdkafka's mock cluster."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import httpx
import pytest
from bench.peers import free_ports
from confluent_kafka import Consumer, Producer, TopicPartition

import synod
from _cells import FEW_SHARDS, SYNOD, clean_environment
from _docs import example, page
from _forks import started
from _waiting import PATIENCE_S, wait_for

pytestmark = pytest.mark.slow

GUIDE = page("guide/integrations")
FAULTS = Path(__file__).with_name("kafka_faults.py")
PARTITIONS = range(4)  # of each topic that the mock cluster creates
ASSIGN = """
@app.transaction
async def assign(name: str, fields: dict):
    await (meters.put(Meter(name=name, **fields)) if fields else meters.delete(name))
"""
POISON = [
    None,
    b"\xff",
    b"[]",
    b'{"meter": "m-0", "wh": "many"}',
    b'{"meter": "", "wh": 1}',
    b'{"meter": "%s", "wh": 1}' % (b"m" * 2_000),
]


def serves(port: int) -> bool:
    with contextlib.suppress(httpx.TransportError):
        return httpx.get(f"http://127.0.0.1:{port}/", timeout=PATIENCE_S, trust_env=False).status_code != 503
    return False


class Script:
    """A process that runs one of the guide's scripts, in the directory of its log."""

    def __init__(self, name: str, fault: Sequence[str], environment: dict[str, str], log: Path) -> None:
        self._log = log
        self._command = [sys.executable, FAULTS, name]
        self._environment = environment
        self.process = self._start(fault)

    def _start(self, fault: Sequence[str] = ()) -> subprocess.Popen[bytes]:
        with self._log.open("ab") as log:
            return subprocess.Popen(
                [*self._command, *fault], cwd=self._log.parent, env=self._environment, stdout=log, stderr=log
            )

    def count(self, step: str) -> int:
        """How often the script has reached a step of `kafka_faults.py`."""
        return self._log.read_text().splitlines().count(step)

    def supervise_until(self, condition: Callable[[], object], what: str) -> None:
        """Wait for a condition, and restart the script whenever it exits."""

        def check() -> object:
            if self.process.poll() is not None:
                self.process = self._start()
            return condition()

        wait_for(check, what)

    def wait_until_killed(self) -> None:
        assert self.process.wait(PATIENCE_S) == -signal.SIGKILL, self._log.read_text()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Deployment:
    """A mock cluster, the guide's service, and its scripts."""

    def __init__(self, directory: Path, hosts: str, cleanup: contextlib.ExitStack) -> None:
        self.directory = directory
        self._cleanup = cleanup
        self._scripts: list[Script] = []
        self.producer = cleanup.enter_context(Producer({"test.mock.num.brokers": 1}))
        for topic in ("readings", "meters"):
            [broker] = self.producer.list_topics(topic, timeout=PATIENCE_S).brokers.values()
        address = f"{broker.host}:{broker.port}"
        self.reader = cleanup.enter_context(
            Consumer({"bootstrap.servers": address, "group.id": "meters", "enable.auto.commit": False})
        )
        self._environment = clean_environment(SYNOD_CELL=hosts, KAFKA=address)
        service = example(GUIDE, "kafka-service") + ASSIGN
        (directory / "meters.py").write_text(FEW_SHARDS + service)
        (directory / "consume.py").write_text(example(GUIDE, "kafka-consumer"))
        (directory / "publish.py").write_text(example(GUIDE, "kafka-publisher"))
        self._module: dict[str, Any] = {"__name__": "meters"}
        exec(compile(service, "meters.py", "exec", dont_inherit=True), self._module)

        [port] = free_ports(1)
        command = [*SYNOD, "run", "meters:app", "--port", str(port), "--linger", "0"]
        with (directory / "service.log").open("wb") as log:
            self._runner = started(command, cwd=directory, env=self._environment, stdout=log, stderr=log)
        cleanup.callback(self._runner.wait)
        cleanup.callback(self._runner.terminate)
        wait_for(lambda: serves(port), "the service")

    def script(self, name: str, *fault: str) -> Script:
        """Start a script. A fault is the name of a signal, and the step at which the script gets it."""
        log = self.directory / f"{len(self._scripts)}-{name}.log"
        self._scripts.append(script := Script(name, fault, self._environment, log))
        self._cleanup.callback(script.kill)
        return script

    def instance(self) -> int:
        """The process id of the service's only instance."""
        pid = self._runner.pid
        [child] = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        return int(child)

    def totals(self) -> dict[str, int]:
        async def read() -> dict[str, int]:
            async with self._module["app"].connect():
                return {f"/meters/{meter.name}": meter.wh for meter in await self._module["meters"].find()}

        return asyncio.run(read())

    def assign(self, **states: dict[str, int]) -> None:
        """Replace the fields of some meters. A meter without fields is deleted."""

        async def write() -> bool:
            with contextlib.suppress(synod.NotApplied, synod.OutcomeUnknown):
                async with self._module["app"].connect():
                    for meter, state in states.items():
                        await self._module["assign"](meter, state)
                return True
            return False

        wait_for(lambda: asyncio.run(write()), "a write")


@pytest.fixture
def deployment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Deployment]:
    with synod.local() as cell, contextlib.ExitStack() as cleanup:
        monkeypatch.setenv("SYNOD_CELL", cell.hosts)
        yield Deployment(tmp_path, cell.hosts, cleanup)


def test_each_record_counts_once(deployment: Deployment) -> None:
    """Totals are exact after invalid records, a killed consumer, a rebalance with a late batch, and a killed instance."""
    expected: Counter[str] = Counter()
    ends: Counter[int] = Counter()

    def produce(count: int) -> None:
        """Spread each meter over all partitions, each of which also gets every invalid record twice."""
        poison = [value for value in POISON for _ in PARTITIONS]
        values = []
        for number in range(count):
            reading = {"meter": f"m-{number % 7}", "wh": number + 1}
            expected[f"/meters/{reading['meter']}"] += number + 1
            values.append(json.dumps(reading).encode())
        for number, value in enumerate([*values[:20], *poison, *values[20:], *poison]):
            deployment.producer.produce("readings", value, partition=number % len(PARTITIONS))
            ends[number % len(PARTITIONS)] += 1
        assert deployment.producer.flush(PATIENCE_S) == 0

    def all_committed() -> bool:
        partitions = [TopicPartition("readings", number) for number in PARTITIONS]
        return {found.partition: found.offset for found in deployment.reader.committed(partitions, PATIENCE_S)} == ends

    produce(1_000)
    deployment.script("consume.py", "SIGKILL", "applied").wait_until_killed()
    assert deployment.totals(), "the killed consumer has applied records that Kafka will deliver again"

    paused = deployment.script("consume.py", "SIGSTOP", "fetched")
    wait_for(lambda: paused.count("fetched"), "a batch in the consumer that pauses")
    successor = deployment.script("consume.py")
    successor.supervise_until(all_committed, "the takeover of all partitions")
    assert deployment.totals() == expected

    os.kill(deployment.instance(), signal.SIGKILL)
    produce(500)
    successor.supervise_until(all_committed, "the records that follow the death of the instance")
    assert deployment.totals() == expected

    paused.process.send_signal(signal.SIGCONT)
    wait_for(lambda: paused.count("applied"), "the late batch of the consumer that lost its partitions")
    assert deployment.totals() == expected


def test_the_topic_ends_with_the_state_of_each_key(deployment: Deployment) -> None:
    """This includes keys that return to their recorded state, or are deleted, while a killed publisher is down."""
    topic: dict[str, Any] = {}
    published: Counter[str] = Counter()
    deployment.reader.assign([TopicPartition("meters", number, 0) for number in PARTITIONS])

    def compacted() -> dict[str, Any]:
        """Read the topic to its end, and return the last total of each key that has no tombstone."""
        partitions = [TopicPartition("meters", number) for number in PARTITIONS]
        size = sum(deployment.reader.get_watermark_offsets(partition, PATIENCE_S)[1] for partition in partitions)
        while published.total() < size:
            record = deployment.reader.poll(PATIENCE_S)
            topic[record.key().decode()] = record.value()
            published[record.key().decode()] += 1
        return {key: json.loads(value)["wh"] for key, value in topic.items() if value is not None}

    def catch_up(publisher: Script) -> None:
        """A second change is published only after the batch with the first change has been recorded."""
        for marker in (published.total(), -1):
            deployment.assign(marker={"wh": marker})
            publisher.supervise_until(lambda: compacted().get("/meters/marker") == marker, "a marker")  # noqa: B023 -- called at once
        assert compacted() == deployment.totals()

    deployment.assign(steady={"wh": 1}, returns={"wh": 2}, deleted={"wh": 3})
    publisher = deployment.script("publish.py")
    catch_up(publisher)
    publisher.kill()

    deployment.assign(returns={"wh": 20})
    deployment.script("publish.py", "SIGKILL", "delivered /meters/returns").wait_until_killed()
    assert compacted()["/meters/returns"] == 20
    deployment.assign(returns={"wh": 2}, brief={"wh": 4})
    deployment.script("publish.py", "SIGKILL", "delivered /meters/brief").wait_until_killed()
    assert compacted()["/meters/brief"] == 4
    deployment.assign(brief={}, deleted={}, unsent={"wh": 5})
    deployment.script("publish.py", "SIGKILL", "sending /meters/unsent").wait_until_killed()

    publisher = deployment.script("publish.py")
    catch_up(publisher)
    os.kill(deployment.instance(), signal.SIGKILL)
    deployment.assign(unsent={}, later={"wh": 6})
    catch_up(publisher)
    assert published["/meters/steady"] == 1, "a restart publishes only the differences"

"""An export with stored calls, and a ZooKeeper server that can import it."""

import json
import time

import pytest

from _peers import JVM, ZooKeeper

TOMORROW = time.strftime("%Y-%m-%dT%H:%M:%S.007Z", time.gmtime(time.time() + 86_400))


def call(number, **fields):
    line = {"call": f"{number:032x}", "due_at": TOMORROW, "to": "restock/b", "arguments": {"sku": "b"}, **fields}
    return json.dumps(line, separators=(",", ":"), ensure_ascii=False) + "\n"


ITEM = '{"key":"/items/a","state":{"stock":1}}\n'

EXPORT = ITEM + call(1) + call(2, failures=2, error="缺货\0")


@pytest.fixture(scope="module")
def zookeeper(tmp_path_factory):
    jvm = (*JVM, "-Dzookeeper.extendedTypesEnabled=true")
    with ZooKeeper(tmp_path_factory.mktemp("zookeeper"), 1, tick_ms=1_000, jvm=jvm) as started:
        yield started

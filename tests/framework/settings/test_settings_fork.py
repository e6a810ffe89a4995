"""Settings that were started before a fork, as with gunicorn's `--preload`, stay current in the worker."""

import os
import subprocess
import sys
import textwrap

import pytest

from _waiting import PATIENCE_S

pytestmark = pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")

PROGRAM = f"""
import asyncio, os, queue, signal, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
import synod
from synod.framework.settings import _forked

_forked.FIRST_READ_S = {PATIENCE_S}
PATH = "/settings/shop"
changes = queue.SimpleQueue()

@dataclass(frozen=True)
class Shop:
    discount: int = 0

def changed(now):
    changes.put(shop.now.discount)

def publish(discount):
    async def change():
        async with synod.connect(HOSTS) as cell:
            await synod.settings.Editor(cell, PATH).change(dict(discount=discount))
    asyncio.run(change())

def in_child(work, *, parent=lambda: None):
    "Fork, call `parent`, and then let the child work. The child leaves through the blocks of its parent."
    go, ready = os.pipe()
    if (child := os.fork()) == 0:
        signal.alarm({int(PATIENCE_S) // 2})
        os.read(go, 1)
        work()
        sys.exit()
    parent()
    os.write(ready, b".")
    assert os.waitpid(child, 0)[1] == 0
"""


def run(hosts, program):
    code = f"HOSTS = {hosts!r}\nimport synod.settings{PROGRAM}{textwrap.dedent(program)}"
    command = [sys.executable, "-W", "ignore:This process:DeprecationWarning", "-c", code]  # it forks beside threads
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * PATIENCE_S)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("given", ["HOSTS", "synod.BlockingCell(HOSTS)", "synod.connect(HOSTS)"])
def test_a_worker_reads_the_current_version_and_follows_later_ones(cell, given):
    """Even its first reads are current, in every thread. A worker of that worker follows too."""
    program = f"""
    def grandchild():
        assert shop.now.discount == 30

    def work():
        with ThreadPoolExecutor(4) as pool:
            assert set(pool.map(lambda _: shop.now.discount, range(4))) == {{10}}
        assert changes.get() == 10
        publish(20)
        assert (changes.get(), shop.now.discount, shop.version) == (20, 20, 2)
        with shop.override():
            assert shop.now.discount == 20
        in_child(grandchild, parent=lambda: publish(30))

    with synod.Settings(Shop, PATH, cell={given}, on_change=changed) as shop:
        in_child(work, parent=lambda: publish(10))
    """
    run(cell.hosts, program)


def test_a_worker_follows_the_in_process_cell_of_its_parent():
    """A cell of its own would be empty."""
    program = """
    def work():
        assert shop.now.discount == 10

    with synod.Settings(Shop, PATH, cell="local") as shop:
        in_child(work, parent=lambda: publish(10))
    """
    run("local", program)


def test_a_worker_that_starts_the_settings_itself_has_one_watch(cell):
    """As a lifespan does. Only then can the worker publish."""
    program = """
    async def serve():
        try:
            await shop.change({"discount": 5})
        except synod.base.LocalProtocolError as error:
            assert "before a fork" in str(error)
        async with shop:
            while any(thread.name == "synod-settings" for thread in threading.enumerate()):
                await asyncio.sleep(0.01)
            assert (await shop.change({"discount": 10})).version == 1
        assert changes.qsize() == 1

    def work():
        assert shop.now.discount == 0
        asyncio.run(serve())

    with synod.Settings(Shop, PATH, cell=HOSTS, on_change=changed) as shop:
        in_child(work)
    """
    run(cell.hosts, program)


@pytest.mark.parametrize("enter", ["with_block()", "asyncio.run(async_block())", "failed_start()"])
def test_a_worker_that_leaves_its_own_block_still_follows_in_that_of_its_parent(cell, enter):
    program = f"""
    def with_block():
        with shop:
            pass

    async def async_block():
        async with shop:
            pass

    def failed_start():
        import contextlib, logging
        logging.disable(logging.ERROR)
        os.environ["SHOP_DISCOUNT"] = "many"
        with contextlib.suppress(synod.base.UserError), shop:
            raise AssertionError
        del os.environ["SHOP_DISCOUNT"]

    def work():
        for discount in (10, 20):
            {enter}
            publish(discount)
            assert shop.now.discount == discount

    with synod.Settings(Shop, PATH, cell=HOSTS) as shop:
        in_child(work)
    """
    run(cell.hosts, program)


def test_a_worker_keeps_the_inherited_values_during_an_outage(cell):
    """It catches up when the cell is back."""
    program = """
    import logging
    logging.disable(logging.WARNING)
    _forked.FIRST_READ_S = 0.1

    def work():
        assert shop.now.discount == 10
        os.write(has_read, b".")
        assert changes.get() == 20

    def mend():
        os.read(read, 1)
        local.end_cuts()
        publish(20)

    read, has_read = os.pipe()
    local = synod.local()
    HOSTS = local.hosts
    publish(10)
    with synod.Settings(Shop, PATH, cell=HOSTS, on_change=changed) as shop:
        local.cut(seconds=3_600)
        threading.Thread(target=mend).start()
        in_child(work)
    """
    run(cell.hosts, program)

"""The cells of a notebook are one caller, and other tasks and threads still exclude each other."""

import asyncio
import inspect
import sys
from types import SimpleNamespace

import pytest

from synod import DistributedSystem, Request
from synod.base import DataDirError
from synod.service import AsyncDistributedSystem

WRITE = Request("write", "k", 6)
KINDS = [DistributedSystem, AsyncDistributedSystem]


async def call(function, *arguments):
    result = function(*arguments)
    return await result if inspect.isawaitable(result) else result


class InteractiveShell:
    async def run_code(self, *code):
        return await call(*code)


def in_cell(*code):
    return asyncio.create_task(InteractiveShell().run_code(*code))


def in_task(*code):
    return asyncio.create_task(call(*code))


@pytest.fixture(autouse=True)
def _ipython(monkeypatch):
    monkeypatch.setitem(
        sys.modules, "IPython.core.interactiveshell", SimpleNamespace(InteractiveShell=InteractiveShell)
    )


async def opened(kind, data_dir=None):
    system = kind([1], data_dir=data_dir)
    if kind is AsyncDistributedSystem:
        await system.start()
    return system


@pytest.mark.parametrize("kind", KINDS)
async def test_cells_share_a_lock_that_excludes_the_tasks_they_start(kind):
    system = await opened(kind)
    try:
        lock = await in_cell(system.get_lock, "k")
        assert not await in_cell(in_task, system.process_request, WRITE, 0.1)
        assert not await in_cell(in_task, system.release_lock, "k")
        if kind is DistributedSystem:
            assert not await in_cell(asyncio.to_thread, system.process_request, WRITE, 0.1)
        assert (await in_cell(system.process_request, WRITE)).fencing_token == lock.fencing_token
        assert await in_cell(system.release_lock, "k")
    finally:
        await call(system.close)


@pytest.mark.parametrize("kind", KINDS)
async def test_only_a_cell_replaces_the_system_in_a_data_dir(kind, tmp_path):
    first = await in_cell(opened, kind, tmp_path)
    assert await call(first.process_request, WRITE)
    with pytest.raises(DataDirError, match="another system of this process"):
        await opened(kind, tmp_path)
    second = await in_cell(opened, kind, f"{tmp_path}/.")
    try:
        assert "not open" in repr(first)
        assert (await call(second.process_request, Request("read", "k"))).value == 6
    finally:
        await call(second.close)


@pytest.mark.parametrize("kind", KINDS)
async def test_the_lock_of_an_ended_task_still_excludes_other_tasks(kind):
    """Whether the program still refers to the lock makes no difference."""
    system = await opened(kind)

    async def lock_and_end():
        assert await call(system.get_lock, "k")

    try:
        await in_task(lock_and_end)
        assert not await in_task(system.process_request, WRITE, 0.1)
        assert not await in_task(system.release_lock, "k")
    finally:
        await call(system.close)

"""A call without `await` cannot pass for a true result. In every other respect, it is the call of a coroutine function."""

import asyncio
import copy
import functools
import gc
import inspect
import pickle
import warnings
import weakref
from typing import Annotated
from unittest import mock

import anyio
import fastapi
import pytest
import uvloop
from asgiref.sync import async_to_sync
from fastapi.encoders import jsonable_encoder
from litestar.di import Provide
from litestar.utils import is_async_callable
from starlette.background import BackgroundTask
from starlette.testclient import TestClient

from synod import UserError
from synod.runtime.must_await import must_await


@must_await
async def double(number: int = 21) -> int:
    """Double a number."""
    await asyncio.sleep(0)
    return 2 * number


class Doubler:
    @must_await
    async def double(self, number: int = 21) -> int:
        return await double(number)

    @must_await
    async def __call__(self, number: int = 21) -> int:
        return await double(number)


each_callable = pytest.mark.parametrize(
    "function", [double, Doubler().double, Doubler()], ids=["function", "method", "object"]
)


@each_callable
def test_a_truth_test_raises_one_error_and_no_warning(function):
    call = function()
    gc.collect()  # the garbage of earlier tests may warn
    with warnings.catch_warnings(record=True, action="always") as caught:
        for _ in range(2):
            with pytest.raises(UserError, match=r"(double|__call__)\(\) was tested .* Put `await` .* asyncio\.run"):
                bool(call)
        del call
        gc.collect()
    assert not caught


@each_callable
def test_a_dropped_call_gets_the_warning_of_python(function):
    with pytest.warns(RuntimeWarning, match="(double|__call__)' was never awaited"):
        function()


def test_a_truth_test_in_an_event_loop_raises_too():
    async def main():
        with pytest.raises(UserError, match="without being awaited"):
            bool(double())

    asyncio.run(main())


def test_an_attribute_names_the_missing_await_and_leaves_the_call_usable():
    call = double()
    with pytest.raises(AttributeError, match=r"double\(\) was not awaited, so it has no attribute 'balance'"):
        _ = call.balance
    assert asyncio.run(call) == 42


@pytest.mark.parametrize(("use", "error"), [(list, TypeError), (copy.copy, TypeError), (jsonable_encoder, ValueError)])
def test_a_call_does_not_pass_for_data(use, error):
    call = double()
    with pytest.raises(error):
        use(call)
    call.close()


@each_callable
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_asyncio_runs_a_call(function, run):
    async def main():
        loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as group:
            grouped = group.create_task(function())
        return [
            await function(),
            await asyncio.create_task(function()),
            *await asyncio.gather(function(), function()),
            await asyncio.wait_for(function(), 60),
            await asyncio.shield(function()),
            await next(asyncio.as_completed([function()])),
            await asyncio.to_thread(lambda: asyncio.run_coroutine_threadsafe(function(), loop).result()),
            grouped.result(),
        ]

    assert run(main()) == [42] * 9
    assert run(function(number=1)) == 2


@pytest.mark.parametrize("has_started", [False, True])
def test_a_task_can_be_inspected_and_canceled(has_started):
    @must_await
    async def wait():
        await asyncio.Event().wait()

    async def main():
        task = asyncio.create_task(wait())
        if has_started:
            await asyncio.sleep(0)
        assert task.get_coro()
        assert "wait() running at" in repr(task)
        assert [frame.f_code.co_name for frame in task.get_stack()] == ["wait"]
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()

    asyncio.run(main())


@each_callable
def test_other_libraries_run_a_call(function):
    async def main():
        async with anyio.create_task_group() as group:
            group.start_soon(function)
        async with anyio.create_task_group() as group:
            group.start_soon(function)
            group.cancel_scope.cancel()
        assert BackgroundTask(function).is_async
        return await anyio.to_thread.run_sync(anyio.from_thread.run, function)

    assert anyio.run(main) == anyio.run(function) == async_to_sync(function)() == 42


@each_callable
def test_web_frameworks_await_a_call(function):
    api = fastapi.FastAPI()
    api.get("/route")(function)

    @api.get("/dependency")
    def dependent(result: Annotated[int, fastapi.Depends(function)]):
        return result

    client = TestClient(api)
    assert [client.get(f"/{path}?number=2").json() for path in ("route", "dependency")] == [4, 4]
    assert is_async_callable(function)
    assert asyncio.run(Provide(function)(number=2)) == 4


@pytest.mark.filterwarnings("ignore:.*asyncio.iscoroutinefunction:DeprecationWarning")
@pytest.mark.parametrize("function", [double, Doubler().double, Doubler().__call__, functools.partial(double)])
def test_inspect_sees_a_coroutine_function(function):
    assert inspect.iscoroutinefunction(function)
    assert asyncio.iscoroutinefunction(function)
    assert str(inspect.signature(function)) == "(number: int = 21) -> int"
    call = function()
    assert inspect.iscoroutine(call)
    assert inspect.isawaitable(call)
    assert weakref.ref(call)() is call
    call.close()


def test_the_function_keeps_its_identity():
    assert (double.__name__, double.__doc__, double.__module__) == ("double", "Double a number.", __name__)
    assert copy.deepcopy(double) is pickle.loads(pickle.dumps(double)) is double


def test_mocks_are_async_and_check_the_signature():
    with mock.patch.object(Doubler, "double") as patched:
        assert isinstance(patched, mock.AsyncMock)
    for mocked in mock.create_autospec(double), mock.create_autospec(Doubler, instance=True).double:
        mocked.return_value = 1
        assert asyncio.run(mocked(number=3)) == 1
        mocked.assert_awaited_once_with(number=3)
        with pytest.raises(TypeError):
            asyncio.run(mocked(1, 2))

"""How the function of a job is called: whatever ends it, its run ends, and nothing else does."""

import asyncio
import contextlib
import functools
import os
import sys

import pytest

import synod
from client.client_systems import wait_until
from synod.framework.jobs._decorators import jobs_of
from synod.framework.jobs._run import JobExecutor, JobRun, _wait


class Claimed:
    """A claim that stays valid."""

    is_valid = True


@pytest.fixture
def call():
    """Call a function as a job."""
    caller = JobExecutor()

    async def call(function, **mark):
        job = jobs_of([synod.every(1, name="job", **mark)(function)])[0]
        async with asyncio.timeout(60):  # for a call that never ends
            await caller.call(job, JobRun("job", Claimed(), start=1, fencing_token=1))

    yield call
    caller.close()


@pytest.mark.parametrize("is_coroutine", [False, True])
async def test_sys_exit_ends_the_run_and_not_the_process(call, is_coroutine):
    """Commands of click and Django end with it. Code 0 is a success."""

    def job_with(code):
        def thread():
            sys.exit(code)

        async def coroutine():
            sys.exit(code)

        return coroutine if is_coroutine else thread

    await call(job_with(0))
    await call(job_with(None))
    with pytest.raises(RuntimeError, match=r"sys.exit\('no such topic'\)"):
        await call(job_with("no such topic"))


@pytest.mark.parametrize("is_coroutine", [False, True])
async def test_a_child_process_ends_where_the_function_ends(call, is_coroutine):
    """It is a copy of the application, and would serve requests beside it for ever."""
    children = {}

    def fork(end):
        if not (child := os.fork()):
            end()
        else:
            children[child] = end

    async def fork_in_coroutine(end):
        fork(end)

    def returns():
        pass

    def exits():
        sys.exit(3)

    def raises():
        raise ValueError

    for end in (returns, exits, raises):
        await call(functools.partial(fork_in_coroutine if is_coroutine else fork, end))
    codes = {}

    def have_ended():
        for child, end in children.items():
            if end not in codes and (ended := os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG)):
                codes[end] = ended.si_status
        return len(codes) == len(children)

    await wait_until(have_ended, "the end of the children")
    assert codes == {returns: 0, exits: 3, raises: 1}


async def test_other_child_processes_are_left_alone():
    """Such as a worker that is forked while a job runs: it collects its copy of the job's coroutine."""
    codes = []

    async def job():
        await asyncio.sleep(0)

    waiting = _wait(job())
    waiting.send(None)
    if not (child := os.fork()):
        waiting.close()
        os._exit(7)

    def has_ended():
        if ended := os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG):
            codes.append(ended.si_status)
        return ended

    await wait_until(has_ended, "the end of the child")
    waiting.close()
    assert codes == [7]


async def test_a_function_that_raises_stop_iteration_has_failed(call):
    """`next` of something empty; a future that gets this error is never done."""
    with pytest.raises(RuntimeError, match="StopIteration"):
        await call(lambda: next(iter([])))


async def test_a_coroutine_under_an_ordinary_decorator_runs(call):
    """The decorator's wrapper is a plain function that returns the coroutine."""
    done = []

    def timed(function):
        @functools.wraps(function)
        def wrapper(*args):
            return function(*args)

        return wrapper

    @timed
    async def job():
        await asyncio.sleep(0)
        done.append(1)

    await call(job)
    assert done == [1]

    @timed
    async def hangs():
        await asyncio.Event().wait()

    with pytest.raises(TimeoutError, match="stopped after its timeout"):
        await call(hangs, timeout=0.05)


async def test_a_timeout_ends_a_run_that_has_cancelled_itself_before(call):
    """As a TaskGroup that has failed does before Python 3.13. An interrupted run would begin again, a failed one does not."""

    async def job():
        task = asyncio.current_task()
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(0)
        await asyncio.Event().wait()

    with pytest.raises(TimeoutError, match="stopped after its timeout"):
        await call(job, timeout=0.05)


@pytest.mark.parametrize("is_coroutine", [False, True])
async def test_a_base_exception_ends_only_the_run(call, is_coroutine):
    """Such as gevent's Timeout or a panic in Rust. Else the job would never run again, or the process would end."""

    class Panic(BaseException):
        pass

    def thread():
        raise Panic("index out of bounds")

    async def coroutine():
        thread()

    with pytest.raises(RuntimeError, match="raised Panic: index out of bounds"):
        await call(coroutine if is_coroutine else thread)


async def test_an_interrupt_in_a_thread_does_not_end_the_process(call):
    """Ctrl-C reaches the main thread only, so it is the function's own."""

    def job():
        raise KeyboardInterrupt

    with pytest.raises(RuntimeError, match="raised KeyboardInterrupt"):
        await call(job)


async def test_a_generator_behind_a_decorator_has_failed(call):
    """Its call does nothing, and the run would count as done; `manage.py synod_jobs` wraps each job."""

    def job():
        yield

    with pytest.raises(TypeError, match="Remove the `yield`"):
        await call(lambda: job())

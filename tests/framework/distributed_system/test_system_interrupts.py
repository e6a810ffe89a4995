"""After a signal handler has raised, as for a job's time limit, the thread continues with exactly the locks that it had before."""

import contextvars
import itertools
from functools import partial

import pytest

import synod
from client.client_systems import end_raised_at, raised_at
from framework.distributed_system.system_clients import NODES, client, simulated

pytestmark = pytest.mark.filterwarnings("ignore:coroutine", "ignore::pytest.PytestUnraisableExceptionWarning")


@pytest.fixture
def system(local_hosts, unique):
    with synod.DistributedSystem(NODES, local_hosts, namespace=unique) as system:
        yield system


def update_two_keys(system, key):
    system.update([key, "shared"], lambda *_: (key, key))


def run_empty_block(system, key):
    with system.lock(key):
        pass


def write(system, key):
    system.write(key, "failed")
    assert system.read(key) == "failed"


def lock_reentrantly(system, key):
    with system.get_lock(key, reentrant=True) as lock:
        system.write("another", key)  # a release that was still pending would run meanwhile
        assert lock.is_held


@pytest.mark.parametrize("next_call", [write, lock_reentrantly])
@pytest.mark.parametrize("interrupted", [update_two_keys, run_empty_block])
def test_the_next_call_does_not_use_the_lock_of_an_interrupted_call(system, interrupted, next_call):
    for step in itertools.count(1):
        # An interrupt may leave a fence in the context of the call, where no other test must find it.
        if not raised_at(step, partial(contextvars.copy_context().run, interrupted, system, step)):
            break
        next_call(system, step)
    assert step > 50


@simulated
async def test_the_next_call_does_not_use_a_lock_whose_release_has_not_begun(hosts):
    """A thread only races with such a release. A task is always faster, and a refused `with` releases in the same way."""
    async with client(hosts) as ours:
        refused = await ours.system.get_lock("n")
        with pytest.raises(synod.UserError, match="The lock was released"), refused:
            pass
        async with await ours.system.get_lock("n", reentrant=True) as lock:
            assert lock.fencing_token > refused.fencing_token


def interrupt_inner_block(system, step):
    """Return whether the step was reached, and check that the caller still owns the outer lock. The step is also the key."""
    inner = system.get_lock(step, reentrant=True)
    was_raised = contextvars.copy_context().run(end_raised_at, step, inner)
    again = system.get_lock(step, timeout=0, reentrant=True)
    assert again, f"the outer lock has no owner after step {step}"
    again.release()
    return was_raised is not False


def test_an_interrupted_inner_block_leaves_the_outer_lock_to_its_owner(system):
    for step in itertools.count(1):
        with system.lock(step):
            if not interrupt_inner_block(system, step):
                break
    assert step > 10


def test_an_interrupted_inner_block_leaves_the_lock_of_an_update_to_its_function(system):
    for step in itertools.count(1):
        [was_reached] = system.update([step], lambda _, step=step: [interrupt_inner_block(system, step)])
        if not was_reached:
            break
    assert step > 10

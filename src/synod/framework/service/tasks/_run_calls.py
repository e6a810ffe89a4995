"""`Service.run_calls`: runs stored calls early, as if time were passing. No clock is changed.

Calls run in rounds, in the order of an imagined time. A call that appears during a round counts its delay from that round, so
a function that sends itself every minute runs five times in 300 seconds.
"""

from itertools import batched
from typing import Final, NamedTuple

from synod.base import SynodError, UserError
from synod.client._internal import rng_here
from synod.formats.state import SET_ASIDE_MS, StoredCall

from ._call_result import CallFailed
from ._outbox import PAGE_CALLS, Outbox

ATTEMPTS: Final = 3
CHAIN_MAX: Final = 1000

_ROUND_MS: Final = 100
"""Calls that are due so close together run in random order."""


class _Planned(NamedTuple):
    after_ms: int  # in imagined time
    depth: int  # the length of the chain that led to the call
    call: StoredCall


async def run_calls(outbox: Outbox, within_s: float, reported: set[StoredCall]) -> int:
    """Run the calls that are due within so many seconds, and return their number.

    A call may have been set aside in the background, so that raises an error too. It does so once: this function adds the call to
    `reported`.
    """
    plan: dict[str, _Planned] = {}
    errors: dict[str, SynodError] = {}
    count = after_ms = depth = empty_rounds = 0
    async with outbox.paused():
        while empty_rounds < 2:  # one listing can miss a chain that another instance is delivering
            plan = await _updated(outbox, plan, after_ms=after_ms, depth=depth)
            due = [each for each in plan.values() if each.after_ms <= 1000 * within_s and each.call.id not in errors]
            empty_rounds = 0 if due else empty_rounds + 1
            if not due:
                continue
            after_ms = min(each.after_ms for each in due)
            due = [each for each in due if each.after_ms < after_ms + _ROUND_MS]
            depth = 1 + max(each.depth for each in due)
            if depth > CHAIN_MAX:
                raise UserError(
                    f"run_calls has stopped after a chain of {CHAIN_MAX:,} calls, each sent by the one before it. Pass "
                    "a smaller within_s, or give a function that sends itself a delay."
                )
            rng_here().shuffle(due)
            for each in due:
                if (error := await _attempt(outbox, each.call)) is not None:
                    errors[each.call.id] = error
            count += len(due)
        await outbox.calls.catch_up()
        set_aside = await _read(outbox, [name for name in await outbox.calls.names() if StoredCall(name).is_set_aside])
    for call in set_aside:
        if call not in reported:
            reported.add(call)
            errors.setdefault(call.id, _error_of(call))
    if errors:
        first, *others = errors.values()
        if others:
            first.add_note(f"Other calls that have failed: {len(others):,}. The first of them: {others[0]}")
        raise first
    return count


def _error_of(call: StoredCall) -> CallFailed:
    """Return the error of a call that was set aside."""
    fields = call.fields()
    kind, _, text = (stored := fields.error if fields else "").partition(": ")
    error = CallFailed(kind, text) if kind.isidentifier() else CallFailed(SynodError.__name__, stored)
    error.add_note(f"The task call to {fields.to if fields else call.id} was set aside.")
    return error


async def _read(outbox: Outbox, names: list[str]) -> list[StoredCall]:
    return [call for page in batched(names, PAGE_CALLS, strict=False) for call in await outbox.calls.read(page)]


async def _updated(outbox: Outbox, plan: dict[str, _Planned], *, after_ms: int, depth: int) -> dict[str, _Planned]:
    """Return the plan for the calls that are stored now. A call that has failed before is due at once."""
    now_ms = outbox.clock.wall_ms() + 1  # due times are rounded up
    names = await outbox.calls.names(before_ms=SET_ASIDE_MS)
    new = [name for name in names if name not in plan]
    plan = {name: plan[name] for name in names if name in plan}
    for call in await _read(outbox, new):
        fields = call.fields()
        is_due = (fields and fields.failures) or call.due_ms <= outbox.clock.wall_ms()
        plan[call.name] = _Planned(after_ms + (0 if is_due else call.due_ms - now_ms), depth, call)
    return plan


async def _attempt(outbox: Outbox, call: StoredCall) -> SynodError | None:
    """Deliver a call, and return the last error if every attempt has failed."""
    fields = call.fields()
    attempts = (outbox.attempts.limits_of(fields.function).attempts if fields else None) or ATTEMPTS
    for number in range(attempts):
        if number:
            if (renamed := await _renamed(outbox, call)) is None:
                return None
            call = renamed
        try:
            await outbox.deliver(call)
        except SynodError as error:
            failure = error
        else:
            return None
        await outbox.calls.catch_up()
        if fields and await outbox.calls.read([StoredCall.name_of(SET_ASIDE_MS, call.id)]):
            failure.add_note(f"The task call to {fields.to} has used its attempts, and was set aside.")
            return failure
    await outbox.postpone(call, failure)
    if fields:
        failure.add_note(f"The task call to {fields.to} failed {attempts} times, and remains stored.")
    return failure


async def _renamed(outbox: Outbox, call: StoredCall) -> StoredCall | None:
    """Return None if the call is gone. Right after a failure, its key's owner admits no attempt under the same name."""
    for current in await outbox.calls.read([call.name]):
        if await outbox.calls.replace(call.name, renamed := current.due_at(current.due_ms)):
            return renamed
    return None

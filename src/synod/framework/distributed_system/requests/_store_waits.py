"""Waits for the store until a request's deadline."""

import asyncio
from collections.abc import Awaitable

from synod.base import OutcomeUnknown
from synod.client import Unavailable
from synod.framework.distributed_system.direct_writes import UNCONFIRMED

from ._dispatch import RequestDeadline


async def loaded[T](loading: Awaitable[T], name: str, deadline: RequestDeadline) -> T:
    """Wait for the state of a key, and raise `Unavailable` at the caller's deadline."""
    if deadline.seconds is None:
        return await loading
    try:
        async with asyncio.timeout(deadline.left):
            return await loading
    except TimeoutError:
        raise Unavailable(
            f"the state of {name} was not read within {deadline.seconds:g} s. The request was not applied."
        ) from None


async def confirmed[T](saving: Awaitable[T], deadline: RequestDeadline) -> T:
    """Wait for a write that may have been sent, and raise `OutcomeUnknown` at the caller's deadline."""
    if (seconds := deadline.step_s) is None:
        return await saving
    try:
        async with asyncio.timeout(seconds):
            return await saving
    except TimeoutError:
        raise OutcomeUnknown(UNCONFIRMED) from None

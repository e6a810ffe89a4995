"""`fencing_token()`: the token of the write whose handler is running, in a `DistributedSystem` or in a service."""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar

from synod.framework.runs import Run, run_if_any
from synod.runtime.contexts import uninherited

_token: ContextVar[tuple[int | None, Run | None]] = uninherited(ContextVar("synod_fencing_token", default=(None, None)))
"""The token of a system's handler, and the run that has called that system."""


def fencing_token() -> int | None:
    """Return the fencing token of the write that is being handled.

    Call it inside a node function of a `DistributedSystem`, or inside a handler of a `synod.Service`. Pass the token to
    every database that the handler writes to. The database must reject a token lower than the highest it has seen.

    Returns:
        The token, or `None` in a read and outside a handler.
    """
    run = run_if_any()
    token, outer_run = _token.get()
    return token if run is None or run is outer_run else run.token  # the innermost of the two counts


@contextlib.contextmanager
def token_set(token: int | None) -> Iterator[None]:
    """Make this the token of the node function that the `with` body calls."""
    before = _token.set((token, run_if_any()))
    try:
        yield
    finally:
        _token.reset(before)

"""Gives a result the type that `returns=` names. This runs in the caller's own thread or task, as its validators expect."""

from synod.framework.conversion import Mismatch
from synod.framework.distributed_system.nodes import HandlerFailed
from synod.framework.distributed_system.requests import RequestOutcome, value_of
from synod.framework.distributed_system.workers.common import decode_typed
from synod.framework.key_locks import Key

from ._call import Call


def typed_outcome(key: Key, call: Call | RequestOutcome, outcome: RequestOutcome) -> RequestOutcome:
    """Return an outcome with the converted result. A false outcome would have the value None, so it becomes an error.

    Raises:
        LockNotAcquired: the key stayed locked.
        LockLost: the caller has lost a lock.
        HandlerFailed: the result does not fit. `UserError` would deny that the handler has run.
    """
    payload = value_of(key, outcome)
    assert isinstance(call, Call)
    assert call.returns is not None
    try:
        value = decode_typed(payload, call.returns)
    except Mismatch as error:
        failed = HandlerFailed(str(outcome.node), ("TypeError", "Exception", "BaseException"), str(error), str(error))
        fault = f"the handler on {outcome.node} has run, but its result does not fit `returns`: {error}."
        failed.args = (f"{fault} Without `returns`, you get the result as plain data.",)
        failed.__notes__.clear()  # the note is for a worker's traceback
        raise failed from None
    return RequestOutcome(handled=True, value=value, node=outcome.node, fencing_token=outcome.fencing_token)

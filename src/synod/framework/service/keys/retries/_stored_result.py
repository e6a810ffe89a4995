"""Finds the result that an earlier attempt of a request has stored for a call of a keyed function.

    stored at the call's position   its arguments at another position   the call
    ------------------------------  ----------------------------------  --------------------------------------------
    the same arguments                                                  gets that result
    other arguments                 yes                                 gets the result from the other position
    other arguments                 no                                  gets that result, if it has the same sender
    nothing                         yes                                 fails: another call has taken its result
    nothing                         no                                  runs

Arguments differ if they hold a timestamp or a random id. Positions differ if concurrent tasks call one function for one key.

A stored result is misleading if the request went on to undo that call, as with a refund. `with_later_changes` therefore looks for
the request's later results for the same key. They were saved atomically with their changes, so this also works after a crash.
"""

import asyncio
import logging
from typing import Final

from synod.framework.http.asgi import Problem
from synod.framework.http.peers import FUNCTIONS_PREFIX
from synod.framework.runs import Run
from synod.framework.service.retries import Fingerprint, StoredResponse
from synod.framework.service.routes import KeyTable, stored_shape
from synod.framework.state import RequestId
from synod.framework.state.commit import EntryLoader
from synod.framework.state.location import pattern_of

from ._call_ids import LATER, CallId, CallOrder
from ._refusal import UNDONE

_log = logging.getLogger("synod.state")

REORDER_MAX: Final = 8
"""How many positions a call may move between attempts and still be recognized. Each position costs a read."""


async def earlier_result(
    store: EntryLoader, run: Run, request: RequestId, call: CallId, fingerprint: Fingerprint, own: StoredResponse | None
) -> StoredResponse | None:
    """Return the record that answers a call, or None if the function must run. `own` is stored at the call's position.

    Raises:
        Problem: the call can neither run nor get a result.
        SynodError: the store did not respond.
    """
    if own is not None and own.request is None:  # a stored record may lack the hashes of its call
        own.check(fingerprint)
        return own
    if own is not None:
        own.check_headers(fingerprint)
    if own is not None and _hashes(own)[0] == call.arguments:
        return own
    positions = range(max(call.position - REORDER_MAX, 0), call.position + (0 if own is None else REORDER_MAX + 1))
    for moved in (await _records(store, run, request, [*map(call.key_at, positions)])).values():
        if _hashes(moved)[0] == call.arguments:
            if own is None:
                raise Problem(
                    409,
                    "an earlier attempt of the request made its calls to this key in another order, and did not finish "
                    "them. This call was not repeated. Make the calls to one key in a fixed order.",
                    applied=True,
                )
            moved.check_headers(fingerprint)
            return moved
    if own is not None:
        if _hashes(own)[1] != call.sender:
            raise Problem(
                422,
                "a request with the same Idempotency-Key, but other credentials or another body, has already made this "
                "call. The call was not repeated, and its result is withheld.",
                applied=True,
            )
        _log.warning(
            "%s: a retry called a function for %s with other arguments, and got the result of the first attempt. That "
            "is correct for a timestamp or a random id. If the arguments depend on state, pass atomic=True to "
            "synod.Service.",
            run.service,
            run.key,
        )
    return own


async def with_later_changes(
    store: EntryLoader, run: Run, request: RequestId, call: CallId, table: KeyTable, record: StoredResponse
) -> StoredResponse:
    """Add to a stored result the calls that the retry must repeat in order to succeed.

    Raises:
        Problem: one of them was made while handling an exception. The retry stops before it can act on the result.
        SynodError: the store did not respond.
    """
    order = _order(record)
    if not order.number:
        return record
    keys: list[str] = []
    for rule in table.rules:
        if rule.route.path.startswith(FUNCTIONS_PREFIX) and pattern_of([stored_shape(rule.key)]).fullmatch(run.key):
            series = call.series_of(rule.route.path.removeprefix(FUNCTIONS_PREFIX).partition("/")[0])
            first = call.position + 1 if series == call.series else 0
            keys += map(call._replace(series=series).key_at, range(first, first + REORDER_MAX))
    later = []
    for key, found in (await _records(store, run, request, keys)).items():
        if (other := _order(found)).number > order.number:
            if other.is_cleanup and not order.is_cleanup:
                raise Problem(409, UNDONE, applied=True)
            later.append(key)
    return record._replace(headers=[*record.headers, [LATER.decode(), " ".join(later)]]) if later else record


async def renew(store: EntryLoader, run: Run, request: RequestId, record: StoredResponse) -> None:
    """Start the lifetime of a call's result again. Its later changes follow, because a refund must outlast its debit.

    Raises:
        SynodError: the store did not respond.
    """
    later = [key for name, keys in record.headers if name == LATER.decode() for key in keys.split()]
    for key in (request.idempotency_key, *later):
        entry = await store.load(run.key, run, request._replace(idempotency_key=key))
        if entry.response is not None:
            await entry.save(None, entry.response)


async def _records(store: EntryLoader, run: Run, request: RequestId, keys: list[str]) -> dict[str, StoredResponse]:
    """Return the stored records of other calls for the same key, by their idempotency keys."""
    entries = await asyncio.gather(*(store.load(run.key, run, request._replace(idempotency_key=key)) for key in keys))
    return {
        key: StoredResponse.of(entry.response, key) for key, entry in zip(keys, entries, strict=True) if entry.response
    }


def _order(record: StoredResponse) -> CallOrder:
    return CallOrder.of({name.encode(): value.encode() for name, value in record.headers})


def _hashes(record: StoredResponse) -> tuple[str, str]:
    arguments, _, sender = (record.request or "").partition(".")
    return arguments, sender

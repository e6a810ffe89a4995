"""Ends what a write has held back of Django's ORM. A response that begins has committed that SQL already.

the attempt                                               its SQL
--------------------------------------------------------  -----------
runs again                                                rolled back
is certainly not saved, and synod responds with an error  rolled back, because the client will retry
has had a statement refused, even if it caught the error  rolled back
is a sent call that has failed                            rolled back, because synod will retry
may have been saved                                       held until that is known
ends in any other way, also with an error of its view     committed, as without synod
"""

import contextlib
import operator
from collections.abc import Awaitable, Callable

from synod.base import OutcomeUnknown
from synod.framework._loops import running_loop, wait_on
from synod.framework.http.asgi import layer_with
from synod.framework.tables import Catalog, Phase, hook_caller
from synod.framework.tables.orm import HeldSql, end_when_known

from ._response import SavingResponse
from ._table_attempt import TableAttempt


async def holding_sql(call: Callable[[], Awaitable[None]], response: SavingResponse, catalog: Catalog | None) -> None:
    """Call the application, and hold its SQL for as long as its attempt can be lost."""
    attempt, run = response.attempt, response.run
    assert attempt is not None
    assert run is not None
    progress, transaction = attempt.progress, attempt.transaction
    # Sessions alone restart no view. Only they decide the lifetimes of their records themselves.
    has_only_sessions = catalog is not None and all(schema.lifetime_of is not None for schema in catalog.schemas)
    is_repeatable = not (has_only_sessions and isinstance(attempt, TableAttempt))

    def may_restart() -> bool:
        is_joined = is_repeatable or (transaction is not None and transaction.is_joined)
        return is_joined and not run.blocks and not progress.has_effects

    def note_escape(what: str) -> None:
        if is_repeatable and not progress.has_effects:
            run.has_written = True
            if transaction is not None:
                transaction.note_effect(what)

    async def lose() -> None:
        if progress.phase is Phase.OPEN and progress.may_restart:
            progress.restart("conflict")

    def restart() -> None:
        if transaction is not None and transaction.is_joined and running_loop() is None:
            wait_on(transaction.engine.loop, lose())

    call_hook = operator.call if transaction is None else hook_caller(transaction.engine)
    sql = response.sql = HeldSql(call_hook, restart, note_escape, may_restart)
    has_own_thread = layer_with(response.app, "get_response_async") is not None  # Django's handler
    with sql:
        async with contextlib.nullcontext() if has_own_thread else sql.own_thread():
            try:
                await call()
            finally:
                failure = response.saves.failure
                if isinstance(failure, OutcomeUnknown) and sql.is_open:
                    end_when_known(sql)
                else:
                    is_unsaved = failure is not None or response.saves.is_delivery
                    await sql.end_in_thread(is_lost=is_unsaved or progress.restart_reason is not None)

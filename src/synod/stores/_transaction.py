"""The order of a checked transaction: check the token, look for an earlier answer, run the body, store its answer, commit.

Data that was read before the check may be out of date, and a write that is computed from it would undo the update of
another owner. In an experiment with two owners at once, checking only at the write lost updates in 37 of 40
runs, and this order in none. The answer is stored in the same transaction as the write, so that both are there or neither.

Until the body begins, every error means that nothing was written. After it, there is one moment of doubt: the connection
breaks while the database commits. Only then is the error an `OutcomeUnknown`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Coroutine, Iterator
from dataclasses import dataclass
from typing import Any, Final

from synod.base import LocalProtocolError, LockLost, NotApplied, OutcomeUnknown, SynodError, UserError
from synod.recipes import StaleToken
from synod.shards import Run

from ._drivers import Driver
from ._failures import Failure, failure_of, is_refusal
from ._sql import IDLE_MS_MAX, LIMITS

ANSWER_BYTES_MAX: Final = 1 << 20
"""Maximum size of an answer, as JSON in ASCII: 1 MiB. It is read again for each repeat of the request."""

OPENINGS_MAX: Final = 100
"""Maximum number of times that a transaction begins, under REPEATABLE READ, because another writer was faster.

Each time one of them has committed, so this many writers have been let in before this one.
"""

_SETTLE_S: Final = 5.0
"""Maximum time for which a cancelled task waits until its transaction has ended, in seconds."""

_unsettled: Final[dict[int, asyncio.Future[object]]] = {}
"""Transactions that still end although their task was cancelled, by the `id` of their connection. The next block waits."""


class IdempotencyKeyReused(NotApplied):
    """The same idempotency key came with another request within 24 hours. Nothing was written; answer with status 422."""


@dataclass(frozen=True, slots=True)
class Claim:
    """The arguments of `synod.fenced`: the writer, and the request that it writes for."""

    key: str
    token: int
    id: str | None
    fingerprint: str | None
    is_final: bool
    """Whether the answer of this transaction is the one of the request."""
    run: Run | None
    """The request to a service that gave the key and the token, unless the caller gave them."""
    request: Run | None
    """The request to a service in which this is written, also if the caller gave the key and the token."""

    @property
    def resource(self) -> str:
        """The key as the database stores it, with the service's name before it, such as `shop/items/17`.

        Two services can have the same key for different data, and their tokens have nothing to do with each other.
        """
        return self.key if self.run is None else self.run.service + self.key


class Write:
    """One checked write: what `with synod.fenced(...) as write` gives.

    Attributes:
        key: the key that is written to.
        token: the fencing token that was checked.
        idempotency_key: the same for each repeat of the request, or None.
        is_repeat: whether this request was applied before. Then `answer` is the stored one, and nothing that the body does
            to the database is kept.
        answer: set this to what the request is answered with, as JSON can hold it. After the block it is what a repeat will
            get: for example, a tuple has become a list.
    """

    __slots__ = ("answer", "idempotency_key", "is_repeat", "key", "token")

    def __init__(self, claim: Claim, stored: str | None) -> None:
        self.key = claim.key
        self.token = claim.token
        self.idempotency_key = claim.id
        self.is_repeat = stored is not None
        self.answer: Any = None if stored is None else json.loads(stored)


class Transaction:
    """One transaction on one connection. Call `open`, run the body, call `close`."""

    def __init__(self, driver: Driver, claim: Claim) -> None:
        self._driver = driver
        self._claim = claim
        self._values: dict[str, object] = {
            **LIMITS,
            "resource": claim.resource,
            "token": claim.token,
            "id": claim.id,
            "fingerprint": claim.fingerprint,
        }
        self._stored: str | None = None
        self._step: asyncio.Future[object] | None = None

    async def open(self) -> Write:
        """Begin, check the token, and look for an earlier answer. If this raises, no transaction is open any more.

        Raises:
            StaleToken: a higher token was seen.
            LockLost: the request was cancelled or has ended.
            IdempotencyKeyReused: the stored answer is one to another request.
            LocalProtocolError: a transaction is open already, or the connection begins none.
            UserError: the tables are missing, and the database's user may not create them.
            NotApplied: the database can only be read, or too many others write to this key.
        """
        while (earlier := _unsettled.get(id(self._driver.connection))) is not None:
            await asyncio.wait((earlier,))
        if await self._driver.is_open():
            raise LocalProtocolError(
                "a transaction is open already, and what it has read may be out of date; this write was not begun: commit or roll "
                "back first (most libraries begin a transaction with the first SELECT), or use a connection of its own"
            )
        for _ in range(OPENINGS_MAX):
            obstacle = await self._try_to_open()
            if obstacle is None:
                return Write(self._claim, self._stored)
            if obstacle is Failure.NO_TABLE:
                await self._create_tables()
        raise NotApplied(
            f"others have written to {self._claim.key} {OPENINGS_MAX} times while this write was waiting; nothing "
            f"was written: try again later"
        )

    async def _try_to_open(self) -> Failure | None:
        """Begin and check. Return None, or why that has to be repeated."""
        try:
            await self._whole(self._driver.begin())
            await self._check_in_new_tables()
        except BaseException as error:
            await self._undo_after(error)
            failure = failure_of(error)
            if failure not in (Failure.NO_TABLE, Failure.OVERTAKEN):
                self._explain(error, failure)
                raise
            return failure
        return None

    async def _check_in_new_tables(self) -> None:
        """Check, and create the tables in the same transaction if they are missing and the database allows that."""
        sql = self._driver.sql
        try:
            await self._check()
        except Exception as error:
            if not sql.outlives_errors or failure_of(error) is not Failure.NO_TABLE:
                raise
            for statement in sql.tables:
                await self._driver.run(statement, {})
            await self._check()

    async def _check(self) -> None:
        sql, claim = self._driver.sql, self._claim
        first, *others = sql.take
        begun = await self._driver.run(first, self._values)
        for statement in others:
            await self._driver.run(statement, self._values)
        [(highest, transaction, is_known, is_same, answer)] = await self._driver.run(sql.look, self._values)
        if highest > claim.token:
            raise StaleToken(
                f"token {claim.token} for {claim.key} is stale: {highest} was seen, so another instance or client may write "
                f"there now; {self._written}: stop"
            )
        if sql.returns_ids and begun[0][0] != transaction:
            raise LocalProtocolError(
                "this connection commits each statement by itself (AUTOCOMMIT), so a check would protect nothing; nothing was "
                "written: use a connection with transactions"
            )
        self._check_run()
        self._values["transaction"] = transaction
        if not is_known:
            return
        if not is_same:
            raise IdempotencyKeyReused(
                f"the idempotency key {claim.id!r} was used for another request to {claim.key} within the last 24 hours; "
                f"{self._written}: use a new key for each request, and the same one only to repeat it"
            )
        if claim.run is not None and claim.id in claim.run.answered:
            raise LocalProtocolError(
                f"this request has stored its answer for {claim.key} in an earlier block, and a repeat of it would end there; "
                f"nothing was written by this block: do all writes in one block, or say final=False for each but the last"
            )
        self._stored = answer

    @property
    def _written(self) -> str:
        """What was written if this block is refused, for error messages. `synod.Service` passes them on to its callers."""
        if self._claim.request is None or not self._claim.request.has_written:
            return "nothing was written"
        return "this block has written nothing, and an earlier one of the request may have written"

    def _check_run(self) -> None:
        """Refuse a thread that goes on after its request. The next run of the key may have the same token.

        Called while the key's row is locked, so that the next run reads what this one has written, or this one is refused.
        """
        run = self._claim.run
        if run is not None and run.loss:
            raise LockLost(
                f"this request has lost {run.key}: {run.loss}; this block has written nothing, and earlier blocks of the request may "
                f"have written: stop"
            )

    async def _create_tables(self) -> None:
        sql = self._driver.sql
        try:
            await self._whole(self._driver.begin())
            for statement in sql.tables:
                await self._driver.run(statement, {})
            await self._whole(self._driver.commit())
        except BaseException as error:
            await self._undo_after(error)
            failure = failure_of(error)
            if failure is not Failure.OVERTAKEN:
                self._explain(error, failure)
                raise

    async def close(self, write: Write, error: BaseException | None) -> None:
        """Commit, or roll back if the body has raised or was run for a repeat.

        Raises:
            UserError: the answer is not JSON, or too long. Nothing was written.
            LockLost: the request was cancelled or has ended. Nothing was written.
            LocalProtocolError: the body has ended the transaction. Its writes before that are stored after a commit, and gone
                after a rollback.
            NotApplied: the database had given the transaction up. Nothing was written.
            OutcomeUnknown: the connection broke while the database committed. All was written, or nothing.
        """
        if error is not None:
            if type(error).__name__ == "MissingGreenlet":  # of SQLAlchemy
                error.add_note(f"synod.fenced: {_EXPIRED}")
            if not await self._undo():
                error.add_note(f"synod.fenced: {_LOST}")
            return
        try:
            text = _json_of(write.answer) if self._stored is None else self._stored
            await self._finish(text)
            self._check_run()
        except BaseException as failed:
            await self._undo()
            failure = failure_of(failed)
            if (
                failure is None
                and isinstance(failed, Exception)
                and not isinstance(failed, SynodError)
                and not is_refusal(failed)
            ):
                failure = Failure.LOST  # the database has not answered; asyncpg may raise only an internal error then
            self._explain(failed, failure)
            raise
        with self._noted():
            if self._stored is None or self._driver.is_always_open:
                await self._commit()
            else:
                await self._undo()
        write.answer = json.loads(text)

    @contextlib.contextmanager
    def _noted(self) -> Iterator[None]:
        """Tell the run what its transaction does, before another thread of the run can find the answer in the database."""
        run, request, answered = self._claim.run, self._claim.request, self._claim.id if self._claim.is_final else None
        if run is not None and answered is not None:
            run.answered.append(answered)
        try:
            yield
        except BaseException as error:
            if run is not None and answered is not None:
                run.answered.remove(answered)
            if request is not None:
                request.has_written = request.has_written or not is_refusal(error)
            raise
        if request is not None:
            request.has_written = True

    async def _finish(self, text: str) -> None:
        """Check that the transaction is still the one that has checked the token, and store the answer in it."""
        sql, is_repeat = self._driver.sql, self._stored is not None
        # A body that does not look at `is_repeat` must not write twice.
        if not await self._driver.run(sql.discard if is_repeat else sql.confirm, self._values) and sql.returns_ids:
            raise self._ended()
        if self._claim.id is not None and self._claim.is_final and not is_repeat:
            await self._driver.run(sql.store, {**self._values, "answer": text})

    async def _commit(self) -> None:
        try:
            await self._driver.commit()
        except BaseException as error:
            await self._undo()
            if is_refusal(error) or not isinstance(error, Exception):
                raise
            advice = (
                "read before you repeat it" if self._claim.id is None else "repeat it with the same idempotency key"
            )
            raise OutcomeUnknown(
                f"the connection broke while the database committed the write to {self._claim.key}: all of it was applied, or "
                f"nothing: {advice}"
            ) from error

    async def _undo(self) -> bool:
        """Roll back. Return False if the connection is gone: then the database does it."""
        if self._step is not None and not self._step.done():
            # A BEGIN that waits for other writers would open a transaction after the rollback.
            await asyncio.wait((self._step,))
        try:
            await self._driver.rollback()
        except Exception:  # noqa: BLE001 -- each library has its own errors
            return False
        return True

    async def _undo_after(self, error: BaseException) -> None:
        """Roll back before the block has begun."""
        await (settled(self._undo(), self._driver, error) if self._driver.is_async else self._undo())

    async def _whole(self, step: Coroutine[Any, Any, object]) -> None:
        """Run a step that goes on if the caller is cancelled: `_undo` waits for its end."""
        if not self._driver.is_async:
            await step
            return
        self._step = asyncio.ensure_future(step)
        await asyncio.shield(self._step)

    def _ended(self) -> LocalProtocolError:
        return LocalProtocolError(
            f"the body has ended the transaction that had checked the token of {self._claim.key}; its writes before that are "
            f"stored after a commit, and gone after a rollback; its later writes may be stored without a check: leave commit and "
            f"rollback to synod.fenced, and raise an error to roll back"
        )

    def _explain(self, error: BaseException, failure: Failure | None) -> None:
        """Raise an error that says what to do, if the failure is a known one."""
        match failure:
            case Failure.NO_RIGHT | Failure.NO_TABLE:
                tables = "; ".join(" ".join(text.split()) for text in self._driver.sql.tables if "CREATE" in text)
                raise UserError(
                    f"this user of the database may not create or use the tables of synod.fenced; nothing was written: let an "
                    f"administrator run: {tables}; GRANT SELECT, INSERT, UPDATE, DELETE ON synod_fences, synod_answers TO ...;"
                ) from error
            case Failure.READ_ONLY:
                raise NotApplied(
                    "this database can only be read: it is a standby, or its file is not writable; nothing was written: use a "
                    "connection to the one that can be written"
                ) from error
            case Failure.OLD_READ:
                raise LocalProtocolError(
                    "this connection has read in its open transaction, and what it has read is out of date; nothing was written: "
                    "commit or roll back before synod.fenced"
                ) from error
            case Failure.ENDED:
                raise self._ended() from error
            case Failure.ABORTED:
                raise NotApplied(
                    "a statement of the body has failed, and the body has caught the error; PostgreSQL, SQLAlchemy's sessions and "
                    "Django then give up the whole transaction, so nothing was written: let the error pass, or run the statement "
                    "in a savepoint"
                ) from error
            case Failure.LOST:
                raise NotApplied(_LOST) from error


_LOST: Final = (
    f"the connection to the database broke before the commit, so nothing was written: try again with a new one; PostgreSQL breaks it "
    f"if the body runs for more than {IDLE_MS_MAX // 1000} s without a statement, since others may wait for the key: do slow work "
    f"before the block"
)


_EXPIRED: Final = (
    "this AsyncSession has read the object before the block, so it may be out of date: read it again in the block with "
    "`await session.refresh(...)`"
)


def _json_of(answer: object) -> str:
    """Return an answer as JSON, in ASCII, so that a database with any encoding can hold it.

    Raises:
        UserError: JSON cannot hold it, or it is too long.
    """
    try:
        text = json.dumps(answer, allow_nan=False, separators=(",", ":"))
    except (TypeError, ValueError, RecursionError) as error:
        raise UserError(
            f"the answer cannot be stored as JSON: {error}; nothing was written: give it as dicts, lists, texts, numbers, True, "
            f"False and None"
        ) from error
    if len(text) > ANSWER_BYTES_MAX:
        raise UserError(
            f"the answer has {len(text):,} bytes as JSON, and synod.fenced stores up to {ANSWER_BYTES_MAX:,}; nothing was written: "
            f"store the data in a table of your own, and answer with its key"
        )
    return text


async def settled(step: Coroutine[Any, Any, object], driver: Driver, error: BaseException | None) -> None:
    """Run the last step of a transaction to its end even if the caller is cancelled, so that nothing is left half ended.

    A cancelled caller waits for up to `_SETTLE_S`. After that the step goes on, and the connection's next block waits for it.

    Args:
        step: the end of the transaction.
        driver: its connection.
        error: why it ends; a `CancelledError` if the caller was cancelled already.
    """
    task = asyncio.ensure_future(step)
    is_cancelled = isinstance(error, asyncio.CancelledError)
    try:
        if not is_cancelled:
            await asyncio.shield(task)
    except asyncio.CancelledError:
        is_cancelled = True
        raise
    finally:
        if is_cancelled:
            number = id(driver.connection)
            _unsettled[number] = task
            task.add_done_callback(lambda _: _unsettled.pop(number))
            await asyncio.wait((task,), timeout=_SETTLE_S)

"""Asks the owner of a key for a loan, which is a write of its own. `_lending` is the owner's side."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Any

from synod.base import NotApplied
from synod.framework.http.asgi import Message, Problem, Send, Upload
from synod.framework.http.peers import Call
from synod.framework.service.kinds import LEND_PATH, LOAN_HEADER, LoanRequest, Write
from synod.framework.service.routes import Keyed, KeyTable
from synod.framework.shards import DefaultWait, Ownership
from synod.framework.state.commit import Loan

from ._lending import Hold

type Serve = Callable[[Write, Hold, Send], Awaitable[None]]
"""Takes a loan to the owner of its key."""


class LenderLost(NotApplied):
    """The owner of a key failed before it lent the key. Its successor can be asked."""


class Borrower:
    """An instance as a borrower of keys."""

    def __init__(self, ownership: Ownership, table: KeyTable, serve: Serve) -> None:
        self.table = table
        self.loop = asyncio.get_running_loop()
        self._ownership = ownership
        self._serve = serve
        self._tasks: set[asyncio.Task[None]] = set()  # the loop keeps only weak references

    def borrow(self, key: str, keyed: Keyed, chain: tuple[str, ...], hold_s: float) -> Borrowing:
        """Ask for a key, for a request whose callers hold the keys in `chain`."""
        wait_s = None if type(keyed.wait_s) is DefaultWait else keyed.wait_s
        borrowing = Borrowing(self.loop, LoanRequest(key, self._ownership.name, keyed.busy, wait_s, hold_s), chain)
        task = self.loop.create_task(borrowing.request(self._serve), context=Context())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return borrowing


class Borrowing:
    """One request for a key. Await `granted`, which may raise `NotApplied`, and always call `give_back`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, request: LoanRequest, chain: tuple[str, ...]) -> None:
        self.granted: asyncio.Future[Loan] = loop.create_future()
        self._ended: asyncio.Future[Message] = loop.create_future()
        self._key = request.key
        self._head: list[Any] | None = None
        self._body = b""
        self._call: Call | None = None
        ended = self._ended
        write = self._write = Write("loan", LEND_PATH, [], Upload(lambda: ended, b""))
        write.key, write.keyed, write.loan, write.chain = request.key, request.keyed, request, chain

    def give_back(self, *, is_settled: bool) -> None:
        """End the loan. `is_settled` promises that no commit with it can be applied from now on."""
        self._write.is_settled = is_settled
        if self._call is not None:
            self._call.abandon(is_settled=is_settled)
        elif not self._ended.done():
            self._ended.set_result({"type": "http.disconnect"})

    async def request(self, serve: Serve) -> None:
        """Serve the write, until the loan ends or `_adopt` takes it over."""
        error: NotApplied | None = None
        cause = ""
        self._write.adopt = self._adopt
        try:
            await serve(self._write, self._hold, self._send)
            if self._head is None and self._body and (problem := json.loads(self._body)).get("applied") == "no":
                error = self._refusal(problem["detail"])
        except Problem as refusal:
            error = None if refusal.applied else self._refusal(refusal.detail)
        except Exception as failure:  # noqa: BLE001 -- after the grant, the commit finds out whether the loan still holds
            cause = f": {failure!r}"
        finally:
            self._write.adopt = None  # a reference cycle
            self._write.upload.close()
            if not self.granted.done():
                self.granted.set_exception(error or LenderLost(f"the owner of {self._key} was lost{cause}."))

    async def _hold(self, loan: Loan) -> bool:
        """Take a loan from this instance itself."""
        if not self.granted.done():
            self.granted.set_result(loan)
        await self._ended
        return self._write.is_settled

    def _adopt(self, call: Call) -> bool:
        """Take over a call whose loan has arrived whole. A refusal, or a slow or large loan, goes through `_send`."""
        headers, state = call.peek()
        head = json.loads(dict(headers).get(LOAN_HEADER, b"null"))
        if head is None or len(state) != head[0] or self._ended.done() or self.granted.done():
            return False
        self._call, self._head = call, head
        self.granted.set_result(Loan(self._key, state, *head[1:3]))
        return True

    def _refusal(self, detail: str) -> NotApplied:
        return NotApplied(f"{self._key} could not join the transaction: {detail}")

    async def _send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            self._head = json.loads(dict(message["headers"]).get(LOAN_HEADER, b"null"))
            return
        self._body += message.get("body", b"")
        if self._head is not None and len(self._body) == self._head[0] and not self.granted.done():
            self.granted.set_result(Loan(self._key, self._body, *self._head[1:3]))

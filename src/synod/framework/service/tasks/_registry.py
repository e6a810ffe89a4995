"""The functions of a service by name, and the response to a call of one."""

import asyncio
import json
import logging
from typing import Final

from synod.base import LockLost, UserError
from synod.framework.http.asgi import Send
from synod.framework.runs import current_run
from synod.framework.service.kinds import Write
from synod.framework.shards import RunCancelled
from synod.framework.tables import Restart

from ._failure_log import FailureLog
from ._function_body import FunctionExited
from ._limits import CallLimits
from ._stored_function import TASK_KEY, StoredFunction

FAILED: Final = 500

_log = logging.getLogger("synod.service")


class Functions:
    """The keyed functions, tasks and transaction functions of a service. A sent call of the last kind counts as a task here."""

    def __init__(self) -> None:
        self.functions: dict[str, StoredFunction] = {}
        self.limits: dict[str, CallLimits] = {}
        self._failure_log = FailureLog()

    def add(self, function: StoredFunction) -> None:
        """Add a function.

        Raises:
            UserError: there is one of this name.
        """
        if function.name in self.functions:
            raise UserError(
                f"the service already has a function named {function.name}. Rename one of the two functions, or pass name=."
            )
        self.functions[function.name] = function
        self.limits[function.name] = function.limits

    @property
    def keyed(self) -> list[StoredFunction]:
        """The keyed functions. Like routes, they have rules in the `KeyTable`."""
        return [function for function in self.functions.values() if function.keyed.key != TASK_KEY]

    def task_key(self, to: str) -> str | None:
        """Return what chooses the instance for a task, given a target such as `mail/5f0c29d1e6b7a843`. None if it is no task."""
        name, _, call_id = to.partition("/")
        function = self.functions.get(name)
        if function is None or function.keyed.key != TASK_KEY or not call_id or "/" in call_id:
            return None
        return TASK_KEY.format(_call=call_id)

    def task_templates(self) -> list[str]:
        """Return the templates that keep out a release in which a task is a keyed function. Both could run one call at once."""
        return [function.template for function in self.functions.values() if function.keyed.key == TASK_KEY]

    async def run(self, write: Write, send: Send) -> None:
        """Run the function of a call or a stored call. Its key is held."""
        is_sent, name = write.kind == "stored call", write.function
        try:
            function = self.functions[name]
            result = await function.run(json.loads(b"".join(write.upload.parts())), is_sent=is_sent)
            encoded = b"{}" if is_sent else function.codec.encode_result(result)
        except (Exception, asyncio.CancelledError) as error:
            task = asyncio.current_task()
            if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():
                raise  # else the function has awaited something that was cancelled
            run = current_run()
            cause = error.__cause__ if isinstance(error, FunctionExited) else error
            write.error = cause if is_sent else None
            if error is run.refusal or isinstance(error, RunCancelled) or (isinstance(error, LockLost) and run.lost):
                raise  # `ResponseGuard` chooses the response for these
            is_real = True
            try:
                await _respond(send, FAILED, json.dumps({"error": type(cause).__name__, "text": str(cause)}).encode())
            except Restart:  # the function has read records that were changed meanwhile
                is_real, write.error = False, None
                raise
            finally:
                if is_real and (not is_sent or self._failure_log.allows(name, error)):
                    _log.error("the function %s raised an exception", name, exc_info=error)
        else:
            await _respond(send, 200, encoded)


async def _respond(send: Send, status: int, encoded: bytes) -> None:
    headers = [(b"content-type", b"application/json"), (b"content-length", b"%d" % len(encoded))]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": encoded})

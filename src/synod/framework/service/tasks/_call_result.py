"""Turns the response to a call into the function's result, or into an exception."""

import json
from typing import Any

from synod.base import NotApplied, OutcomeUnknown, SynodError
from synod.framework.http.asgi import Message


class CallFailed(SynodError):
    """A keyed function raised an exception. Its work may be incomplete.

    The function may have run in another process, so you get the name and message of the exception instead of the
    exception itself. The traceback is in the log of the instance that ran the function.

    The function's changes to state are discarded. An `HTTPException` becomes this error too, so return a value for an
    expected failure. A function that has joined a transaction raises its own exception instead of this one.

    Example:
        ```python
        try:
            await pay("o-17", 500)
        except synod.service.CallFailed as error:
            print(error.kind, error.text)
        ```

    Attributes:
        kind: The class name of the exception, such as `"ValueError"`.
        text: The message of the exception.
    """

    def __init__(self, kind: str, text: str) -> None:
        super().__init__(f"{kind}: {text}")
        self.kind = kind
        self.text = text


class CallResult:
    """Collects the response to a call, and turns it into a return value or an exception."""

    def __init__(self) -> None:
        self.status = 0
        self.header_list: list[tuple[bytes, bytes]] = []
        self.headers: dict[bytes, bytes] = {}
        self.parts: list[bytes] = []

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            self.status = message["status"]
            self.headers = dict(message["headers"])
            self.header_list = list(message["headers"])
        else:
            self.parts.append(message.get("body", b""))

    def result(self, name: str, *, doubt: str = "may have run partially or completely") -> Any:  # noqa: ANN401 -- any JSON
        """Return the JSON object with the function's result.

        Raises:
            SynodError: it has returned nothing.
        """
        members = json.loads(b"".join(self.parts) or b"{}")
        if self.status == 200:
            return members
        if "error" in members:
            raise CallFailed(members["error"], members["text"])
        detail = members.get("detail", f"status {self.status}")
        if members.get("applied") == "no":
            raise NotApplied(f"the call of {name} was not applied: {detail}")
        raise OutcomeUnknown(f"{name} {doubt}: {detail}")

"""Warns about the first request that changes the state of two keys in separate commits.

The response to a call names the function's key, and the keys that the call has changed. The caller collects the latter in
`Run.changed_keys`, or in `UNKEYED_CHANGES`. Keys of different services do not add up, because no transaction can join them.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from typing import Final

from synod.framework.http.asgi import Message, Send
from synod.framework.service.retries import UNKEYED_CHANGES
from synod.framework.shards import Run, run_if_any
from synod.framework.state.saves import KeyState

_log = logging.getLogger("synod.state")

KEYS: Final = b"call-keys"


def changed_keys(run: Run, state: KeyState) -> set[str]:
    """Return keys of its own service that a write has changed, directly or through calls."""
    return {*run.changed_keys.get(run.service, ()), *([run.key] if state.has_new_value else ())}


def reporting_keys(send: Send, run: Run, state: KeyState, *, is_atomic: bool) -> Send:
    """Add the keys to the response of a call, which has been saved by then. A transaction is no reason to warn."""

    async def report(message: Message) -> None:
        if message["type"] == "http.response.start":
            changed = [] if is_atomic else sorted(changed_keys(run, state))
            keys = json.dumps([run.key, *changed]).encode()
            message = {**message, "headers": [*message["headers"], (KEYS, keys)]}
        await send(message)

    return report


def note_changed_keys(service: str, headers: Mapping[bytes, bytes]) -> None:
    """Count the changes in the response to a call toward the current request. Two keys are enough."""
    run = run_if_any()
    changes = UNKEYED_CHANGES.get() if run is None else run.changed_keys
    if changes is not None and KEYS in headers and len(keys := changes.setdefault(service, set())) < 2:
        keys.update(json.loads(headers[KEYS])[1:3])


class SeparateCommits:
    """The warning of one instance."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._may_warn = True

    def check(self, method: str, path: str, changes: Mapping[str, set[str]]) -> None:
        """Warn if a request has changed two keys of this service."""
        if self._may_warn and len(keys := changes.get(self._service, ())) > 1:
            self._may_warn = False
            _log.warning(
                "%s: %s %s changed %s and %s in separate commits, so a failure can leave only one of the changes. Pass "
                "atomic=True to synod.Service to commit them together. This warning appears only once.",
                self._service,
                method,
                path,
                *sorted(keys)[:2],
            )

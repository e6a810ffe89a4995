"""`Service.watch` and `Service.changes`, and what every read of stored records or state begins with."""

import logging
from asyncio import AbstractEventLoop
from collections.abc import Callable, Mapping
from typing import Any, Final

from synod.base import UserError
from synod.framework.runs import current_gate, run_if_any
from synod.framework.state.changes import Feed, FeedSubscription, Subscription
from synod.framework.state.commit import Store
from synod.framework.state.location import StateOptions, StateReader

from ._service_keys import ServiceKeys
from ._state_changes import StateChanges, checked_etags
from ._state_watch import StateWatch
from .instance import LocalInstance, ServiceAccess
from .transactions import CURRENT_ATTEMPT

_log = logging.getLogger("synod.service")

SLASH_HINT: Final = "A slash in a function's argument is written as %2F: `function.key_for(...)` builds such a key."


class StateReads:
    """The methods of `Service` with the same names describe the results and the errors.

    Args:
        options: returns those of the service's state, which its first table changes.
    """

    def __init__(
        self, name: str, keys: ServiceKeys, access: ServiceAccess, options: Callable[[], StateOptions | None]
    ) -> None:
        self.name, self.keys, self._access, self._options = name, keys, access, options
        self._has_reported_wildcard = False

    def watch[R](self, key: str, model: type[R] | None) -> StateWatch[Any]:
        """Follow a key."""

        async def subscribe() -> Subscription:
            watchers = (await self.with_state()).watchers
            assert watchers is not None
            if isinstance(key, str) and "*" in key:
                self._report_wildcard(key)
            await self.confirm_own_key(self.canonical(key).__eq__)
            return Subscription(watchers, self.canonical(key))

        return StateWatch(subscribe, model)

    def _report_wildcard(self, key: str) -> None:
        """Refuse a pattern, or only warn if it is also a valid key."""
        advice = (
            f"app.watch follows one key, so the * in {key!r:.100} is not a wildcard. To follow all keys with a prefix, "
            f"use app.changes({key.partition('*')[0]!r:.100})."
        )
        if self.keys.reads.canonical(key) is None:
            raise UserError(advice)
        if key.endswith("*") and not self._has_reported_wildcard:  # once, because the key may come from a request
            self._has_reported_wildcard = True
            _log.warning("%s", advice)

    def changes(self, prefix: str, known: Mapping[str, str] | None) -> StateChanges:
        """Follow the keys with a prefix."""
        if not isinstance(prefix, str):
            raise UserError(f"prefix must be a string such as '/items/', got {prefix!r:.100}")
        etags = checked_etags(known)

        async def subscribe() -> FeedSubscription:
            instance = await self.with_state()
            options, connect = self._options(), instance.another_client
            assert instance.watchers is not None
            assert options is not None
            if "*" in prefix or (prefix and not self.keys.reads.is_possible_prefix(prefix)):
                raise UserError(
                    f"{prefix!r:.100} is not a prefix of the keys of the service {self.name}. Pass the start of a key, "
                    f"without wildcards or parameters, such as '/items/'. `synod routes` lists the keys. {SLASH_HINT}"
                )
            if etags and not any(key.startswith(prefix) or self.keys.reads.canonical(key) for key in etags):
                raise UserError(
                    f"known has no key of the service {self.name}, so the feed would not report deletions. Pass whole "
                    f"keys, as app.changes yields them, not {next(iter(etags))!r:.100}."
                )
            await self.confirm_own_key(lambda own: own.startswith(prefix))
            return FeedSubscription(
                instance.watchers,
                connect,
                lambda cell, copy: Feed(cell, connect, options, self.name, prefix, copy),
                etags,
            )

        return StateChanges(subscribe)

    async def confirm_own_key(self, is_read: Callable[[str], bool]) -> None:
        """Keep a pipelined write from reading an older state of its key than the state that it started from."""
        if (gate := current_gate()) and (run := run_if_any()) and run.service == self.name and is_read(run.key):
            await gate.confirm()

    def canonical(self, key: str) -> str:
        """Return a key as it is stored, or raise `UserError`."""
        canonical = self.keys.reads.canonical(key) if isinstance(key, str) else None
        if canonical is None:
            raise UserError(
                f"{key!r} is not a key of the service {self.name}. `synod routes` lists its keys. {SLASH_HINT}"
            )
        return canonical

    async def store(self) -> tuple[AbstractEventLoop, Store | StateReader]:
        """Return where to read the state, and the event loop to do that on."""
        instance = await self.with_state()
        assert instance.loop is not None
        return instance.loop, instance.store

    async def with_state(self) -> LocalInstance:
        """Return the instance or client through which this process reads, or raise `UserError`."""
        if self._options() is None:
            raise UserError(f"the service {self.name} has no state. Pass state=True to synod.Service.")
        if (attempt := CURRENT_ATTEMPT.get()) is not None:  # its response may depend on the state of this service
            attempt.note_read()
        instance = await self._access.for_reading()
        instance.check_process()
        return instance

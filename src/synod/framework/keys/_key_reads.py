"""Reads the state of keys for a `Service`: `state_of`, `states`, `watch`, `changes` and views."""

from __future__ import annotations

import json
import logging
from asyncio import AbstractEventLoop
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, Final, TypeVar

from synod.base import UserError
from synod.framework.service._internal import ServiceKeys
from synod.framework.service.hosting import on_loop
from synod.framework.service.instance import LocalInstance, ServiceAccess
from synod.framework.service.transactions import CURRENT_ATTEMPT
from synod.framework.shards import current_gate, run_if_any
from synod.framework.state.changes import Feed, FeedSubscription, Subscription
from synod.framework.state.commit import Store
from synod.framework.state.location import StateOptions, StateReader
from synod.framework.state.models import as_model
from synod.framework.state.queries import ViewSpec

from ._state_changes import StateChanges, checked_etags
from ._state_watch import StateWatch
from ._unsaved_changes import UnsavedChangeWarning
from ._view import View
from .transactions import current_savepoint

R = TypeVar("R")

_log = logging.getLogger("synod.service")

_SLASH_HINT: Final = "A slash in a function's argument is written as %2F: `function.key_for(...)` builds such a key."

_LIST_ADVICE: Final = "Keep the records in a table (app.table), whose queries include the transaction's changes."
_STATE_OF_ADVICE: Final = "Read the write's own key with synod.state(). With atomic=True, omit hold=False."


class KeyReads:
    """The methods of `Service` with the same names describe the results and the errors.

    Args:
        options: returns those of the service's state, which its first table changes.
    """

    def __init__(
        self, name: str, keys: ServiceKeys, access: ServiceAccess, options: Callable[[], StateOptions | None]
    ) -> None:
        self.name, self._keys, self._access, self._options = name, keys, access, options
        self._has_reported_wildcard = False
        self._state_of_warning = UnsavedChangeWarning(name, result="the result of state_of", advice=_STATE_OF_ADVICE)
        self._states_warning = UnsavedChangeWarning(name, result="the result of states", advice=_LIST_ADVICE)

    async def state_of(self, key: str, model: type[R] | None, *, hold: bool) -> R | dict[str, Any]:
        """Read the state of a key."""
        loop, store = await self.store()
        canonical = self._canonical(key)
        await self._confirm_own_key(canonical.__eq__)
        savepoint = current_savepoint(self.name) if hold else None
        joined = None if savepoint is None else await on_loop(savepoint.attempt.loop, savepoint.read(canonical))
        if joined is None:
            self._state_of_warning.check(canonical.__eq__)
        encoded = await on_loop(loop, store.read(canonical)) if joined is None else joined
        state: dict[str, Any] = json.loads(encoded)
        value = state if model is None else as_model(canonical, state, model)
        if savepoint is not None and joined is not None:
            savepoint.attempt.note_copy(canonical, value)
        return value

    async def states(self, prefix: str, model: type[R] | None) -> AsyncIterator[tuple[str, R | dict[str, Any]]]:
        """Read the keys with a prefix."""
        loop, store = await self.store()
        if not isinstance(prefix, str):
            raise UserError(f"prefix must be a string such as '/items/', got {prefix!r}. Pass a class as model=.")
        await self._confirm_own_key(lambda own: own.startswith(prefix))
        self._states_warning.check(lambda key: key.startswith(prefix))
        pages, is_empty = store.pages(prefix), True

        async def next_page() -> list[tuple[str, bytes]] | None:
            return await anext(pages, None)

        while (page := await on_loop(loop, next_page())) is not None:
            for key, state in page:
                is_empty = False
                yield key, json.loads(state) if model is None else as_model(key, json.loads(state), model)
        # Checked last, so that a migration can read the keys of a route that no longer exists.
        if prefix and is_empty and not self._keys.reads.is_possible_prefix(prefix):
            raise UserError(
                f"no key of the service {self.name} can have the prefix {prefix!r}. Pass the start of a key, with its "
                f"parameters filled in. `synod routes` lists the keys. {_SLASH_HINT}"
            )

    def watch(self, key: str, model: type[R] | None) -> StateWatch[Any]:
        """Follow a key."""

        async def subscribe() -> Subscription:
            watchers = (await self._with_state()).watchers
            assert watchers is not None
            if isinstance(key, str) and "*" in key:
                self._report_wildcard(key)
            await self._confirm_own_key(self._canonical(key).__eq__)
            return Subscription(watchers, self._canonical(key))

        return StateWatch(subscribe, model)

    def _report_wildcard(self, key: str) -> None:
        """Refuse a pattern, or only warn if it is also a valid key."""
        advice = (
            f"app.watch follows one key, so the * in {key!r:.100} is not a wildcard. To follow all keys with a prefix, "
            f"use app.changes({key.partition('*')[0]!r:.100})."
        )
        if self._keys.reads.canonical(key) is None:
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
            instance = await self._with_state()
            options, connect = self._options(), instance.another_client
            assert instance.watchers is not None
            assert options is not None
            if "*" in prefix or (prefix and not self._keys.reads.is_possible_prefix(prefix)):
                raise UserError(
                    f"{prefix!r:.100} is not a prefix of the keys of the service {self.name}. Pass the start of a key, "
                    f"without wildcards or parameters, such as '/items/'. `synod routes` lists the keys. {_SLASH_HINT}"
                )
            if etags and not any(key.startswith(prefix) for key in etags):
                _log.warning(
                    "no key in known starts with %.100r, so deletions that your copy has missed are not reported. Pass "
                    "whole keys, as app.changes yields them.",
                    prefix,
                )
            await self._confirm_own_key(lambda own: own.startswith(prefix))
            return FeedSubscription(
                instance.watchers,
                connect,
                lambda cell, copy: Feed(cell, connect, options, self.name, prefix, copy),
                etags,
            )

        return StateChanges(subscribe)

    def view(self, spec: ViewSpec, model: type[R]) -> View[R]:
        """Return the queries of a view that was declared."""
        warning = UnsavedChangeWarning(
            self.name, result=f"a list or count of the view {spec.template}", advice=_LIST_ADVICE
        )

        async def instance() -> LocalInstance:
            warning.check(spec.pattern.fullmatch)
            await self._confirm_own_key(lambda own: bool(spec.pattern.fullmatch(own)))
            return await self._with_state()

        return View(spec, model, instance)

    async def _confirm_own_key(self, is_read: Callable[[str], bool]) -> None:
        """Keep a pipelined write from reading an older state of its key than the state that it started from."""
        if (gate := current_gate()) and (run := run_if_any()) and run.service == self.name and is_read(run.key):
            await gate.confirm()

    def _canonical(self, key: str) -> str:
        canonical = self._keys.reads.canonical(key) if isinstance(key, str) else None
        if canonical is None:
            raise UserError(
                f"{key!r} is not a key of the service {self.name}. `synod routes` lists its keys. {_SLASH_HINT}"
            )
        return canonical

    async def store(self) -> tuple[AbstractEventLoop, Store | StateReader]:
        """Return where to read the state, and the event loop to do that on."""
        instance = await self._with_state()
        assert instance.loop is not None
        return instance.loop, instance.store

    async def _with_state(self) -> LocalInstance:
        if self._options() is None:
            raise UserError(f"the service {self.name} has no state. Pass state=True to synod.Service.")
        if (attempt := CURRENT_ATTEMPT.get()) is not None:  # its response may depend on the state of this service
            attempt.note_read()
        instance = await self._access.for_reading()
        instance.check_process()
        return instance

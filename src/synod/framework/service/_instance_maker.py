"""Makes the settings of a service's instances from its declarations, and patches the web frameworks for them.

A service has one *regular* instance, which joins the other instances. Before that, a script or a job of the lifespan may need a
*provisional* one: a client or a temporary owner. The keys are decided for it too, but the application may still add routes and
declarations. So those keys are provisional, and the regular instance decides them again.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from synod.base import UserError
from synod.client._internal import is_at_edge
from synod.framework.http.asgi import App

from ._calls import Calls, deliver
from ._django_sessions import TEMPLATE as SESSIONS_TEMPLATE
from ._service_keys import ServiceKeys
from ._service_state import ServiceState
from .adapters import adapt
from .instance import InstanceSettings
from .keys import KeyedInstance
from .routes import Keyed
from .transactions import adapt_thread_pools, guard_sqlalchemy


class InstanceMaker:
    """Makes the settings for each instance of one service, and knows whether its declarations are final.

    Args:
        service: the name of the service.
        keys: its routes and functions.
        state: its stored data.
        new_settings: `InstanceSettings`, with the options that no declaration changes.
        is_fenced: whether it has `fenced=True` or `atomic=True`.
    """

    def __init__(
        self,
        service: str,
        keys: ServiceKeys,
        state: ServiceState,
        new_settings: Callable[..., InstanceSettings],
        *,
        is_fenced: bool,
    ) -> None:
        self._service = service
        self._keys = keys
        self._state = state
        self._new_settings = new_settings
        self._is_fenced = is_fenced
        self._are_keys_provisional = False

    @property
    def has_started(self) -> bool:
        """Whether the keys are final, so that it is too late for a declaration."""
        return self._keys.is_decided and not self._are_keys_provisional

    def revise_keys(self) -> None:
        """Include a new declaration. Undecided keys may be being decided, which has imported the declaring module."""
        if self._are_keys_provisional and self._keys.is_decided:
            self._keys.decide(again=True)

    def regular(self, calls: Calls, internal: App, *, is_standby: bool) -> InstanceSettings:
        """Describe the instance that joins the service. `internal` is the application of its internal port."""
        self._keys.decide(again=self._are_keys_provisional)
        self._keys.check_concurrency()
        self._refuse(self._keys.doubts(self._keys.table))  # only now, because the lifespan may add routes
        self._are_keys_provisional = False
        settings, functions = self._make_with(calls, internal), self._keys.functions
        return replace(
            settings,
            starts_as_standby=is_standby,
            stores_responses=self._stores_responses(),
            call_limits=functions.limits,
            receivers={name: function.receiver for name, function in functions.functions.items()},
        )

    def provisional(self, calls: Calls, internal: App) -> InstanceSettings:
        """Describe a client or a temporary owner. The lifespan may add routes afterward, and those need their keys too."""
        self._are_keys_provisional |= not self._keys.is_decided
        return self._make_with(calls, internal)

    def _refuse(self, doubts: list[str]) -> None:
        if doubts:
            raise UserError(f"the service {self._service} cannot start: " + "\nAlso, ".join(doubts))

    def _stores_responses(self) -> bool:
        """Whether any write with an `Idempotency-Key` may be sent again. `Instance.stores_responses` has the reasons."""
        rules = self._keys.table.rules
        if any(isinstance(rule.mark, Keyed) and rule.mark.busy == "share" for rule in rules):
            return False
        if not self._is_fenced and any(rule.key for rule in rules):
            return False
        return self._state.is_atomic or any(table.template != SESSIONS_TEMPLATE for table in self._keys.table_keys)

    def _make_with(self, calls: Calls, internal: App) -> InstanceSettings:
        _adapt_frameworks(self._state)
        table = self._keys.decide()
        if doubt := self._state.atomic_doubt(self._keys):
            self._refuse([doubt])
        if self._state.has_state:
            adapt("state")
        return self._new_settings(
            service=self._service,
            rules=table.published(self._keys.functions.task_templates()),
            app=internal,
            state=self._state.options,
            views=self._state.specs,
            key_table=table,
            task_key=self._keys.functions.task_key,
            deliver=partial(deliver, calls.serve),
            keys=partial(KeyedInstance, specs=self._state.specs),
            has_own_keys=self._keys.has_own_keys,
            catalog=calls.catalog,
        )


def _adapt_frameworks(state: ServiceState) -> None:
    """Install the patches that a service needs before its routes are read."""
    if state.is_atomic or state.has_tables:
        adapt("atomic", "orm")
        adapt_thread_pools()
        guard_sqlalchemy()
    if state.has_state or is_at_edge():
        adapt("errors")
    if state.specs or state.has_tables:
        adapt("views")
    if state.has_state or state.has_tables:
        adapt("deferring")

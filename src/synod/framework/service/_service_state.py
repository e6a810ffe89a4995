"""What a service has declared about its stored data: the store, the mode of its writes, and what it queries."""

from collections.abc import Callable

from synod.base import UserError
from synod.framework.http.asgi import SAFE_METHODS
from synod.framework.state.commit import Narrowing
from synod.framework.state.location import StateOptions, options_of
from synod.framework.state.queries import ViewSpec

from ._django_sessions import TEMPLATE as SESSIONS_TEMPLATE
from ._service_keys import RouteKey, ServiceKeys
from .routes import Keyed


class ServiceState:
    """The options of one service's state. The arguments are those of `Service`, and an invalid one raises `UserError`.

    Attributes:
        options: None while the service stores nothing.
        specs: what the service's tables and views can query.
    """

    def __init__(
        self, state: bool | str, ttl_s: float | None, *, atomic: bool | None, is_pipelined: bool, is_strict: bool
    ) -> None:
        is_atomic = False if atomic is None else atomic
        options = options_of(state, ttl_s)
        for option, value in {"atomic": is_atomic, "pipelined": is_pipelined}.items():
            if type(value) is not bool:
                raise UserError(f"{option} must be True or False, got {value!r}")
            if value and options is None:
                raise UserError(f"{option} has no effect without state. Pass state=True as well.")
        self.options = None if options is None else options._replace(is_pipelined=is_pipelined, is_atomic=is_atomic)
        self.specs: list[ViewSpec] = []
        self.is_atomic = is_atomic
        self.is_pipelined = is_pipelined
        self._is_strict = is_strict
        self._is_atomic_given = atomic is not None
        self._is_state_given = options is not None

    @property
    def has_state(self) -> bool:
        return self.options is not None

    @property
    def has_tables(self) -> bool:
        return self.options is not None and self.options.has_tables

    def use_tables(self, narrowing: Callable[[], Narrowing]) -> None:
        """Keep tables, in the cell unless the service has named a database. See `StateOptions` for `narrowing`."""
        self.options = (self.options or StateOptions(None, None))._replace(has_tables=True, narrowing=narrowing)

    def atomic_doubt(self, keys: ServiceKeys) -> str | None:
        """Return why the service must pass `atomic`, or must not. Return None if the option is right.

        Neither value can be the default. False keeps half of a failed transfer. True forbids a rolling deploy from False,
        and discards what a request saves on purpose before it fails, such as a count of failed logins.
        """
        if self.is_atomic and not self.has_tables and keys.has_only_unprotected_writes():
            return (  # each write would run like a creation, without a warning
                "it has atomic=True, but neither a key nor a table, so its writes would not exclude each other. Pass "
                "`key`, such as key='/items/{id}', or declare a table. If it needs neither, remove atomic=True."
            )
        names = [function.name for function in keys.functions.keyed]
        has_data = self._is_state_given or any(table.template != SESSIONS_TEMPLATE for table in keys.table_keys)
        if self._is_atomic_given or not (names and has_data):
            return None
        option = "atomic=True" if self._is_state_given else "state=True, atomic=True"
        return (
            f"it stores data and has the keyed function {names[0]}, but does not say how a call commits. Pass {option} to "
            "synod.Service, so that a request and the functions that it awaits save all of their changes or none. With "
            "atomic=False, each call commits separately, and stays saved if its request fails. To deploy beside "
            "instances that run without the option, pass atomic=False."
        )

    def as_served(self, route: RouteKey) -> RouteKey:
        """Return a route as `synod routes` lists it. A transaction without a key runs like a write that creates one."""
        if route.method in SAFE_METHODS:
            return route
        if route.kind == "unkeyed":
            is_transaction = self.has_tables or self.is_atomic
        elif route.kind == "unprotected":
            is_transaction = self.has_tables or (self.is_atomic and not self._is_strict)
        else:
            return route
        return route._replace(kind="creates", options=Keyed()) if is_transaction else route

"""Everything that is decided about an instance before it starts."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from synod.formats.state import StoredCall
from synod.framework.directory import KeyRules
from synod.framework.http.asgi import App
from synod.framework.service.routes import KeyTable
from synod.framework.service.tasks import CallLimits, Receiver
from synod.framework.state.location import StateOptions
from synod.framework.state.queries import ViewSpec
from synod.framework.tables import Catalog

from ._instance_keys import InstanceKeys
from ._traffic import Traffic

if TYPE_CHECKING:
    from ._instance import LocalInstance


@dataclass(frozen=True, kw_only=True, repr=False)
class InstanceSettings:
    """The settings of a `LocalInstance`. The defaults are those of a client or a temporary owner.

    Args:
        service: the name of the service.
        rules: which requests write to which key.
        app: serves the internal port.
        hosts: the cell's addresses; None is the cell that `SYNOD_CELL` or the user's `client.toml` names, else one inside
            this process, for development.
        host: the address of this machine for other instances; None finds it.
        fenced: whether the store checks the token of every write.
        weight: the share of the keys, relative to other instances.
        session_timeout_ms: None uses `SYNOD_SESSION_TIMEOUT_MS`, else `SESSION_MS`.
        internal_ports: None uses `SYNOD_INTERNAL_PORTS`, else any free port.
        state: where the state of its keys is kept; None if they have none.
        key_table: its keys, which are checked against the stored state.
        task_key: `Functions.task_key`.
        deliver: runs a stored call through an instance.
        keys: creates the part of an instance that serves writes with a key.
        has_own_keys: whether a route or a keyed function has a key.
        version: of the application, for operators.
        traffic: counts the requests.
        views: what `Service.view` and `Service.table` have declared.
        catalog: its tables, if it has any.
        receivers: the tasks and keyed functions, by name. Without any, the instance delivers no calls.
        call_limits: their limits.
        starts_as_standby: see `Instance.standby`.
        stores_responses: see `Instance.stores_responses`.
        mount_path: see `Instance.mount_path`.
        bypass: see `Instance.bypass`.
    """

    service: str
    rules: KeyRules
    app: App
    hosts: str | None
    host: str | None
    fenced: bool
    weight: float
    session_timeout_ms: int | None
    internal_ports: range | None
    state: StateOptions | None
    key_table: KeyTable
    task_key: Callable[[str], str | None]
    deliver: Callable[[LocalInstance, StoredCall], Awaitable[None]]
    keys: Callable[[LocalInstance], InstanceKeys]
    has_own_keys: bool
    version: str
    traffic: Traffic
    views: Sequence[ViewSpec]
    catalog: Catalog | None
    receivers: Mapping[str, Receiver] = field(default_factory=dict)
    call_limits: Mapping[str, CallLimits] = field(default_factory=dict)
    starts_as_standby: bool = False
    stores_responses: bool = False
    mount_path: str = ""
    bypass: str = ""

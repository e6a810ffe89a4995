"""This process as an instance or a client of a service: how it joins, is reached, and leaves. Start with `_instance`."""

lazy from ._access import ServiceAccess
lazy from ._background import Background, close_backgrounds, test_fixtures
lazy from ._edge import EdgeLink
lazy from ._instance import LocalInstance
lazy from ._instance_keys import AutomaticKey
lazy from ._instance_settings import InstanceSettings
lazy from ._lifecycle import InstanceLifecycle, respond_to_health_check
lazy from ._models import CHANGE_ADVICE, RENAME_ADVICE, Model, declared_models
lazy from ._releases import read_history
lazy from ._stored_keys import check_and_record_keys, recorded_spellings
lazy from ._traffic import Meter, Traffic
lazy from ._verdict import judge
lazy from ._websocket_start import WebSocketStart

__all__ = [
    "CHANGE_ADVICE",
    "RENAME_ADVICE",
    "AutomaticKey",
    "Background",
    "EdgeLink",
    "InstanceLifecycle",
    "InstanceSettings",
    "LocalInstance",
    "Meter",
    "Model",
    "ServiceAccess",
    "Traffic",
    "WebSocketStart",
    "check_and_record_keys",
    "close_backgrounds",
    "declared_models",
    "judge",
    "read_history",
    "recorded_spellings",
    "respond_to_health_check",
    "test_fixtures",
]

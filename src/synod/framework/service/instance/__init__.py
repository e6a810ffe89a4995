"""This process as an instance or a client of a service: how it joins, is reached, and leaves. Start with `_instance`."""

from ._access import ServiceAccess
from ._background import Background, close_backgrounds, test_fixtures
from ._edge import EdgeLink
from ._instance import LocalInstance
from ._instance_keys import AutomaticKey
from ._instance_settings import InstanceSettings
from ._lifecycle import InstanceLifecycle, respond_to_health_check
from ._models import CHANGE_ADVICE, RENAME_ADVICE, Model, declared_models
from ._stored_keys import recorded_spellings
from ._traffic import Meter, Traffic
from ._websocket_start import WebSocketStart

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
    "close_backgrounds",
    "declared_models",
    "recorded_spellings",
    "respond_to_health_check",
    "test_fixtures",
]

"""Let `settings.py` name the cell and the environment, for every API of synod in the process.

All of synod reads environment variables, so the settings are exported as such. A variable that is already set wins.
"""

import json
import os
from typing import Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

_NAMES: Final = ("SYNOD_CELL", "SYNOD_CONFIG", "SYNOD_ENV", "SYNOD_ENV_GROUP")

_EXPORTED: Final = "SYNOD_FROM_DJANGO"
"""Holds what was exported. A child process, such as that of `runserver` after an edit, must prefer its own settings to it."""


def export_settings() -> None:
    """Copy synod's settings into the environment of this process.

    Raises:
        ImproperlyConfigured: a setting is not a string or a path.
    """
    for name, value in json.loads(os.environ.pop(_EXPORTED, "{}")).items():
        if os.environ.get(name) == value:
            del os.environ[name]
    exported = {}
    for name in _NAMES:
        value = getattr(settings, name, None)
        if not value or name in os.environ:
            continue
        if name == "SYNOD_CELL" and isinstance(value, list | tuple):
            value = ",".join(map(str, value))
        if not isinstance(value, str | os.PathLike):
            raise ImproperlyConfigured(f"the setting {name} must be a string, got {type(value).__name__}")
        exported[name] = os.fspath(value)
    if exported:
        os.environ.update(exported, **{_EXPORTED: json.dumps(exported)})

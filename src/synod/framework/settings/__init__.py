"""Live settings: a path of the cell as a typed object, which changes while the program runs.

Read `_settings.Settings` first. `_model` makes the typed object and says what is wrong with a value, `_layers` decides which
value counts, `_document` is what the cell stores, `_trials` has a running instance try a change before it is published.
`_shape` describes the class to programs that lack it, and `_input` reads what users type according to that description.
"""

from __future__ import annotations

from ._document import Version
from ._errors import Invalid
from ._files import parse_file
from ._input import Typed
from ._known_fields import running_environments
from ._publish import Editor, SettingsChanged
from ._settings import Settings
from ._trials import Refused, Tried, try_elsewhere

__all__ = [
    "Editor",
    "Invalid",
    "Refused",
    "Settings",
    "SettingsChanged",
    "Tried",
    "Typed",
    "Version",
    "parse_file",
    "running_environments",
    "try_elsewhere",
]

"""Dynamic configuration: a znode presented as a typed object that is updated while the application runs.

Start with `Settings` in `_settings`. `_model` builds and validates the typed object, `_layers` decides which value
takes precedence, and `formats.settings` has the stored format. `_publish` writes new versions, and `_trials` has a running
instance validate a change first. `_shape` describes the class to tools that cannot import it, and `_input` parses user
input according to that description.
"""

lazy from synod.formats.settings import Version

lazy from ._errors import Invalid
lazy from ._files import parse_file
lazy from ._input import Typed
lazy from ._known_fields import running_environments
lazy from ._publish import Editor, SettingsChanged
lazy from ._settings import Settings
lazy from ._trials import Refused, Tried, try_elsewhere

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

"""Dynamic configuration: the public import path of `synod.framework.settings`."""

from synod.framework.settings import Editor, Invalid, Refused, Settings, SettingsChanged, Typed, Version, parse_file

__all__ = ["Editor", "Invalid", "Refused", "Settings", "SettingsChanged", "Typed", "Version", "parse_file"]

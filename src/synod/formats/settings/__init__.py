"""The znodes of settings: published versions, and what instances tell about their class."""

lazy from synod.formats.settings import _paths as paths

lazy from ._document import Version, edits
lazy from ._instances import FieldDescription, SettingsEntry, StoredFields

__all__ = ["FieldDescription", "SettingsEntry", "StoredFields", "Version", "edits", "paths"]

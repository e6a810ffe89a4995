"""The znodes of settings: published versions, and what instances tell about their class."""

from synod.formats.settings import _paths as paths

from ._document import Version, edits
from ._instances import FieldDescription, SettingsEntry, StoredFields

__all__ = ["FieldDescription", "SettingsEntry", "StoredFields", "Version", "edits", "paths"]

"""TEMPORARY."""

from ._orphans import UnconfirmedCreate as Doubt
from ._orphans import delete_created as delete_made
from ._orphans import ephemerals_of

__all__ = ["Doubt", "delete_made", "ephemerals_of"]
